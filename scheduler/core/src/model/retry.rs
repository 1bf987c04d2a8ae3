//! Decides from a failed job's `constraints` whether it is retried.
//!
//! This covers only failures. A job is queued again regardless when it loses a node or its cluster
//! shrinks.

use trainyard_proto::v1::{
    Attempt, AttemptOutcome, AttemptPhase, Job, JobConstraints, ProvisioningState, RetryCause,
};
use trainyard_shared::job::error_code::{ErrorCode, is_mount_error};

use crate::model::attempt::ran_too_long;

/// Makes an exit after the warning signal a timeout, if the job then runs again. Otherwise the exit
/// status decides.
///
/// The status cannot tell a script that saved a checkpoint from one that finished. The latter
/// finishes again in the next attempt.
pub(crate) fn time_out_warned_exit(job: &mut Job) {
    let constraints = job.spec.as_ref().and_then(|s| s.constraints.as_ref());
    let runs_again = job.provisioning_state() != ProvisioningState::Deleting
        && constraints.is_some_and(|it| {
            job.retry_count < it.max_retry_count && covers(it, RetryCause::Wallclock, None)
        });
    let stopping = job
        .attempts
        .last_mut()
        .filter(|it| it.phase() == AttemptPhase::Stop);
    let Some(attempt) = stopping.filter(|_| runs_again) else {
        return;
    };
    let has_exited = attempt.outcome() == AttemptOutcome::Succeeded
        || cause_of(attempt) == Some(RetryCause::Exitcode);
    let statuses = attempt.nodes.iter().filter_map(|node| node.status.as_ref());
    let mut errors = statuses.flat_map(|status| &status.errors);
    if !has_exited || !errors.any(|error| error.code == ErrorCode::ExitedAfterWarning) {
        return;
    }
    let message = "The job exited after its warning signal, which counts as reaching constraints.maxWallClockTime.";
    let error = ErrorCode::JobWallClockTimeExceeded.error(message, []);
    attempt.set_outcome(AttemptOutcome::Terminated);
    attempt.errors.insert(0, error);
}

/// Whether the job's constraints ask for a retry after this attempt.
pub(crate) fn is_requested(job: &Job, attempt: &Attempt) -> bool {
    let constraints = job.spec.as_ref().and_then(|spec| spec.constraints.as_ref());
    job.provisioning_state() != ProvisioningState::Deleting
        && constraints
            .zip(cause_of(attempt))
            .is_some_and(|(constraints, cause)| {
                job.retry_count < constraints.max_retry_count
                    && covers(constraints, cause, attempt.exit_code)
            })
}

/// What kind of failure this is; `None`: one that is never retried.
pub(crate) fn cause_of(attempt: &Attempt) -> Option<RetryCause> {
    match attempt.outcome() {
        AttemptOutcome::Failed => {
            let code = attempt.errors.first().map_or("", |e| e.code.as_str());
            Some(match ErrorCode::parse(code) {
                Some(ErrorCode::JobFailed) => RetryCause::Exitcode,
                Some(ErrorCode::JobStalled) => RetryCause::Stall,
                Some(ErrorCode::LossIsNaN) => RetryCause::Nan,
                Some(ErrorCode::JobPreparationFailed) => RetryCause::Preparation,
                // Another run would not merge the two versions.
                Some(ErrorCode::FileConflict) => return None,
                Some(ErrorCode::ObjectStoreError) => RetryCause::Mount,
                _ if is_mount_error(code) => RetryCause::Mount,
                _ => RetryCause::Launch,
            })
        }
        AttemptOutcome::Terminated if ran_too_long(attempt) => Some(RetryCause::Wallclock),
        AttemptOutcome::Unspecified
        | AttemptOutcome::Succeeded
        | AttemptOutcome::Terminated
        | AttemptOutcome::NodeLost
        | AttemptOutcome::Preempted => None,
    }
}

fn covers(constraints: &JobConstraints, cause: RetryCause, exit_code: Option<i32>) -> bool {
    let named = if constraints.retry_on.is_empty() {
        cause != RetryCause::Wallclock
    } else {
        constraints.retry_on().any(|wanted| wanted == cause)
    };
    let codes = &constraints.retry_exit_codes;
    let code_fits = cause != RetryCause::Exitcode
        || codes.is_empty()
        || exit_code.is_some_and(|code| codes.contains(&code));
    named && code_fits
}
