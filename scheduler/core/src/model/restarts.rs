//! What earlier attempts mean for a job that runs again, or must not.

use trainyard_proto::v1::{Attempt, AttemptOutcome, Job};
use trainyard_shared::job::accessors::has_run;

use crate::model::attempt::was_requeued;

/// Whether the tasks of the attempt may have started. A job can requeue itself before its node has
/// reported it running.
pub(crate) fn may_have_run(attempt: &Attempt) -> bool {
    has_run(attempt) || attempt.outcome() == AttemptOutcome::Terminated || was_requeued(attempt)
}

/// How often the job has run before its latest attempt. Attempts that are no longer in its history
/// count.
pub(crate) fn restart_count(job: &Job) -> u32 {
    let Some((latest, earlier)) = job.attempts.split_last() else {
        return 0;
    };
    let unstarted = earlier.iter().filter(|it| !may_have_run(it));
    unstarted.fold(latest.number.saturating_sub(1), |count, _| {
        count.saturating_sub(1)
    })
}

/// Corrects the errors that promise another attempt.
pub(crate) fn deny_requeue(attempt: &mut Attempt) {
    for error in &mut attempt.errors {
        error.message = error.message.replace(
            "the job is queued again",
            "the job does not allow a requeue, so submit it again",
        );
    }
}
