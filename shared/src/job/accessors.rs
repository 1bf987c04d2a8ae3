//! Small accessors for protocol messages that every program needs.

use trainyard_proto::v1::{
    Attempt, AttemptNode, AttemptNodePhase, BatchAiError, ExecutionState, Job, JobAction,
    JobArrayMember, JobChange, JobSpec, NameValuePair, ResourceId, SetPhase,
};

use crate::job::error_code::ErrorCode;

/// Whether the job has reached a final state.
#[must_use]
pub fn has_ended(job: &Job) -> bool {
    is_final(job.execution_state())
}

/// Whether the job has finished because a user, the failure limit of its array or a failure in its
/// set cancelled it.
#[must_use]
pub fn is_cancelled(job: &Job) -> bool {
    let mut errors = job.execution_info.iter().flat_map(|info| &info.errors);
    job.execution_state() == ExecutionState::Failed
        && errors.any(|error| {
            matches!(
                ErrorCode::parse(&error.code),
                Some(ErrorCode::JobTerminated | ErrorCode::TooManyFailures | ErrorCode::SetFailed)
            )
        })
}

/// Whether the job is a replica that crashed too late to restart. It is shown as cancelled, but its
/// execution state is `succeeded`, because its set has not failed.
#[must_use]
pub fn is_late_replica(job: &Job) -> bool {
    let mut errors = job.execution_info.iter().flat_map(|info| &info.errors);
    job.execution_state() == ExecutionState::Succeeded
        && errors.any(|error| error.code == ErrorCode::SetFinished)
}

/// Whether no other state of a job follows.
#[must_use]
pub fn is_final(state: ExecutionState) -> bool {
    match state {
        ExecutionState::Succeeded | ExecutionState::Failed => true,
        ExecutionState::Unspecified
        | ExecutionState::Queued
        | ExecutionState::Running
        | ExecutionState::Terminating => false,
    }
}

/// The nodes that have left an elastic attempt and no longer have a position in it, oldest first.
#[must_use]
pub fn former_nodes(attempt: &Attempt) -> &[AttemptNode] {
    attempt
        .elastic
        .as_ref()
        .map_or(&[], |history| &history.former_nodes)
}

/// The former nodes of an attempt, and then its positions. A node can appear several times.
pub fn all_parts(attempt: &Attempt) -> impl DoubleEndedIterator<Item = &AttemptNode> + Clone {
    former_nodes(attempt).iter().chain(&attempt.nodes)
}

/// Whether the position has a node, other than a lost one that an elastic attempt continued
/// without. The schedulers give such a node an exit code.
#[must_use]
pub fn is_held(attempt: &Attempt, part: &AttemptNode) -> bool {
    let mut status = part.status.iter().filter(|_| attempt.min_nodes > 0);
    !part.node.is_empty()
        && !status
            .any(|status| status.phase() == AttemptNodePhase::Lost && status.exit_code.is_some())
}

/// What the nodes of the latest attempt report about output that may be incomplete. It does not
/// change the job's result.
pub fn output_warnings(job: &Job) -> impl Iterator<Item = &BatchAiError> {
    job.attempts.last().into_iter().flat_map(output_warnings_of)
}

/// As [`output_warnings`], for any attempt.
pub fn output_warnings_of(attempt: &Attempt) -> impl Iterator<Item = &BatchAiError> {
    let statuses = attempt.nodes.iter().flat_map(|node| &node.status);
    let errors = statuses.flat_map(|status| &status.errors);
    errors.filter(|error| {
        error.code == ErrorCode::DiskFull || error.code == ErrorCode::OutputIncomplete
    })
}

/// Whether the attempt has certainly started a process of the job.
#[must_use]
pub fn has_run(attempt: &Attempt) -> bool {
    attempt.launch_time.is_some() || attempt.exit_code.is_some()
}

/// The nodes that an attempt holds, or held at its end.
pub fn held_nodes(attempt: &Attempt) -> impl Iterator<Item = &AttemptNode> + Clone {
    attempt.nodes.iter().filter(|part| is_held(attempt, part))
}

/// Whether the node could not join a running elastic attempt, which continues without it.
#[must_use]
pub fn failed_to_join(part: &AttemptNode) -> bool {
    part.join.iter().any(|join| join.failure_time.is_some())
}

/// The clusters in which a job may start, in order of preference.
#[must_use]
pub fn clusters(spec: &JobSpec) -> &[ResourceId] {
    match spec.clusters.as_slice() {
        [] => spec.cluster.as_slice(),
        several => several,
    }
}

/// Replaces the clusters of a job. A single one is stored in `cluster` alone.
pub fn set_clusters(spec: &mut JobSpec, mut clusters: Vec<ResourceId>) {
    spec.cluster = clusters.first().cloned();
    if clusters.len() == 1 {
        clusters.clear();
    }
    spec.clusters = clusters;
}

/// A spec that has only the clusters of a list such as `a,b`; none for an empty text.
#[must_use]
pub fn spec_with_clusters(list: &str) -> JobSpec {
    let ids = list.split(',').filter(|_| !list.is_empty());
    let mut spec = JobSpec::default();
    set_clusters(
        &mut spec,
        ids.map(|id| ResourceId { id: id.to_owned() }).collect(),
    );
    spec
}

/// The exception that the job printed when it failed with this error.
#[must_use]
pub fn exception(error: &BatchAiError) -> Option<&str> {
    let found = error.details.iter().find(|it| it.name == "exception");
    found.map(|it| it.value.as_str())
}

/// The image of the job's own container, as the job names it.
#[must_use]
pub fn image_of(spec: &JobSpec) -> Option<&str> {
    let of_script = spec.slurm_settings.iter().flat_map(|it| &it.container);
    let sources = (spec.container_settings.iter()).flat_map(|it| &it.image_source_registry);
    let images = sources.map(|it| it.image.as_str());
    (images.chain(of_script.map(|it| it.image.as_str()))).find(|image| !image.is_empty())
}

/// Whether the job's script is run by the entry point of its image.
#[must_use]
pub fn has_entrypoint(spec: &JobSpec) -> bool {
    let mut of_script = spec.slurm_settings.iter().flat_map(|it| &it.container);
    of_script.any(|container| container.entrypoint)
}

/// Whether the job fails instead of being requeued. An allocation does, because its client does not
/// wait for another attempt.
#[must_use]
pub fn forbids_requeue(spec: &JobSpec) -> bool {
    spec.constraints.as_ref().is_some_and(|it| it.no_requeue)
        || spec.slurm_settings.as_ref().is_some_and(|it| it.allocation)
}

/// Ends an entry of `Job.waiting_for` that is there because of `singleton`.
pub const SINGLETON_SUFFIX: &str = ":singleton";

/// One detail of an error.
pub fn detail(name: &str, value: impl Into<String>) -> NameValuePair {
    NameValuePair {
        name: name.to_owned(),
        value: value.into(),
    }
}

/// The name of the array that a job of this name would belong to: `lr` for `lr-7`.
#[must_use]
pub fn array_name(job: &str) -> Option<&str> {
    let (array, index) = job.rsplit_once('-')?;
    index.parse::<u32>().is_ok().then_some(array)
}

/// The first job number. Training frameworks derive a port from the last four digits, which gives
/// privileged ports for shorter numbers. Every index of an array is smaller.
pub const FIRST_NUMBER: u32 = 10_000;

/// Splits `train-10042` into the name and the job number.
#[must_use]
pub fn split_number(name: &str) -> Option<(&str, u32)> {
    let (plain, number) = name.rsplit_once('-')?;
    let number = number.parse().ok().filter(|number| *number >= FIRST_NUMBER);
    Some((plain, number?))
}

/// As [`array_name`], also for a job that continues one of the array: `lr` for `lr-7-10042`.
#[must_use]
pub fn sweep_name(job: &str) -> Option<&str> {
    array_name(split_number(job).map_or(job, |(plain, _)| plain))
}

/// The name that leads to this job in its experiment: see `Job.short_name`.
#[must_use]
pub fn short_name(job: &Job) -> &str {
    match job.short_name.as_str() {
        "" => crate::names::last_segment(&job.name),
        name => name,
    }
}

/// Whether the job's program has succeeded, but a restart of its set can still undo that.
#[must_use]
pub fn is_provisional(job: &Job) -> bool {
    job.execution_state() == ExecutionState::Succeeded && job.set_phase() != SetPhase::Unspecified
}

/// The job's state as users see it: a success counts only when it is final.
#[must_use]
pub fn reported_state(job: &Job) -> ExecutionState {
    if is_provisional(job) {
        ExecutionState::Running
    } else {
        job.execution_state()
    }
}

/// The name of the array or set that a job with this name and this place belongs to.
#[must_use]
pub fn array_of_member<'a>(job: &'a str, member: &'a JobArrayMember) -> Option<&'a str> {
    match member.set.as_str() {
        "" => sweep_name(job),
        set => Some(set),
    }
}

/// Resource name of the job's array or set.
#[must_use]
pub fn array_of(job: &Job) -> Option<&str> {
    array_of_member(&job.name, job.array.as_ref()?)
}

/// The number of the array to which the job with this number belongs.
#[must_use]
pub fn array_number(job_number: u32, member: &JobArrayMember) -> u32 {
    match member.number {
        0 => job_number.saturating_sub(member.index),
        own => own,
    }
}

/// Whether a change is meant for jobs in this state. Other jobs of an array or a filter are skipped
/// without an error.
#[must_use]
pub fn applies_to(change: &JobChange, state: ExecutionState) -> bool {
    use ExecutionState::{Failed, Queued, Running};
    match change.action() {
        JobAction::Hold | JobAction::Release => state == Queued,
        JobAction::Update => state == Queued || state == Running && suits_running_jobs(change),
        JobAction::Retry => state == Failed,
        JobAction::Requeue | JobAction::Signal => state == Running,
        JobAction::Terminate => !is_final(state),
        JobAction::Delete => true,
        JobAction::Unspecified => false,
    }
}

/// The detail of an error that holds the reason for a stop on request.
pub const REASON: &str = "reason";

/// The reason that was given when the job was cancelled.
#[must_use]
pub fn cancel_reason(job: &Job) -> Option<&str> {
    let mut errors = job.execution_info.iter().flat_map(|info| &info.errors);
    let cancelled = errors.find(|error| error.code == ErrorCode::JobTerminated)?;
    let found = cancelled.details.iter().find(|pair| pair.name == REASON)?;
    Some(&found.value)
}

fn suits_running_jobs(update: &JobChange) -> bool {
    update.stop_grace_time.is_none()
        && update.scheduling_priority == 0
        && update.cluster.is_empty()
        && update.begin_time.is_none()
        && update.request.is_none()
}
