//! Decides which node removes the output of a stopped trial, and when the job's directories may be
//! created again.
//!
//! The first node goes alone, so that no two remove the same files. The others then find only what
//! is on their own disks. The order is given until one attempt has carried it out on all its nodes,
//! and no program starts before that. So it never removes what a later attempt has written.
//! A job that ends before then leaves the order to the job that continues it.

use trainyard_proto::v1::{Attempt, AttemptNode, AttemptNodePhase, Job, OutputReset};
use trainyard_shared::job::accessors::{has_run, held_nodes};
use trainyard_shared::job::trial;

use crate::model::attempt::phase_of;

/// Whether the job's latest attempt comes after a trial that was stopped.
pub(crate) fn follows_trial(job: &Job) -> bool {
    job.attempts.len() > 1 && job.attempts.first().is_some_and(trial::was_stopped)
}

/// Whether the job's directories still have the files of a stopped trial, and no others.
pub(crate) fn is_due(job: &Job) -> bool {
    let later = trial::without_stopped(&job.attempts);
    let is_inherited = job.continuation.iter().any(|it| it.follows_trial);
    // An attempt that has left the history may have written checkpoints.
    let is_complete = (job.attempts.iter().zip(1..)).all(|(attempt, nth)| attempt.number == nth);
    (later.len() < job.attempts.len() || is_inherited)
        && is_complete
        && !later.iter().any(is_past_reset)
}

/// The order for a node of the job's latest attempt.
pub(crate) fn order(job: &Job, own: &AttemptNode) -> OutputReset {
    // The trial itself gets no order while it stops.
    if !is_due(job) || job.attempts.last().is_some_and(trial::was_stopped) {
        return OutputReset::Unspecified;
    }
    let first = job.attempts.last().and_then(|last| last.nodes.first());
    if !has_reset(own) && first.is_some_and(|first| first.node == own.node || has_reset(first)) {
        OutputReset::Remove
    } else {
        OutputReset::Wait
    }
}

fn has_reset(part: &AttemptNode) -> bool {
    part.status.iter().any(|status| status.has_reset_output)
}

/// A node that an elastic attempt has lost is not waited for.
fn is_past_reset(attempt: &Attempt) -> bool {
    let is_done = |part| has_reset(part) || phase_of(part) == AttemptNodePhase::Lost;
    attempt.nodes.first().is_some_and(has_reset) && held_nodes(attempt).all(is_done)
        || has_run(attempt)
}
