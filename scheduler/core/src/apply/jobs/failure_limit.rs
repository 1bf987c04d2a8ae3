//! Decides which jobs of an array are cancelled when `maxFailedJobs` of its jobs have failed.
//!
//! The failures are counted from the jobs themselves, so a job that is retried or deleted no longer
//! counts. A job that has started may have work to lose, even while it is queued again, and is
//! cancelled only with `cancelRunningJobs`.

use trainyard_proto::v1::{AttemptOutcome, BatchAiError, ExecutionState, FailureCause, Job};
use trainyard_shared::job::accessors::{has_ended, sweep_name};
use trainyard_shared::job::error_code::ErrorCode;

use crate::model::job::is_queued;
use crate::model::levels::Feature;
use crate::model::restarts::may_have_run;
use crate::state::State;

/// Whether the job is unfinished, and its array has a limit on failures.
pub(super) fn applies(job: &Job) -> bool {
    !has_ended(job) && job.array.iter().any(|array| array.max_failed_jobs > 0)
}

impl State {
    /// If this job has failed and its array is at its limit: the jobs to cancel, and their error.
    pub(super) fn cancelled_by_failure(&self, name: &str) -> Option<(Vec<String>, BatchAiError)> {
        let job = self
            .jobs
            .lean(name)
            .filter(|job| self.is_own_failure(job))?;
        let (array, stem) = (job.array.as_ref()?, sweep_name(name)?);
        let is_member = |other: &Job| other.array.iter().any(|member| member.uid == array.uid);
        let open = self.named_like_members(stem, true).map(|(name, _)| name);
        let mut rest = open
            .filter(|name| {
                self.jobs.model(name).is_some_and(|other| {
                    is_member(other) && (array.cancel_running_jobs || !has_started(other))
                })
            })
            .peekable();
        rest.peek()?;

        let last = usize::try_from(array.max_failed_jobs)
            .ok()?
            .checked_sub(1)?;
        let failed = || {
            let members = self.named_like_members(stem, false);
            members.filter(|(_, slot)| slot.state() == ExecutionState::Failed)
        };
        // Finished jobs are decoded only if there are enough of them.
        failed().nth(last)?;
        let decoded = failed().filter_map(|(name, slot)| slot.job(name));
        decoded
            .filter(|other| is_member(other) && self.is_own_failure(other))
            .nth(last)?;

        let error = BatchAiError {
            code: ErrorCode::TooManyFailures.into(),
            message: format!(
                "The job's array reached its limit on failures (maxFailedJobs: {}) when {name} failed; fix the cause, then submit the \
                 array again or use `trainyard job retry`.",
                array.max_failed_jobs
            ),
            details: Vec::new(),
        };
        Some((rest.map(|name| name.to_string()).collect(), error))
    }

    /// Whether the job has failed permanently, and nothing suggests a fault of the site.
    fn is_own_failure(&self, job: &Job) -> bool {
        let Some((attempt, result)) = job.attempts.last().zip(job.execution_info.as_ref()) else {
            return false;
        };
        // A job that was cancelled while it waited for a retry has another error than its last
        // attempt.
        if job.execution_state() != ExecutionState::Failed
            || result.errors.first() != attempt.errors.first()
        {
            return false;
        }
        if !self.level.has(Feature::VERDICTS) {
            return self.is_own_failure_before_20(attempt);
        }
        match attempt.cause() {
            FailureCause::TimeLimit | FailureCause::Stall | FailureCause::Nan => true,
            FailureCause::User => attempt.outcome() == AttemptOutcome::Failed,
            _ => false,
        }
    }
}

fn has_started(job: &Job) -> bool {
    !is_queued(job) || job.attempts.iter().any(may_have_run)
}
