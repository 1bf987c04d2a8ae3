//! Removes the unchanged files of deleted jobs' contexts from their storage, through agents and as
//! each job's user.
//!
//! Nothing is removed before the job is gone, so that no attempt can miss a file. Only this process
//! knows what is left to do: if it stops, those files stay.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Code;
use trainyard_core::{State, StoragePlace};
use trainyard_proto::v1::storage_start::Operation;
use trainyard_proto::v1::{ContextRemoval, Job, StorageRemoveContext};
use trainyard_runtime::daemon::spawn;
use trainyard_shared::job::continuation::output_segment;
use trainyard_shared::job::files::WORKDIR;
use trainyard_shared::job::set;
use trainyard_shared::job::storage::{archive_path, directory, expanded, workdir_suffix};
use trainyard_shared::names::ids;

use super::deleted_jobs::{self, AT_ONCE, Doomed, Keeper, MAX_REASONS, NODE_WAIT, POLL};
use super::storage;
use crate::context::Context;

/// How long the response waits for the removal.
const RESPONSE_WAIT: Duration = Duration::from_secs(5);

/// The contexts that some jobs have on storages.
pub(crate) struct Contexts(Vec<Doomed<JobCopy>>);

/// The context of one job.
struct JobCopy {
    /// The directory that has `context`, below the directory of each place.
    outputs: String,
    /// How the names of the jobs with this context end, if each job of a set has its own.
    member: String,
    archive: String,
    places: Vec<StoragePlace>,
}

impl JobCopy {
    fn of(job: &Job, state: &State, context: &Context) -> Option<Self> {
        let sha256 = &job.spec.as_ref()?.context.as_ref()?.sha256;
        if job.attempts.is_empty() && job.continuation.is_none() {
            return None;
        }
        let spec = expanded(job);
        let suffix = &directory(&spec, WORKDIR)?.path_suffix;
        let below = suffix
            .strip_suffix("context")
            .filter(|_| *suffix == workdir_suffix(&spec))?;
        let found = deleted_jobs::locate(job, (WORKDIR, output_segment(job)), state, context);
        Some(Self {
            outputs: format!("{}/outputs/{below}", found.path)
                .trim_end_matches('/')
                .to_owned(),
            member: set::member(job)
                .map(|it| format!("-{}", set::member_id(&it.entry, it.replica)))
                .unwrap_or_default(),
            archive: archive_path(&job.user, sha256),
            places: found.places,
        })
    }

    /// Returns the number of removed files, or why they stay.
    async fn remove(&self, context: &Context, user: &str) -> Result<u64, String> {
        let (mut removed, mut problem) = (None, None);
        for place in &self.places {
            let operation = Operation::RemoveContext(StorageRemoveContext {
                archive: self.archive.clone(),
            });
            let call = storage::call(context, place, user, &self.outputs, operation, NODE_WAIT);
            match call.await {
                Ok((_, end)) => *removed.get_or_insert(0) += end.removed_files,
                // Another node has removed it, or the job did not get as far as unpacking it.
                Err(error) if error.code() == Code::NotFound => removed = removed.or(Some(0)),
                Err(error) => problem = Some(format!("{}: {}", place.node, error.message())),
            }
        }
        match (removed, problem) {
            (Some(removed @ 1..), _) | (Some(removed), None) => Ok(removed),
            (_, problem) => {
                Err(problem.unwrap_or_else(|| "no connected node has its storage".to_owned()))
            }
        }
    }
}

impl Contexts {
    /// Call this before the jobs are deleted.
    pub(crate) async fn of(context: &Context, jobs: &[String]) -> Self {
        let find = |job: &Job, state: &State| JobCopy::of(job, state, context);
        Self(deleted_jobs::collect(context, jobs, find).await)
    }

    /// Starts to remove the contexts of the `deleted` jobs, and returns how far that got in a short
    /// time. `None` if they have none.
    pub(crate) async fn remove(
        mut self,
        context: &Arc<Context>,
        deleted: &[String],
    ) -> Option<ContextRemoval> {
        self.0.first()?;
        let deleted: BTreeSet<&String> = deleted.iter().collect();
        self.0.retain(|copy| deleted.contains(&copy.job));
        let (progress, mut seen) = watch::channel(ContextRemoval {
            pending_jobs: self.0.len() as u64,
            ..ContextRemoval::default()
        });
        let context = Arc::clone(context);
        spawn::spawn(async move {
            tokio::select! {
                () = self.run(&context, progress) => {}
                () = context.stopping.cancelled() => {}
            }
        });
        let done = async { seen.wait_for(|it| it.pending_jobs == 0).await.map(drop) };
        let _ = tokio::time::timeout(RESPONSE_WAIT, done).await;
        Some(seen.borrow().clone())
    }

    async fn run(mut self, context: &Arc<Context>, progress: watch::Sender<ContextRemoval>) {
        while !self.0.is_empty() {
            let gone = deleted_jobs::take_gone(context, &mut self.0).await;
            let keepers =
                deleted_jobs::keepers(context, &gone, &BTreeSet::new(), |it| &it.member).await;
            let mut running = JoinSet::new();
            for (copy, keeper) in gone.into_iter().zip(keepers) {
                if running.len() >= AT_ONCE {
                    running.join_next().await;
                }
                let (context, progress) = (Arc::clone(context), progress.clone());
                running.spawn(async move {
                    let result = match keeper {
                        // The context is that of the job that stays.
                        Some(Keeper::Shared(_)) => None,
                        Some(Keeper::Reader(reader)) => Some(Err(format!("{reader} uses it"))),
                        None => Some(copy.files.remove(&context, &copy.user).await),
                    };
                    progress.send_modify(|progress| note(progress, &copy, result));
                });
            }
            running.join_all().await;
            tokio::time::sleep(POLL).await;
        }
    }
}

fn note(
    progress: &mut ContextRemoval,
    copy: &Doomed<JobCopy>,
    result: Option<Result<u64, String>>,
) {
    progress.pending_jobs -= 1;
    match result {
        None => {}
        Some(Ok(files)) => {
            progress.jobs += 1;
            progress.removed_files += files;
        }
        Some(Err(why)) => {
            let reason = format!(
                "kept the context of {}: {why}; it is in {}/context on its storage",
                ids(&copy.job),
                copy.files.outputs
            );
            tracing::info!("{reason}");
            progress.kept_jobs += 1;
            progress
                .reasons
                .extend((progress.reasons.len() < MAX_REASONS).then_some(reason));
        }
    }
}
