//! Trials (`run --try`): which jobs get a short first run out of turn, and how one stands.

use trainyard_proto::v1::{Attempt, AttemptOutcome, ExecutionState, IfExists, Job, JobSpec};

use super::accessors::{forbids_requeue, has_ended};
use super::command::INTERACTIVE;
use super::error_code::ErrorCode;
use crate::text::duration;

/// What a user is told whose job will wait long without a trial.
pub const SUGGESTION: &str =
    "this may be a long wait; with --try, a job first gets a short run that shows early errors";

/// Whether the job has `constraints.trial`.
#[must_use]
pub fn is_requested(spec: &JobSpec) -> bool {
    spec.constraints.iter().any(|it| it.trial)
}

/// Why such a job cannot have a trial.
#[must_use]
pub fn obstacle(spec: &JobSpec) -> Option<&'static str> {
    let mut commands = spec.custom_toolkit_settings.iter();
    if spec.set_member.is_some() {
        Some("the jobs of a set cannot have a trial; remove it, or try one of them alone")
    } else if spec.slurm_settings.is_some() {
        Some("a Slurm job cannot have a trial; submit it with a short --time first")
    } else if commands.any(|it| it.command_line.starts_with(INTERACTIVE)) {
        Some("an interactive job cannot run twice; give it a short --time instead")
    } else if forbids_requeue(spec) {
        Some("a trial may run the job twice, which noRequeue forbids; remove one of them")
    } else {
        None
    }
}

/// Whether the job would get a trial if it asked: it has never started, has no earlier job's files,
/// and is the first of its array.
#[must_use]
pub fn is_possible(job: &Job) -> bool {
    job.attempts.is_empty()
        && job.array.iter().all(|array| array.index == 0)
        && (job.spec.iter())
            .any(|spec| spec.if_exists() != IfExists::Continue && obstacle(spec).is_none())
}

/// Whether the job has asked for a trial, and can still get it.
#[must_use]
pub fn is_awaited(job: &Job) -> bool {
    job.spec.iter().any(is_requested) && is_possible(job)
}

/// Whether the attempt is a trial, or has finished as one.
#[must_use]
pub fn is_trial(attempt: &Attempt) -> bool {
    attempt.out_of_turn && attempt.trial_seconds > 0
}

/// Whether the attempt was stopped because the time of its trial was over.
#[must_use]
pub fn was_stopped(attempt: &Attempt) -> bool {
    is_trial(attempt) && (attempt.errors.iter()).any(|error| error.code == ErrorCode::TrialEnded)
}

/// Whether the job has had an attempt other than a trial.
#[must_use]
pub fn has_had_turn(job: &Job) -> bool {
    !job.attempts.iter().all(is_trial)
}

/// The attempts of a job without its stopped trial, which leaves no files for the others.
#[must_use]
pub fn without_stopped(attempts: &[Attempt]) -> &[Attempt] {
    match attempts {
        [first, later @ ..] if was_stopped(first) => later,
        all => all,
    }
}

/// What lists add to the state of a job whose latest attempt is a trial.
#[must_use]
pub fn label(job: &Job) -> Option<&'static str> {
    let trial = job.attempts.last().filter(|last| is_trial(last))?;
    let is_queued = job.execution_state() == ExecutionState::Queued;
    Some(if is_queued && trial.outcome() == AttemptOutcome::Failed {
        "trial-failed"
    } else if is_queued || was_stopped(trial) {
        "tried"
    } else {
        "trial"
    })
}

/// How the job's trial stands or has ended, if it has had one.
#[must_use]
pub fn describe(job: &Job) -> Option<String> {
    let trial = job.attempts.first().filter(|it| it.trial_seconds > 0)?;
    let length = duration::length(trial.trial_seconds.into());
    Some(match trial.outcome() {
        _ if !trial.out_of_turn => {
            format!("the job continued after its trial of {length}, because its turn had come")
        }
        _ if was_stopped(trial) => format!("the job's trial was stopped after its {length}"),
        AttemptOutcome::Unspecified => format!(
            "this is a trial of {length}; the job is then queued again, unless it has finished or its turn has come"
        ),
        AttemptOutcome::Succeeded => "the job succeeded within its trial".to_owned(),
        AttemptOutcome::Failed if has_ended(job) && job.attempts.len() == 1 => {
            "the job failed within its trial".to_owned()
        }
        AttemptOutcome::Failed => "the job's trial failed".to_owned(),
        AttemptOutcome::Terminated | AttemptOutcome::NodeLost | AttemptOutcome::Preempted => {
            "the job's trial was interrupted".to_owned()
        }
    })
}
