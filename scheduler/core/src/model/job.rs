//! Values derived from a single job or quota, without the state: a job's clusters, sort keys, UUID
//! and GPUs, whether it has finished, and the period of a quota.

use std::cmp::Reverse;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Attempt, AttemptNodePhase, AttemptPhase, ExecutionState, Job, JobDependency, JobInput, JobSpec,
    Quota, SchedulingPriority, SetPhase,
};
use trainyard_shared::job::accessors::array_of;
use trainyard_shared::job::accessors::has_ended;
use trainyard_shared::job::continuation::output_segment;
use trainyard_shared::job::hardware;
pub(crate) use trainyard_shared::limits::DEFAULT_WALL_CLOCK_S;

/// Path of a job's display name in an update.
pub(crate) const DISPLAY_NAME: &str = "spec.display_name";
/// Path of a job's comment in an update.
pub(crate) const COMMENT: &str = "spec.comment";

/// Place of a job in the queue of its cluster: higher priority first, then older first, then by its
/// place in its array.
pub(crate) type QueueKey = (Reverse<i32>, u64, u32);

/// Place of a finished job among those of its workspace: seconds and nanoseconds of its end, then
/// order of creation.
pub(crate) type EndKey = (i64, i32, u64, u32);

/// Order of creation: index of the log, then place in the array (members of an array share the
/// index).
pub(crate) type OrderKey = (u64, u32);

/// Default of a quota's `gpu_hours_period`, in seconds.
pub(crate) const PERIOD_S: i64 = 30 * 24 * 3600;

/// Resource name of the cluster that a job runs on, or of one of those that it waits in; empty only
/// for a malformed job.
pub(crate) fn cluster_of(job: &Job) -> &str {
    job.spec
        .as_ref()
        .and_then(|s| s.cluster.as_ref())
        .map_or("", |c| c.id.as_str())
}

/// Resource names of the clusters in which a job may start, in order of preference.
pub(crate) fn clusters_of(job: &Job) -> impl Iterator<Item = &str> {
    let several = job.spec.as_ref().map_or(&[][..], |spec| &spec.clusters);
    let only = several.is_empty().then(|| cluster_of(job));
    only.into_iter()
        .chain(several.iter().map(|cluster| cluster.id.as_str()))
}

/// The cluster that the jobs of node tests name. It does not exist, so they count against no
/// cluster.
pub(crate) const NODE_TEST_CLUSTER: &str = "workspaces/trainyard-node-test/clusters/none";

/// Whether the job belongs to a node test: see `rules::node_tests`.
pub(crate) fn is_node_test(job: &Job) -> bool {
    cluster_of(job) == NODE_TEST_CLUSTER
}

/// Whether the job belongs to a node test that stops as soon as a user's job is waiting.
pub(crate) fn is_automatic_test(job: &Job) -> bool {
    is_node_test(job) && queue_key(job).0.0 < 0
}

/// Whether a job may start in more than one cluster.
pub(crate) fn has_several_clusters(job: &Job) -> bool {
    let spec = job.spec.as_ref();
    spec.is_some_and(|spec| !spec.clusters.is_empty())
}

/// Whether a job has hardware requirements.
pub(crate) fn is_selective(job: &Job) -> bool {
    job.spec.as_ref().is_some_and(hardware::is_selective)
}

/// Whether the job waits only for nodes: it has no open dependency, no hold, and no remains of an
/// earlier attempt.
pub(crate) fn is_startable(job: &Job) -> bool {
    is_unblocked(job) && job.set_phase() != SetPhase::Waiting
}

/// The same, whatever the other jobs of its set wait for.
pub(crate) fn is_unblocked(job: &Job) -> bool {
    is_queued(job)
        && !job.held
        && !job.awaits_recovery
        && !job.awaits_begin_time
        && job.waiting_for.is_empty()
        && open_attempt(job).is_none()
}

pub(crate) fn begin_time(job: &Job) -> Option<Timestamp> {
    job.spec.as_ref()?.constraints.as_ref()?.begin_time
}

/// The value of `Job.awaits_begin_time` at this time.
pub(crate) fn is_early(job: &Job, now: &Timestamp) -> bool {
    is_queued(job) && begin_time(job).is_some_and(|begin| begin.seconds > now.seconds)
}

/// Place of the job in the queue.
pub(crate) fn queue_key(job: &Job) -> QueueKey {
    let priority = job
        .spec
        .as_ref()
        .map_or(SchedulingPriority::Normal, |s| s.scheduling_priority());
    let rank = match priority {
        SchedulingPriority::High => 1,
        SchedulingPriority::Normal | SchedulingPriority::Unspecified => 0,
        SchedulingPriority::Low => -1,
    };
    let (sequence, index) = order_key(job);
    (Reverse(rank), sequence, index)
}

/// Resource name of the workspace that a resource belongs to; the whole name if it belongs to none.
pub(crate) fn workspace_of(name: &str) -> &str {
    // For names this short, a loop is faster than the searches of `str`.
    let mut slashes = name.bytes().enumerate().filter(|(_, byte)| *byte == b'/');
    slashes.nth(1).map_or(name, |(end, _)| &name[..end])
}

/// Place of a finished job among those of its workspace.
pub(crate) fn end_key(job: &Job) -> EndKey {
    let end = job
        .execution_info
        .as_ref()
        .and_then(|info| info.end_time)
        .unwrap_or_default();
    let (sequence, index) = order_key(job);
    (end.seconds, end.nanos, sequence, index)
}

/// Whether the node still has, or may have, anything of the attempt.
pub(crate) fn node_is_involved(attempt: &Attempt, phase: AttemptNodePhase) -> bool {
    attempt.phase() != AttemptPhase::Ended
        && !matches!(phase, AttemptNodePhase::Cleaned | AttemptNodePhase::Lost)
}

/// Whether nothing will happen to the job any more.
pub(crate) fn is_over(job: &Job) -> bool {
    has_ended(job) && open_attempt(job).is_none() && job.set_phase() == SetPhase::Unspecified
}

/// Resource name of the job, array or set that a dependency names.
pub(crate) fn dependency_id(dependency: &JobDependency) -> &str {
    dependency.job.as_ref().map_or("", |job| &job.id)
}

/// The output directory that the job has from this dependency.
pub(crate) fn input_of<'a>(job: &'a Job, dependency: &JobDependency) -> Option<&'a JobInput> {
    (job.inputs.iter()).find(|input| input.job == dependency_id(dependency))
}

/// What a dependency is filed under: the path segment of its output, which lasts through
/// continuations, or else its name.
pub(crate) fn dependency_key<'a>(job: &'a Job, dependency: &'a JobDependency) -> &'a str {
    let input = input_of(job, dependency).filter(|input| !input.path_segment.is_empty());
    input.map_or(dependency_id(dependency), |input| &input.path_segment)
}

/// The values of [`dependency_key`] for dependencies on this job, or on its array or set.
pub(crate) fn keys_of(job: &Job) -> impl Iterator<Item = &str> {
    [output_segment(job), &job.name]
        .into_iter()
        .chain(array_of(job))
}

/// Whether this is a Slurm job with a script.
pub(crate) fn is_batch_job(job: &Job) -> bool {
    let mut settings = job.spec.iter().flat_map(|spec| &spec.slurm_settings);
    settings.any(|settings| !settings.allocation)
}

/// Whether the job was created with secrets. Their values are blank in the spec.
pub(crate) fn has_secrets(spec: &JobSpec) -> bool {
    let container = spec.container_settings.as_ref();
    let registry = container.and_then(|container| container.image_source_registry.as_ref());
    !spec.secrets.is_empty() || registry.is_some_and(|registry| registry.credentials.is_some())
}

/// Place of the job in the order of creation.
pub(crate) fn order_key(job: &Job) -> OrderKey {
    (job.sequence, job.array.as_ref().map_or(0, |a| a.index))
}

/// The segment of the output directory that all jobs get.
pub(crate) fn derived_segment(job: &Job) -> String {
    [&job.name, "/", &job.uid].concat()
}

/// Whether the job has that one.
pub(crate) fn is_derived(job: &Job) -> bool {
    is_segment_of(&job.job_output_directory_path_segment, &job.name, &job.uid)
}

/// Whether a path segment belongs to the job with this name and UUID.
pub(crate) fn is_segment_of(segment: &str, name: &str, uid: &str) -> bool {
    let rest = segment.strip_prefix(name);
    rest.and_then(|rest| rest.strip_prefix('/')) == Some(uid)
}

/// Length of a quota's period in seconds. Whole seconds: `validate::quota` refuses anything else.
pub(crate) fn period(quota: &Quota) -> i64 {
    let period = quota.gpu_hours_period;
    period.map_or(PERIOD_S, |period| period.seconds.max(1))
}

/// The start of the period of `length` seconds that contains a time.
pub(crate) fn start_of(length: i64, seconds: i64) -> i64 {
    seconds.div_euclid(length).saturating_mul(length)
}

/// Seconds that an attempt of the job may run.
pub(crate) fn limit_s(job: &Job) -> u64 {
    let constraints = job.spec.as_ref().and_then(|spec| spec.constraints.as_ref());
    let limit = constraints.and_then(|constraints| constraints.max_wall_clock_time);
    u64::try_from(limit.map_or(DEFAULT_WALL_CLOCK_S, |limit| limit.seconds)).unwrap_or(0)
}

/// GPUs that a job is charged for on a node where it has these.
pub(crate) fn charged_on(spec: &JobSpec, gpus: &[u32]) -> u32 {
    let charged = spec.resources_per_node.map_or(0, |part| part.charged_gpus);
    charged.max(gpus.len() as u32)
}

/// GPUs that the live attempt of a job holds or blocks.
pub(crate) fn gpus_held(job: &Job) -> u64 {
    let Some((spec, attempt)) = job.spec.as_ref().zip(job.attempts.last()) else {
        return 0;
    };
    let parts = attempt.nodes.iter().filter(|part| !part.node.is_empty());
    parts
        .map(|part| u64::from(charged_on(spec, &part.gpus)))
        .sum()
}

/// GPUs that an elastic job blocks while it holds so many.
pub(crate) fn gpus_blocked(job: &Job, held: u32) -> u32 {
    let part = job.spec.as_ref().and_then(|spec| spec.resources_per_node);
    let part = part.unwrap_or_default();
    let nodes = held.checked_div(part.gpus()).unwrap_or(0);
    nodes.saturating_mul(part.charged_gpus.saturating_sub(part.gpus()))
}

pub(crate) fn is_queued(job: &Job) -> bool {
    job.execution_state() == ExecutionState::Queued
}

/// Whether the attempt is being prepared or runs, and is not yet being stopped.
pub(crate) fn is_underway(attempt: &Attempt) -> bool {
    matches!(attempt.phase(), AttemptPhase::Prepare | AttemptPhase::Run)
}

/// The job's last attempt, unless it has ended.
pub(crate) fn open_attempt(job: &Job) -> Option<&Attempt> {
    let last = job.attempts.last();
    last.filter(|attempt| attempt.phase() != AttemptPhase::Ended)
}
