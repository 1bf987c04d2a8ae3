//! Removes the unchanged files of deleted jobs' contexts from their storage, through agents and as
//! each job's user.
//!
//! Nothing is removed before the job is gone, so that no attempt can miss a file. Only this process
//! knows what is left to do: if it stops, those files stay.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Code;
use trainyard_core::{State, StoragePlace};
use trainyard_proto::v1::storage_start::Operation;
use trainyard_proto::v1::{ContextRemoval, Job, SharedDirectory, StorageRemoveContext};
use trainyard_runtime::daemon::spawn;
use trainyard_shared::job::accessors::all_parts;
use trainyard_shared::job::files::WORKDIR;
use trainyard_shared::job::storage::{archive_path, directory, expanded};
use trainyard_shared::names::ids;

use super::logs::{RequestedFile, shared};
use super::storage;
use crate::context::Context;

/// How long the response waits for the removal.
const RESPONSE_WAIT: Duration = Duration::from_secs(5);
/// How long one node may take for one job. The agent notices hung storage much earlier.
const NODE_WAIT: Duration = Duration::from_secs(3_600);
/// Time between two checks for jobs that are still stopping.
const POLL: Duration = Duration::from_millis(250);
const AT_ONCE: usize = 4;
const MAX_REASONS: usize = 20;
/// Jobs that are read while the state is held.
const SLICE: usize = 256;

/// The contexts that some jobs have on storages.
pub(crate) struct Contexts(Vec<JobCopy>);

/// The context of one job.
struct JobCopy {
    job: String,
    uid: String,
    user: String,
    /// The job's directory `outputs`, below the directory of each place.
    outputs: String,
    archive: String,
    /// Each of the job's nodes may have its own directory at the storage's path.
    places: Vec<StoragePlace>,
}

impl JobCopy {
    fn of(job: &Job, state: &State, context: &Context) -> Option<Self> {
        let sha256 = &job.spec.as_ref()?.context.as_ref()?.sha256;
        job.attempts.first()?;
        directory(&expanded(job), WORKDIR).filter(|it| it.path_suffix == "context")?;
        let wanted = RequestedFile::check(WORKDIR, "", "-").ok()?;
        let (mut directory, mut nodes) =
            shared(job, &wanted, state, &context.clock.now()).unwrap_or_default();
        let mut outputs = format!("{}/outputs", job.job_output_directory_path_segment);
        let top = directory.path.strip_suffix(&format!("/{outputs}/context"));
        let top = top.unwrap_or_default().to_owned();
        if directory.remote.is_some() {
            // The agent opens the top of what it mounts.
            outputs = format!("{top}/{outputs}");
        }
        directory = SharedDirectory {
            path: top,
            ..directory
        };
        let own: BTreeSet<&String> = job
            .attempts
            .iter()
            .flat_map(all_parts)
            .map(|it| &it.node)
            .collect();
        nodes.sort_by_key(|(node, _)| !own.contains(node));
        nodes.truncate(
            nodes
                .iter()
                .filter(|(node, _)| own.contains(node))
                .count()
                .max(1),
        );
        let place = |(node, agent_address)| StoragePlace {
            node,
            agent_address,
            directory: directory.clone(),
        };
        Some(Self {
            job: job.name.clone(),
            uid: job.uid.clone(),
            user: job.user.clone(),
            outputs,
            archive: archive_path(&job.user, sha256),
            places: nodes.into_iter().map(place).collect(),
        })
    }

    /// Returns the number of removed files, or why they stay.
    async fn remove(&self, context: &Context) -> Result<u64, String> {
        let (mut removed, mut problem) = (None, None);
        for place in &self.places {
            let operation = Operation::RemoveContext(StorageRemoveContext {
                archive: self.archive.clone(),
            });
            let call = storage::call(
                context,
                place,
                &self.user,
                &self.outputs,
                operation,
                NODE_WAIT,
            );
            match call.await {
                Ok((_, end)) => *removed.get_or_insert(0) += end.removed_files,
                // Another node has removed it, or the job did not get as far as unpacking it.
                Err(error) if error.code() == Code::NotFound => removed = removed.or(Some(0)),
                Err(error) if error.code() == Code::InvalidArgument => {
                    problem = Some(format!("{} runs an older release", place.node));
                }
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
    pub(crate) async fn of(context: &Context, jobs: Vec<String>) -> Self {
        let mut copies = Vec::new();
        for jobs in jobs.chunks(SLICE) {
            {
                let state = context.state();
                let jobs = jobs.iter().filter_map(|name| state.job(name));
                copies.extend(jobs.filter_map(|job| JobCopy::of(&job, &state, context)));
            }
            tokio::task::yield_now().await;
        }
        Self(copies)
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
            let (state, owned) = (context.state().capture(), Arc::clone(context));
            let split = move || {
                let is_gone =
                    |copy: &JobCopy| state.job(&copy.job).is_none_or(|job| job.uid != copy.uid);
                let (gone, stopping): (Vec<_>, Vec<_>) = self.0.into_iter().partition(is_gone);
                let uids: BTreeSet<String> = gone.iter().map(|copy| copy.uid.clone()).collect();
                let open = |sealed: &[u8]| Some(owned.secrets.open(sealed).ok()?.encode_to_vec());
                let users = (!uids.is_empty()).then(|| state.users_of_directories(&uids, open));
                (gone, stopping, users.unwrap_or_default())
            };
            let Ok((gone, stopping, users)) = tokio::task::spawn_blocking(split).await else {
                return;
            };
            self = Self(stopping);
            remove_all(context, gone, &users, &progress).await;
            tokio::time::sleep(POLL).await;
        }
    }
}

async fn remove_all(
    context: &Arc<Context>,
    copies: Vec<JobCopy>,
    users: &BTreeMap<String, String>,
    progress: &watch::Sender<ContextRemoval>,
) {
    let mut running = JoinSet::new();
    for copy in copies {
        if running.len() >= AT_ONCE {
            running.join_next().await;
        }
        let (context, progress) = (Arc::clone(context), progress.clone());
        // The caller may have no role in that job's workspace.
        let workspace = |job: &str| job.split('/').nth(1).map(str::to_owned);
        let user = users.get(&copy.uid).map(|user| {
            if workspace(user) == workspace(&copy.job) {
                ids(user)
            } else {
                "a job of another workspace".to_owned()
            }
        });
        running.spawn(async move {
            let result = match user {
                Some(user) => Err(format!("{user} uses it")),
                None => copy.remove(&context).await,
            };
            progress.send_modify(|progress| note(progress, &copy, result));
        });
    }
    running.join_all().await;
}

fn note(progress: &mut ContextRemoval, copy: &JobCopy, result: Result<u64, String>) {
    progress.pending_jobs -= 1;
    match result {
        Ok(files) => {
            progress.jobs += 1;
            progress.removed_files += files;
        }
        Err(why) => {
            let reason = format!(
                "kept the context of {}: {why}; it is in {}/context on its storage",
                ids(&copy.job),
                copy.outputs
            );
            tracing::info!("{reason}");
            progress.kept_jobs += 1;
            progress
                .reasons
                .extend((progress.reasons.len() < MAX_REASONS).then_some(reason));
        }
    }
}
