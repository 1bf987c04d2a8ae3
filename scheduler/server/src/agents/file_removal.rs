//! Measures and removes the directories that Trainyard created for deleted jobs: on storages as
//! each job's user, and on the jobs' nodes.
//!
//! Nothing is removed before the job is gone. Only this process knows what is left to do: if it
//! stops, those files stay.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::{Code, Status};
use trainyard_core::State;
use trainyard_grpc::node_maintenance_service_client::NodeMaintenanceServiceClient;
use trainyard_proto::v1::storage_start::Operation;
use trainyard_proto::v1::{
    FileRemoval, Job, NodeState, RemoveJobFilesHereRequest, RemoveJobFilesHereResponse,
    StorageRemoveJob,
};
use trainyard_runtime::daemon::spawn;
use trainyard_runtime::rpc::partial_removal;
use trainyard_shared::job::continuation::output_segment;
use trainyard_shared::job::set;
use trainyard_shared::job::storage::{expanded, is_on_node};
use trainyard_shared::names::ids;

use super::deleted_jobs::{self, AT_ONCE, Doomed, Keeper, Located, MAX_REASONS, NODE_WAIT, POLL};
use super::storage;
use crate::context::Context;

/// How long the response waits. Clients wait 30 seconds.
const RESPONSE_WAIT: Duration = Duration::from_secs(20);

/// The files of some jobs.
pub(crate) struct Files {
    jobs: Vec<Doomed<Directories>>,
    /// The names of all jobs that are deleted together.
    leaving: BTreeSet<String>,
    measures: bool,
}

/// Where one job has files.
struct Directories {
    /// Its own directories.
    own: Vec<Located>,
    /// The directories of the first job that had its outputs, if it continues a job, or those of
    /// its set.
    inherited: Vec<Located>,
    is_of_set: bool,
    nodes: BTreeSet<String>,
    /// The UUIDs under which those nodes may keep its files.
    uids: BTreeSet<String>,
}

/// What becomes of one job's files.
#[derive(Default)]
struct Outcome {
    files: u64,
    bytes: u64,
    problem: Option<String>,
    /// Whether files that no job needs stay on a storage.
    has_failed: bool,
}

impl Directories {
    fn of(job: &Job, state: &State, context: &Context) -> Option<Self> {
        if job.attempts.is_empty() && job.continuation.is_none() {
            return None;
        }
        let spec = expanded(job);
        let (mut own, mut inherited) = (Vec::new(), Vec::new());
        let add = |list: &mut Vec<Located>, prefix: &str, directory: (&str, &str)| {
            if !prefix.is_empty() && !is_on_node(prefix) {
                let found = deleted_jobs::locate(job, directory, state, context);
                if !list.contains(&found) {
                    list.push(found);
                }
            }
        };
        let logs = ("stdouterr", job.job_output_directory_path_segment.as_str());
        if !job.attempts.is_empty() {
            add(&mut own, &spec.std_out_err_path_prefix, logs);
        }
        let is_of_set = set::name(job).is_some();
        let list = if job.continuation.is_some() || is_of_set {
            &mut inherited
        } else {
            &mut own
        };
        for output in &spec.output_directories {
            add(list, &output.path_prefix, (&output.id, output_segment(job)));
        }
        let mut nodes = deleted_jobs::nodes_of(job);
        let earlier = job.continuation.iter().map(|earlier| earlier.node.clone());
        nodes.extend(earlier.filter(|node| !node.is_empty()));
        let earlier = job.continuation.iter();
        let uids = earlier.flat_map(|earlier| [&earlier.uid, &earlier.scratch_uid]);
        Some(Self {
            uids: uids.chain([&job.uid]).cloned().collect(),
            own,
            inherited,
            is_of_set,
            nodes,
        })
    }
}

impl Outcome {
    async fn add(&mut self, context: &Context, user: &str, at: &Located, order: StorageRemoveJob) {
        let mut problem = Some("no connected node can reach its directory".to_owned());
        let (mut is_reached, mut partial) = (false, None);
        for place in &at.places {
            let operation = Operation::RemoveJob(order);
            match storage::call(context, place, user, &at.path, operation, NODE_WAIT).await {
                Ok((_, end)) => {
                    self.files += end.removed_files;
                    self.bytes += end.removed_bytes;
                    is_reached = true;
                    // The other nodes usually see the same files.
                    if order.measure {
                        break;
                    }
                }
                // Another node has removed it, or the job did not get as far as creating it.
                Err(error) if error.code() == Code::NotFound => is_reached = true,
                Err(error) => {
                    problem = Some(format!("{}: {}", place.node, error.message()));
                    if let Some(end) = partial_removal::of(&error) {
                        self.files += end.removed_files;
                        self.bytes += end.removed_bytes;
                        partial = partial.or(problem.clone());
                        if order.measure {
                            break;
                        }
                    }
                }
            }
        }
        if let Some(problem) = partial.or(problem.filter(|_| !is_reached)) {
            self.has_failed = true;
            self.problem = Some(format!("{problem}; they are in {} on its storage", at.path));
        }
    }
}

impl Files {
    /// Call this before the jobs are deleted.
    pub(crate) async fn of(context: &Context, jobs: &[String]) -> Self {
        let find = |job: &Job, state: &State| Directories::of(job, state, context);
        Self {
            jobs: deleted_jobs::collect(context, jobs, find).await,
            leaving: jobs.iter().cloned().collect(),
            measures: false,
        }
    }

    /// What [`Files::remove`] would remove, as far as it can be counted in a short time.
    pub(crate) async fn measure(mut self, context: &Arc<Context>) -> FileRemoval {
        self.measures = true;
        let progress = self.progress();
        let _ = tokio::time::timeout(RESPONSE_WAIT, self.run(context, &progress)).await;
        progress.borrow().clone()
    }

    /// Starts to remove the files of the `deleted` jobs, and returns how far that got in a short
    /// time.
    pub(crate) async fn remove(
        mut self,
        context: &Arc<Context>,
        deleted: &[String],
    ) -> FileRemoval {
        self.leaving = deleted.iter().cloned().collect();
        self.jobs
            .retain(|doomed| self.leaving.contains(&doomed.job));
        let (progress, context) = (self.progress(), Arc::clone(context));
        let mut seen = progress.subscribe();
        let removal = spawn::spawn(async move {
            tokio::select! {
                () = self.run(&context, &progress) => {}
                () = context.stopping.cancelled() => {}
            }
        });
        let _ = tokio::time::timeout(RESPONSE_WAIT, removal).await;
        seen.borrow_and_update().clone()
    }

    fn progress(&self) -> watch::Sender<FileRemoval> {
        watch::Sender::new(FileRemoval {
            pending_jobs: self.jobs.len() as u64,
            ..FileRemoval::default()
        })
    }

    async fn run(mut self, context: &Arc<Context>, progress: &watch::Sender<FileRemoval>) {
        loop {
            let due = if self.measures {
                std::mem::take(&mut self.jobs)
            } else {
                deleted_jobs::take_gone(context, &mut self.jobs).await
            };
            let keepers = deleted_jobs::keepers(context, &due, &self.leaving, |_| "").await;
            let stopping = BTreeSet::from_iter(self.jobs.iter().map(|it| &it.segment));
            let mut seen = BTreeSet::new();
            let planned = due.into_iter().zip(keepers).map(|(mut doomed, keeper)| {
                let keeps = keeper.map(|keeper| Some(why_kept(&doomed, keeper)));
                // Of jobs that are deleted together, the last one to stop removes the outputs.
                let keeps = keeps.or(stopping.contains(&doomed.segment).then_some(None));
                if keeps.is_none() {
                    let mut is_new = |at: &Located| seen.insert(self.identity(at));
                    doomed.files.own.retain(&mut is_new);
                    doomed.files.inherited.retain(is_new);
                }
                (doomed, keeps)
            });
            let planned: Vec<_> = planned.collect();
            let free = planned.iter().filter(|(_, keeps)| keeps.is_none());
            let free = free.map(|(doomed, _)| doomed).collect();
            let problems = self.on_nodes(context, free, progress).await;
            let mut running = JoinSet::new();
            for (doomed, keeps) in planned {
                if running.len() >= AT_ONCE {
                    running.join_next().await;
                }
                let of_node = doomed.files.nodes.iter().find_map(|it| problems.get(it));
                let outcome = Outcome {
                    problem: keeps.clone().flatten().or(of_node.cloned()),
                    ..Outcome::default()
                };
                let order = StorageRemoveJob {
                    keep_outputs: keeps.is_some(),
                    keep_logs: false,
                    measure: self.measures,
                };
                let (context, progress) = (Arc::clone(context), progress.clone());
                running.spawn(on_storages(context, doomed, order, outcome, progress));
            }
            running.join_all().await;
            if self.jobs.is_empty() {
                return;
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// What tells a directory from others. Each node may have its own at the same path, but usually
    /// they see the same files, which must be counted once.
    fn identity(&self, at: &Located) -> (String, Vec<String>) {
        let top = at
            .places
            .first()
            .map(|place| format!("{:?}", place.directory));
        let nodes = at
            .places
            .iter()
            .filter(|_| !self.measures)
            .map(|it| it.node.clone());
        (at.path.clone(), top.into_iter().chain(nodes).collect())
    }

    /// Returns the problems by node.
    async fn on_nodes(
        &self,
        context: &Arc<Context>,
        jobs: Vec<&Doomed<Directories>>,
        progress: &watch::Sender<FileRemoval>,
    ) -> BTreeMap<String, String> {
        let mut by_node: BTreeMap<&String, BTreeSet<String>> = BTreeMap::new();
        for doomed in jobs {
            for node in &doomed.files.nodes {
                by_node
                    .entry(node)
                    .or_default()
                    .extend(doomed.files.uids.iter().cloned());
            }
        }
        let mut running = JoinSet::new();
        for (node, uids) in by_node {
            let (context, node, measure) = (Arc::clone(context), node.clone(), self.measures);
            running.spawn(async move {
                let request = RemoveJobFilesHereRequest {
                    uids: Vec::from_iter(uids),
                    measure,
                };
                let answer = ask_node(&context, &node, request).await;
                (node, answer)
            });
        }
        let mut problems = BTreeMap::new();
        for (node, answer) in running.join_all().await {
            match answer {
                Ok(removed) => progress.send_modify(|progress| {
                    progress.files += removed.files;
                    progress.bytes += removed.bytes;
                }),
                Err(error) => {
                    let problem = format!("{node}: {}", error.message());
                    let text =
                        format!("{problem}; it removes its own copies when it needs the space");
                    problems.insert(node, text);
                }
            }
        }
        problems
    }
}

fn why_kept(doomed: &Doomed<Directories>, keeper: Keeper) -> String {
    match keeper {
        Keeper::Reader(reader) => {
            format!("{reader} uses them; they are in {}/outputs", doomed.segment)
        }
        Keeper::Shared(other) => format!(
            "{} has the same output and working directories, which are removed with that job",
            ids(&other)
        ),
    }
}

async fn ask_node(
    context: &Context,
    name: &str,
    request: RemoveJobFilesHereRequest,
) -> Result<RemoveJobFilesHereResponse, Status> {
    let Some(node) = context.state().node(name) else {
        return Ok(RemoveJobFilesHereResponse::default());
    };
    if node.state() == NodeState::Lost {
        return Err(Status::unavailable("the node is lost"));
    }
    let mut agent =
        NodeMaintenanceServiceClient::new(context.channels.agent(name, &node.agent_address)?);
    let answer = tokio::time::timeout(RESPONSE_WAIT, agent.remove_job_files_here(request)).await;
    let answer = answer.map_err(|_| Status::unavailable("the node has not finished yet"))?;
    Ok(answer?.into_inner())
}

async fn on_storages(
    context: Arc<Context>,
    doomed: Doomed<Directories>,
    order: StorageRemoveJob,
    mut outcome: Outcome,
    progress: watch::Sender<FileRemoval>,
) {
    for directory in &doomed.files.own {
        outcome.add(&context, &doomed.user, directory, order).await;
    }
    for directory in (doomed.files.inherited.iter()).filter(|_| !order.keep_outputs) {
        let order = StorageRemoveJob {
            keep_logs: !doomed.files.is_of_set,
            ..order
        };
        outcome.add(&context, &doomed.user, directory, order).await;
    }
    progress.send_modify(|progress| {
        progress.pending_jobs -= 1;
        progress.files += outcome.files;
        progress.bytes += outcome.bytes;
        if let Some(why) = outcome.problem {
            let reason = format!("files of {} stay: {why}", ids(&doomed.job));
            if !order.measure {
                tracing::info!("{reason}");
            }
            progress.kept_jobs += 1;
            progress.failed_jobs += u64::from(outcome.has_failed);
            (progress.reasons).extend((progress.reasons.len() < MAX_REASONS).then_some(reason));
        }
    });
}
