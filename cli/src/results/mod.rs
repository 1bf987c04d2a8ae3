//! `$TRAINYARD_OUTPUT`: chooses the storage for a job's output directory and logs.

pub(crate) mod spec;
pub(crate) mod storage;

use clap::Args;
use trainyard_proto::v1::JobSpec;
use trainyard_shared::names::WorkspaceName;

use crate::api::Api;
use crate::error::Error;
use crate::output::console::{note, warn};
use storage::{Storages, WorkspaceStorage};

/// The flags that choose where results go.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct OutputArgs {
    /// Storage of the workspace for the job's output directory, $TRAINYARD_OUTPUT [default for
    /// `run` and with --context: the context's storage, or the workspace's default storage]
    #[arg(
        long,
        value_name = "STORAGE",
        env = "TRAINYARD_OUTPUT_STORAGE",
        hide_env_values = true
    )]
    output_storage: Option<String>,
    /// Keep $TRAINYARD_OUTPUT, the logs and the working directory on the node, where later attempts
    /// do not find them
    #[arg(long)]
    no_output_storage: bool,
}

/// What the submitting command knows about the job.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OutputNeeds {
    /// Whether the job gets an output directory without any flag, as with `run`.
    pub(crate) is_default: bool,
    /// Whether the user chose where the logs go.
    pub(crate) keeps_logs: bool,
    /// Whether nothing may be written.
    pub(crate) is_dry_run: bool,
    /// The size of the array, or 1.
    pub(crate) jobs: u64,
}

impl OutputArgs {
    /// Gives the job its output directory, if it is to have one. `of_context`: the storage that its
    /// context is uploaded to. Returns the storage that it has chosen.
    pub(crate) async fn add_to(
        &self,
        spec: &mut JobSpec,
        api: &Api,
        workspace: &WorkspaceName,
        needs: OutputNeeds,
        of_context: Option<&WorkspaceStorage>,
    ) -> Result<Option<WorkspaceStorage>, Error> {
        let has_flag = self.output_storage.is_some() || self.no_output_storage;
        if !(needs.is_default || has_flag || of_context.is_some()) {
            return Ok(None);
        }
        let storage = match self.no_output_storage || spec::directory(spec, spec::OUTPUT).is_some()
        {
            true => None,
            false => self.choose(spec, api, workspace, needs, of_context).await?,
        };
        spec::add_output(spec, storage.as_ref(), !needs.keeps_logs);
        Ok(storage)
    }

    /// Whether the user chose a storage.
    pub(crate) fn names_storage(&self) -> bool {
        self.output_storage.is_some()
    }

    /// For a dry run that cannot ask the schedulers which storages there are.
    pub(crate) fn add_offline(&self, spec: &mut JobSpec) {
        spec::add_output(spec, None, false);
        if !self.no_output_storage {
            note(
                "trainyard: the workspace's storage is unknown, so this job file keeps $TRAINYARD_OUTPUT and the logs on the node",
            );
        }
    }

    /// Chooses a working storage. If there is none, explains the consequence for the job.
    async fn choose(
        &self,
        spec: &JobSpec,
        api: &Api,
        workspace: &WorkspaceName,
        needs: OutputNeeds,
        of_context: Option<&WorkspaceStorage>,
    ) -> Result<Option<WorkspaceStorage>, Error> {
        let chosen = match (&self.output_storage, of_context) {
            (Some(wanted), _) => {
                let all = storage::list(api, workspace).await?.all;
                Some(storage::named(
                    &all,
                    "--output-storage",
                    workspace.id(),
                    wanted,
                )?)
            }
            (None, Some(storage)) => Some(storage.clone()),
            (None, None) => default(storage::list(api, workspace).await?, spec, workspace, needs),
        };
        let Some(chosen) = chosen else {
            return Ok(None);
        };
        // The upload of the context tests its storage.
        if needs.is_dry_run || of_context == Some(&chosen) {
            return Ok(Some(chosen));
        }
        let Err(why) = storage::check(api, workspace, &chosen).await else {
            return Ok(Some(chosen));
        };
        let name = chosen.name();
        if self.output_storage.is_some() {
            return Err(Error::failure(format!(
                "--output-storage: cannot write to {name}: {why}; choose another storage, or pass --no-output-storage"
            )));
        }
        warn(&[format!(
            "cannot write to the storage {name} ({why}), so the job's files and logs are kept only on the node and are deleted \
             when the node needs the space; choose another storage with --output-storage"
        )]);
        Ok(None)
    }
}

/// The workspace's default storage, or its only storage if the job mounts that.
fn default(
    storages: Storages,
    spec: &JobSpec,
    workspace: &WorkspaceName,
    needs: OutputNeeds,
) -> Option<WorkspaceStorage> {
    const ON_NODE: &str = "the job's files and logs are kept only on the node and are deleted when the node needs the space; a retry of the job cannot read them";
    if storages.default.is_some() {
        return storages.default;
    }
    let has_mount = spec
        .input_directories
        .iter()
        .any(|input| !input.mount_path.is_empty());
    let (chosen, why) = match &storages.all[..] {
        [] => (None, format!("no storage, so {ON_NODE}")),
        [only] if has_mount && storages.is_undecided => (
            Some(only.clone()),
            format!(
                "no default storage, so results and logs go to {}, which the job mounts; to avoid that, pass --no-output-storage",
                only.name()
            ),
        ),
        _ => (
            None,
            format!("no default storage, so {ON_NODE}; choose a storage with --output-storage"),
        ),
    };
    if !needs.is_dry_run {
        note(&format!(
            "trainyard: workspace {} has {why}",
            workspace.id()
        ));
    }
    chosen
}
