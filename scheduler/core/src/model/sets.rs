//! The state machine of a job set: from the states of its jobs, it derives what happens to each.
//!
//! | if | then |
//! |---|---|
//! | a job has failed for good, or is cancelled | the others are cancelled |
//! | all jobs but the services have succeeded | the services are stopped, and succeed |
//! | the remaining jobs only wait to restart alone, and another has succeeded | they do not restart |
//! | a job is interrupted, and does not restart alone | the others are stopped, and all are queued: see `verdicts::sets` |
//! | all jobs are queued, and nothing blocks any | they become `READY`, and placement starts them together |
//! | all jobs that started together are prepared | their tasks are launched, first those of services with `readyWithin` |
//! | all jobs have finished | they leave the set's run, and are over |
//!
//! A job that has succeeded is not over until its set is, so it keeps its secrets for a restart.

use trainyard_proto::v1::{
    Attempt, AttemptOutcome, BatchAiError, ExecutionState, Job, ProvisioningState, RetryCause,
    SetPhase,
};
use trainyard_shared::job::accessors::{detail, forbids_requeue, has_ended};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::set::member;
use trainyard_shared::job::set::was_stopped_for_set;
use trainyard_shared::names::{ids, last_segment};

use crate::model::attempt::{is_prepared, ran_too_long};
use crate::model::job::{is_queued, is_unblocked, is_underway, open_attempt};
use crate::model::levels::{Feature, Level};
use crate::model::retry;

/// What happens to one job.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Step {
    /// It fails with this error.
    Cancel(BatchAiError),
    /// It is stopped if it runs, and succeeds with these remarks.
    Finish(Vec<BatchAiError>),
    /// Its attempt is stopped with this error.
    Interrupt(BatchAiError),
    /// It has succeeded, and is queued again.
    Requeue,
    /// Its tasks are launched.
    Launch,
    Enter(SetPhase),
}

type Steps<'a> = Vec<(&'a Job, Step)>;

pub(crate) fn is_service(job: &Job) -> bool {
    member(job).is_some_and(|member| member.service)
}

/// Whether the set's other programs wait until this job accepts connections.
fn starts_first(job: &Job) -> bool {
    member(job).is_some_and(|member| member.ready_within.is_some())
}

/// Whether the set's other programs are still waiting for this job.
pub(crate) fn is_awaited(job: &Job) -> bool {
    let status = (job.attempts.last()).and_then(|last| last.nodes.first()?.status.as_ref());
    starts_first(job) && !has_ended(job) && !status.is_some_and(|status| status.is_listening)
}

pub(crate) fn restarts_alone(job: &Job) -> bool {
    member(job).is_some_and(|member| member.restart_alone)
}

/// Whether the job is a later component of a heterogeneous Slurm job.
pub(crate) fn runs_only_steps(job: &Job) -> bool {
    let mut settings = job.spec.iter().flat_map(|spec| &spec.slurm_settings);
    settings.any(|settings| settings.steps_only)
}

/// Whether the job is queued, and starts only together with the other such jobs of its set.
pub(crate) fn starts_with_set(job: &Job) -> bool {
    job.set_phase() == SetPhase::Ready
}

/// For a queued job: whether it restarts alone, while the other jobs of its set hold their nodes.
pub(crate) fn rejoins_set(job: &Job) -> bool {
    job.set_phase() == SetPhase::Started
}

/// Whether the job's last attempt is a reason to stop the whole set, but not to fail it yet.
pub(crate) fn interrupts_set(job: &Job) -> bool {
    let interrupts = |last: &Attempt| {
        let code = last
            .errors
            .first()
            .and_then(|it| ErrorCode::parse(&it.code));
        let is_preempted = matches!(
            code,
            Some(ErrorCode::JobPreempted | ErrorCode::NodeReclaimed | ErrorCode::ClusterPreempted)
        );
        !matches!(
            last.outcome(),
            AttemptOutcome::Unspecified | AttemptOutcome::Succeeded
        ) && (!restarts_alone(job) || last.awaits_set || is_preempted || was_stopped_for_set(last))
    };
    job.set_phase() == SetPhase::Started
        && !has_ended(job)
        && final_error(job).is_none()
        && job.attempts.last().is_some_and(interrupts)
}

/// The error of an attempt that is stopped because of this job.
pub(crate) fn interrupted_by(job: &str) -> BatchAiError {
    let message = format!(
        "The attempt was stopped together with {}, which is in the same set; this uses no retry.",
        last_segment(job)
    );
    ErrorCode::SetInterrupted.error(message, [detail("job", job)])
}

/// The next steps of a set with these jobs. Each can enable further ones.
pub(crate) fn steps<'a>(jobs: &[&'a Job], level: Level) -> Steps<'a> {
    let mut live = jobs.to_vec();
    live.retain(|job| job.set_phase() != SetPhase::Unspecified);
    let mut steps = (cancellations(&live, level).or_else(|| completion(jobs, &live, level)))
        .unwrap_or_else(|| progress(jobs, &live));

    let is_done = |job: &&Job| has_ended(job) && open_attempt(job).is_none();
    let are_all_done = live.iter().all(is_done);
    let leaving = live
        .into_iter()
        .filter(is_done)
        .filter(|job| are_all_done || job.provisioning_state() == ProvisioningState::Deleting);
    steps.extend(leaving.map(|job| (job, Step::Enter(SetPhase::Unspecified))));
    steps
}

/// Why the job has failed, or is certain to.
fn final_error(job: &Job) -> Option<&BatchAiError> {
    match job.execution_state() {
        ExecutionState::Failed => job.execution_info.as_ref()?.errors.first(),
        ExecutionState::Terminating => {
            let last = job.attempts.last().filter(|last| !ran_too_long(last));
            last?.errors.first()
        }
        _ => None,
    }
}

fn has_succeeded(job: &Job) -> bool {
    job.execution_state() == ExecutionState::Succeeded
}

fn is_waiting_for_nodes(job: &Job) -> bool {
    is_queued(job) && open_attempt(job).is_none()
}

fn cancellations<'a>(live: &[&'a Job], level: Level) -> Option<Steps<'a>> {
    // Slurm lets a running job give back one of its components.
    let is_released = |job: &Job, error: &BatchAiError| {
        error.code == ErrorCode::JobTerminated
            && job.set_phase() == SetPhase::Started
            && is_service(job)
            && job.spec.iter().any(|spec| spec.slurm_settings.is_some())
    };
    let failures = live
        .iter()
        .filter_map(|job| Some((*job, final_error(job)?)));
    let (failed, cause) = failures
        .filter(|(job, error)| !is_released(job, error))
        .min_by_key(|(_, error)| {
            [ErrorCode::SetFailed, ErrorCode::SetInterrupted].map(|code| error.code == code)
        })?;
    let (id, details) = (last_segment(&failed.name), [detail("job", &failed.name)]);
    let error = if cause.code == ErrorCode::JobTerminated {
        let message =
            format!("The job was cancelled together with {id}, which is in the same set.");
        ErrorCode::JobTerminated.error(message, details)
    } else {
        let name = if level.has(Feature::SUCCESSORS) {
            ids(&failed.name)
        } else {
            id.to_owned()
        };
        let message = format!(
            "The job was stopped because {id} of its set failed with {}; `trainyard job show {name}` says more.",
            cause.code
        );
        ErrorCode::SetFailed.error(message, details)
    };
    let rest = live
        .iter()
        .filter(|job| !has_ended(job) && final_error(job).is_none());
    Some(
        rest.map(|job| (*job, Step::Cancel(error.clone())))
            .collect(),
    )
}

/// `None` while a job that is not a service has work to do.
fn completion<'a>(jobs: &[&'a Job], live: &[&'a Job], level: Level) -> Option<Steps<'a>> {
    let workers = jobs.iter().copied().filter(|job| !is_service(job));
    let (succeeded, rest): (Vec<&Job>, Vec<&Job>) = workers.partition(|job| has_succeeded(job));
    if rest.is_empty() {
        // A server may exit with an error when its last client has gone.
        let can_finish = |job: &Job| match open_attempt(job) {
            Some(last) => is_underway(last) || retry::cause_of(last) == Some(RetryCause::Exitcode),
            None => is_queued(job),
        };
        let services = live.iter().filter(|job| can_finish(job));
        return Some(
            services
                .map(|job| (*job, Step::Finish(Vec::new())))
                .collect(),
        );
    }
    let is_late = |job: &&Job| {
        job.set_phase() == SetPhase::Started && is_waiting_for_nodes(job) && !interrupts_set(job)
    };
    if succeeded.is_empty() || !rest.iter().all(is_late) {
        return None;
    }
    let step = |job: &Job| {
        let entry = member(job).map(|member| &member.entry);
        let mut finished = succeeded.iter().filter_map(|other| member(other));
        let why = "The job was not restarted, because the other jobs of its set had finished";
        if finished.any(|other| Some(&other.entry) == entry) {
            let message = if level.has(Feature::LATE_REPLICAS) {
                format!("{why}; the set does not fail, because another replica has finished.")
            } else {
                format!("{why}; it counts as succeeded, because another replica has.")
            };
            Step::Finish(vec![ErrorCode::SetFinished.error(message, [])])
        } else {
            let message = format!("{why}; `trainyard job retry` runs it again.");
            Step::Cancel(ErrorCode::SetFinished.error(message, []))
        }
    };
    Some(rest.into_iter().map(|job| (job, step(job))).collect())
}

fn progress<'a>(jobs: &[&'a Job], live: &[&'a Job]) -> Steps<'a> {
    let unfinished = || live.iter().copied().filter(|job| !has_ended(job));
    let underway = || unfinished().filter(|job| job.attempts.last().is_some_and(is_underway));
    let is_stopped = unfinished().all(is_waiting_for_nodes);
    let cause =
        unfinished().find(|job| interrupts_set(job) || job.set_phase() != SetPhase::Started);
    if cause.is_none() && !is_stopped {
        let starting = underway().filter(|job| job.attempts.last().is_some_and(|it| it.awaits_set));
        let starting: Vec<&Job> = starting.collect();
        let are_prepared =
            (starting.iter()).all(|job| job.attempts.last().is_some_and(is_prepared));
        let are_ready = !unfinished().any(is_awaited);
        let launched =
            (starting.into_iter()).filter(|job| are_prepared && (are_ready || starts_first(job)));
        return launched.map(|job| (job, Step::Launch)).collect();
    }

    let mut steps = Steps::new();
    if let Some(cause) = cause {
        steps.extend(underway().map(|job| (job, Step::Interrupt(interrupted_by(&cause.name)))));
    }
    if is_stopped && unfinished().next().is_some() {
        let again = live.iter().filter(|job| {
            has_succeeded(job)
                && job.provisioning_state() != ProvisioningState::Deleting
                && !job.spec.as_ref().is_some_and(forbids_requeue)
        });
        steps.extend(again.map(|job| (*job, Step::Requeue)));
    }
    let is_ready = steps.is_empty()
        && unfinished().all(is_unblocked)
        && !jobs.iter().any(|job| awaits_retry(job));
    let phase = if is_ready {
        SetPhase::Ready
    } else {
        SetPhase::Waiting
    };
    let queued = unfinished().filter(|job| is_queued(job) && job.set_phase() != phase);
    steps.extend(queued.map(|job| (job, Step::Enter(phase))));
    steps
}

/// Whether the job failed in an earlier run of its set. The set then waits until it is retried too.
pub(crate) fn awaits_retry(job: &Job) -> bool {
    job.set_phase() == SetPhase::Unspecified && job.execution_state() == ExecutionState::Failed
}
