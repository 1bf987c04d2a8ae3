//! `--context DIR`: uploads a local directory, which becomes the job's working directory.
//!
//! The directory is uploaded as one archive, named by its content, to a directory for its user. The
//! storage therefore receives it once, however many jobs use it. [`crate::results::spec`] makes the
//! job unpack it.

mod archive;
mod command;
mod contents;
mod git;
mod needs;
mod python;
mod snapshot;
mod walk;
mod words;

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use trainyard_proto::v1::{JobSpec, ParameterSweep};
use trainyard_shared::names::WorkspaceName;

use crate::api::Api;
use crate::error::Error;
use crate::output::console::{note, warn};
use crate::output::text::bytes;
use crate::results::spec::{StoredArchive, add_context, lasting_prefix};
use crate::results::storage::{self, Storages, WorkspaceStorage};
use crate::results::{OutputArgs, OutputNeeds};
use crate::storage::client::Storage;
use crate::storage::progress::Progress;
use crate::storage::warnings::Warnings;
pub(crate) use command::commit;
use snapshot::Snapshot;

/// Bytes that the working directories of one array take on the storage without
/// `--unpack-on storage`.
const MAX_ARRAY_BYTES: u64 = 10 << 30;

/// The flags of it.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ContextArgs {
    /// Upload this directory (up to about 1 GB) as the job's working directory, without the files
    /// that git ignores or that .trainyardignore excludes
    #[arg(long, value_name = "DIR")]
    pub(crate) context: Option<PathBuf>,
    /// Storage of the workspace to upload the context to [default: its default storage]
    #[arg(
        long,
        value_name = "STORAGE",
        env = "TRAINYARD_CONTEXT_STORAGE",
        hide_env_values = true,
        requires = "context"
    )]
    pub(crate) context_storage: Option<String>,
    /// Where to unpack the context: on the storage, where all nodes and attempts share it, or as a
    /// new copy on each node [default: storage, except on an object store, and for an array whose
    /// copies would exceed about 10 GB]
    #[arg(long, value_enum, value_name = "PLACE", requires = "context")]
    unpack_on: Option<UnpackOn>,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum UnpackOn {
    Storage,
    Node,
}

impl ContextArgs {
    /// Gives the job its output directory. With `--context`, also uploads the directory and makes
    /// the job use it. `secret_files` are not uploaded.
    pub(crate) async fn add_to(
        &self,
        spec: &mut JobSpec,
        sweep: Option<&ParameterSweep>,
        api: &Api,
        workspace: &WorkspaceName,
        needs: OutputNeeds,
        secret_files: &[PathBuf],
    ) -> Result<(), Error> {
        let Some(directory) = &self.context else {
            warn(&needs::script_formats(spec));
            let output = &self.output;
            return output
                .add_to(spec, api, workspace, needs, None)
                .await
                .map(drop);
        };
        if !spec.working_directory.is_empty() {
            return Err(Error::usage(
                "--context: the job file already sets workingDirectory; remove it from the file, or omit --context",
            ));
        }
        let mut snapshot = snapshot::take(directory, spec, secret_files)?;
        std::mem::take(&mut snapshot.warnings).print();
        adapt(spec, sweep, &snapshot, needs.is_dry_run)?;
        let archive = &snapshot.archive;
        let storage = self.storage(api, workspace).await?;
        let output = &self.output;
        let output = output
            .add_to(spec, api, workspace, needs, Some(&storage))
            .await?;
        let path = format!(
            "{}/{}.tar",
            storage::user_directory(api).await?,
            archive.digest
        );
        if !needs.is_dry_run {
            let there = Storage::new(api.clone(), workspace.to_string(), storage.name(), "");
            let progress = Progress::begin("sent");
            progress.expect(archive.size);
            let is_private = there.put_open(&archive.file, &path, &progress).await?;
            if let WorkspaceStorage::Bucket(name) = &storage {
                warn(&[format!(
                    "{name} is an object store, so all users of the workspace can read the context; pass credentials as secrets"
                )]);
            } else if !is_private {
                warn(&[format!(
                    "other users may be able to read {path}, because the storage refused its permissions or the node runs an older release"
                )]);
            }
            progress.finish(snapshot.files);
        }
        let stored = StoredArchive {
            storage: &storage,
            path: &path,
            digest: &archive.digest,
            size: archive.size,
            has_hook: snapshot.has_hook,
        };
        let jobs = needs.jobs;
        let mut prefix = lasting_prefix(spec);
        if let (Some(WorkspaceStorage::Bucket(name)), None) = (&output, self.unpack_on) {
            prefix = None;
            warn(&[format!(
                "other users could change the code on {name}, so each attempt gets a new copy on its node; write checkpoints to \
                 $TRAINYARD_OUTPUT, or pass --unpack-on storage"
            )]);
        }
        if self.unpack_place(archive.size, jobs) == UnpackOn::Node
            && prefix.take().is_some()
            && self.unpack_on.is_none()
        {
            warn(&[format!(
                "{jobs} copies of the context would take {} on the storage, so each attempt gets a new copy on its node; write \
                 checkpoints to $TRAINYARD_OUTPUT, or pass --unpack-on storage",
                bytes(archive.size.saturating_mul(jobs))
            )]);
        }
        let place = add_context(spec, &stored, prefix);
        command::describe(
            spec,
            place,
            &snapshot.contents,
            snapshot.revision,
            snapshot.has_hook,
        );
        Ok(())
    }

    fn unpack_place(&self, archive_bytes: u64, jobs: u64) -> UnpackOn {
        match self.unpack_on {
            Some(place) => place,
            None if archive_bytes.saturating_mul(jobs) > MAX_ARRAY_BYTES => UnpackOn::Node,
            None => UnpackOn::Storage,
        }
    }

    /// The storage for the archive.
    async fn storage(&self, api: &Api, name: &WorkspaceName) -> Result<WorkspaceStorage, Error> {
        let Storages { all, default, .. } = storage::list(api, name).await?;
        let id = name.id();
        match (&self.context_storage, all.first()) {
            (_, None) => Err(Error::failure(format!(
                "--context: workspace {id} has no storage to upload the directory to. Bind a directory that all nodes can access \
                 (`trainyard workspace update -n {id} --bind-storage files=hostPath:/DIRECTORY`), or create a file server (`trainyard \
                 file-server create -w {id} -n files --managed`)"
            ))),
            (Some(wanted), _) => storage::named(&all, "--context-storage", id, wanted),
            (None, Some(first)) => default.ok_or_else(|| {
                Error::failure(format!(
                    "--context: workspace {id} has no default storage; pass --context-storage {0}, or set one with `trainyard workspace \
                     update -n {id} --default-storage {0}`",
                    first.name()
                ))
            }),
        }
    }
}

/// Points the job's command at the snapshot, and names what the snapshot lacks. A dry run only
/// warns.
fn adapt(
    spec: &mut JobSpec,
    sweep: Option<&ParameterSweep>,
    snapshot: &Snapshot,
    is_dry_run: bool,
) -> Result<(), Error> {
    for file in command::redirect(spec, &snapshot.contents, snapshot.has_hook) {
        let original = snapshot.contents.root.join(file);
        note(&format!(
            "trainyard: the job uses the context's copy of {}",
            original.display()
        ));
    }
    let parameters = sweep.map_or(&[][..], |sweep| &sweep.parameters);
    let mut found = needs::search(spec, parameters, &snapshot.contents);
    match found.error {
        Some(problem) if !is_dry_run => return Err(Error::usage(format!("--context: {problem}"))),
        problem => found.warnings.extend(problem),
    }
    Warnings(found.warnings).print();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_array_is_unpacked_on_the_nodes_unless_the_flag_says_otherwise() {
        let place = |unpack_on, jobs| {
            let args = ContextArgs {
                unpack_on,
                ..ContextArgs::default()
            };
            args.unpack_place(100 << 20, jobs)
        };
        assert_eq!(place(None, 100), UnpackOn::Storage);
        assert_eq!(place(None, 1_000), UnpackOn::Node);
        assert_eq!(place(Some(UnpackOn::Storage), 1_000), UnpackOn::Storage);
        assert_eq!(place(Some(UnpackOn::Node), 1), UnpackOn::Node);
    }
}
