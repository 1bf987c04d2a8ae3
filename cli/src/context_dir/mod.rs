//! `--context DIR`: uploads a local directory, which becomes the job's working directory.
//!
//! The directory is uploaded as one archive, named by its content. The storage therefore receives
//! it once, however many jobs use it, and only the pieces that its user has not sent before.

mod archive;
mod command;
mod contents;
mod git;
mod script;
mod snapshot;
mod walk;
mod words;

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use trainyard_proto::v1::{JobSpec, UnpackPlace};
use trainyard_shared::job::storage::{NONE, SCRATCH};
use trainyard_shared::names::WorkspaceName;

use crate::api::Api;
use crate::error::Error;
use crate::output::console::{note, warn};
use crate::storage::client::Storage;
use crate::storage::progress::Progress;
pub(crate) use command::commit;
use snapshot::Snapshot;

/// The flags for the context and the output directory.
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
    /// With --continue: use your version of this file of the context, or of the files below this
    /// directory, although the earlier job wrote another. Can be repeated
    #[arg(long, value_name = "PATH", requires = "context")]
    overwrite: Vec<String>,
    /// Storage of the workspace for the job's output directory, $TRAINYARD_OUTPUT [default: the
    /// context's storage, or the workspace's default storage; none for a job file that has
    /// stdOutErrPathPrefix and no context]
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

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum UnpackOn {
    Storage,
    Node,
}

impl ContextArgs {
    /// Applies the flags. Returns the fields that they have set, each with its flag.
    pub(crate) fn add_to(&self, spec: &mut JobSpec) -> Vec<(String, String)> {
        let mut given = Vec::new();
        if let Some(directory) = &self.context {
            let context = spec.context.get_or_insert_default();
            context.directory = directory.to_string_lossy().into_owned();
            context.sha256.clear();
            context.overwrite.clone_from(&self.overwrite);
            if let Some(storage) = &self.context_storage {
                context.storage.clone_from(storage);
            }
            match self.unpack_on {
                Some(UnpackOn::Storage) => context.set_unpack_on(UnpackPlace::Storage),
                Some(UnpackOn::Node) => context.set_unpack_on(UnpackPlace::Node),
                None => {}
            }
            given.push(("context".into(), "--context".into()));
        }
        if let Some(storage) = self
            .no_output_storage
            .then_some(NONE)
            .or(self.output_storage.as_deref())
        {
            storage.clone_into(&mut spec.output_storage);
            given.push(("outputStorage".into(), "--output-storage".into()));
        }
        // Logs that would stay on the node go to the storage too.
        if !given.is_empty() && spec.std_out_err_path_prefix == SCRATCH {
            spec.std_out_err_path_prefix.clear();
        }
        given
    }

    /// Packs the job's context without `secret_files`, unless the job names an archive, and uploads
    /// it to `target`. A dry run has no target. Returns a remark for the user.
    pub(crate) async fn send(
        &self,
        spec: &mut JobSpec,
        secret_files: &[PathBuf],
        target: Option<(&Api, &WorkspaceName)>,
    ) -> Result<Option<String>, Error> {
        let Some(mut context) = spec.context.clone() else {
            warn(&script::formats(spec, Path::new(&spec.working_directory)));
            return Ok(None);
        };
        if !context.sha256.is_empty() {
            return Ok(Some(format!(
                "it runs an earlier upload of {}; pass --context to send the current files",
                context.directory
            )));
        }
        // The flag's path need not be UTF-8.
        let directory = self
            .context
            .as_deref()
            .unwrap_or(Path::new(&context.directory));
        let mut snapshot = snapshot::take(directory, spec, secret_files)?;
        std::mem::take(&mut snapshot.warnings).print();
        adapt(spec, &snapshot, target.is_none())?;
        let Snapshot {
            archive, contents, ..
        } = &snapshot;
        let mut remarks = Vec::new();
        if let Some((api, workspace)) = target {
            let there = Storage::new(api.clone(), workspace.to_string(), &context.storage, "");
            let progress = Progress::begin("sent");
            progress.expect(archive.size);
            let put = there.put_context(&archive.file, &archive.digest, &archive.pieces, &progress);
            if !put.await? {
                warn(&["other users may be able to read the context, because the storage refused its permissions".to_owned()]);
            }
            remarks.push(progress.summary(snapshot.files));
        }
        remarks.extend(contents.not_sent());
        context.directory = contents.root.to_string_lossy().into_owned();
        context.sha256 = hex::encode(&archive.digest);
        context.size_bytes = archive.size.try_into().unwrap_or(u32::MAX);
        context.import_hook = snapshot.has_hook;
        (context.git_commit, context.git_dirty) = snapshot
            .revision
            .map(|revision| (revision.commit, revision.is_dirty))
            .unwrap_or_default();
        spec.context = Some(context);
        Ok((!remarks.is_empty()).then(|| remarks.join("; ")))
    }
}

/// Points the job's command at the snapshot, and checks its script. A dry run only warns.
fn adapt(spec: &mut JobSpec, snapshot: &Snapshot, is_dry_run: bool) -> Result<(), Error> {
    let contents = &snapshot.contents;
    for file in command::redirect(spec, contents, snapshot.has_hook) {
        note(&format!(
            "trainyard: the job uses the context's copy of {}",
            contents.root.join(file).display()
        ));
    }
    match script::start_error(spec, contents) {
        Some(problem) if !is_dry_run => return Err(Error::usage(format!("--context: {problem}"))),
        Some(problem) => warn(&[problem]),
        None => warn(&script::formats(spec, &contents.root)),
    }
    Ok(())
}
