//! Stops an attempt for a cause outside its nodes: a cancellation, a time limit, a preemption or a
//! requeue. [`super::attempt`] handles what the nodes report.

use trainyard_proto::v1::{
    Attempt, AttemptNodePhase, AttemptOutcome, AttemptPhase, BatchAiError, Job,
};
use trainyard_shared::job::accessors::{REASON, detail, has_run};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::text::duration;
use trainyard_store::v1::{NodeRelease, Preemption, ReleaseCause, TerminateCause};

use crate::model::attempt::{advance, node_lost, phase_of, ran_too_long, stop, unsaved};
use crate::model::job::{is_underway, workspace_of};
use crate::model::levels::Level;
use crate::model::replay::wording;

/// Cancels the attempt, unless it has succeeded. An attempt that is still stopping after a failure
/// or its time limit also counts as cancelled, so that the job is not queued again.
pub(crate) fn terminate(attempt: &mut Attempt, cause: TerminateCause, error: BatchAiError) -> bool {
    let undecided = match attempt.outcome() {
        AttemptOutcome::Unspecified
        | AttemptOutcome::NodeLost
        | AttemptOutcome::Preempted
        | AttemptOutcome::Failed => true,
        AttemptOutcome::Terminated => ran_too_long(attempt) && cause != TerminateCause::WallClock,
        AttemptOutcome::Succeeded => {
            unsaved(attempt).is_some() && cause != TerminateCause::WallClock
        }
    };
    if !undecided || attempt.phase() == AttemptPhase::Ended {
        return false;
    }
    let mut errors = vec![error];
    errors.append(&mut attempt.errors);
    stop(attempt, AttemptOutcome::Terminated, None, errors);
    advance(attempt);
    true
}

/// Stops an attempt that cannot continue without this node, whose host shuts down.
pub(crate) fn shut_down(attempt: &mut Attempt, node: &str) -> bool {
    let stops = attempt.min_nodes == 0 && is_underway(attempt);
    if stops {
        interrupt(attempt, AttemptOutcome::NodeLost, node_lost(node));
    }
    stops
}

/// Whether no process of the job can run on this node, whatever the node does: the attempt was
/// never told to RUN, and no job preparation is under way there.
pub(crate) fn is_unstarted_on(job: &Job, node: &str) -> bool {
    let prepares = job.spec.iter().any(|spec| spec.job_preparation.is_some());
    let unstarted = job.attempts.last().filter(|last| {
        // RUN needs a report from each of a gang's first nodes.
        let lacks_report = last
            .nodes
            .iter()
            .any(|part| part.epoch == 0 && part.status.is_none());
        last.phase() == AttemptPhase::Prepare
            || was_abandoned(last)
            || last.nodes.len() > 1 && lacks_report
    });
    let mut parts = unstarted.into_iter().flat_map(|attempt| &attempt.nodes);
    parts.any(|part| {
        part.node == node && (!prepares || phase_of(part) == AttemptNodePhase::Prepared)
    })
}

/// Stops an attempt without waiting for this silent node; see [`is_unstarted_on`].
pub(crate) fn abandon(attempt: &mut Attempt, node: &str) {
    if attempt.phase() == AttemptPhase::Prepare {
        let mut error = node_lost(node);
        error.message =
            format!("{node} stopped responding before the job started; the job is queued again.");
        error.details.push(detail("started", "false"));
        stop(attempt, AttemptOutcome::NodeLost, None, vec![error]);
    }
    // Not LOST, which would make readers search the share for logs that it has not reported.
    for part in attempt.nodes.iter_mut().filter(|part| part.node == node) {
        part.status
            .get_or_insert_default()
            .set_phase(AttemptNodePhase::Cleaned);
    }
    advance(attempt);
}

pub(crate) fn was_abandoned(attempt: &Attempt) -> bool {
    let mut losses = attempt
        .errors
        .iter()
        .filter(|error| error.code == ErrorCode::NodeLost);
    losses.any(|error| error.details.contains(&detail("started", "false")))
}

/// Fails a running attempt for a reason that the leader found.
pub(crate) fn fail(attempt: &mut Attempt, error: BatchAiError) {
    interrupt(attempt, AttemptOutcome::Failed, error);
}

/// The error of a job that was ended on request.
pub(crate) fn terminated(cause: TerminateCause) -> BatchAiError {
    let (code, message) = match cause {
        TerminateCause::Unspecified | TerminateCause::Requested => (
            ErrorCode::JobTerminated,
            "The job was cancelled on request.",
        ),
        TerminateCause::WallClock => (
            ErrorCode::JobWallClockTimeExceeded,
            "The job reached its time limit and was stopped; raise the limit with --time, or with constraints.maxWallClockTime in a job file.",
        ),
        TerminateCause::ClusterDeleted => (
            ErrorCode::ClusterDeleted,
            "The job's cluster was deleted, so the job was ended; create it again on another cluster.",
        ),
        TerminateCause::ClusterShrunk => (
            ErrorCode::ClusterShrunk,
            "The job's cluster shrank with nodeDeallocationOption terminate, so the job was ended; create it again, or \
             shrink with requeue or waitforjobcompletion.",
        ),
        TerminateCause::Dependency => (
            ErrorCode::DependencyFailed,
            "A job that this one depends on did not succeed, so it was never started.",
        ),
    };

    code.error(message, [])
}

/// The error of a job that was never started because `dependency` did not succeed.
pub(crate) fn dependency_failed(dependency: &str) -> BatchAiError {
    BatchAiError {
        message: format!(
            "{dependency} did not succeed, so this job, which depends on it, was never started; see what became of that \
             job, or depend on its `end`."
        ),
        details: vec![detail("job", dependency)],
        ..terminated(TerminateCause::Dependency)
    }
}

/// Takes the attempt's nodes away because one of them leaves its cluster: the job is queued again.
/// Without effect once the attempt is being ended for another cause.
pub(crate) fn preempt(attempt: &mut Attempt, release: &NodeRelease) -> bool {
    if !is_underway(attempt) {
        return false;
    }
    let node = release.node.as_str();
    let mut details = vec![detail("node", node)];
    let (code, why) = match release.cause() {
        ReleaseCause::Preemption => (
            ErrorCode::ClusterPreempted,
            "was taken from its low-priority cluster for a dedicated one".to_owned(),
        ),
        ReleaseCause::Reclaimed => {
            let to = release.to.as_str();
            details.push(detail("job", to));
            let why = format!(
                "was borrowed and went back to {} for {to}",
                workspace_of(to)
            );
            (ErrorCode::NodeReclaimed, why)
        }
        ReleaseCause::Unspecified
        | ReleaseCause::Shrink
        | ReleaseCause::Deletion
        | ReleaseCause::Pooled => (ErrorCode::NodeRemoved, "left its cluster".to_owned()),
    };
    let message = format!("{node} {why} while the job ran; the job is queued again.");
    let error = code.error(message, details);
    interrupt(attempt, AttemptOutcome::Preempted, error);
    true
}

/// Preempts the attempt for a job of higher priority, a guarantee or a reservation. Has no effect
/// once the attempt is stopping.
pub(crate) fn preempt_for(attempt: &mut Attempt, preemption: &Preemption, level: Level) -> bool {
    if !is_underway(attempt) {
        return false;
    }
    let (code, message, detail) = match preemption.node.as_str() {
        "" if preemption.for_guarantee => {
            let to = workspace_of(&preemption.to);
            let message = format!(
                "It was preempted because it used GPUs that are guaranteed to {to}; the job is queued again."
            );
            (ErrorCode::JobPreempted, message, detail("workspace", to))
        }
        "" => {
            let to = preemption.to.as_str();
            let message = format!(
                "The job was preempted by {to}, whose priority is higher; the job is queued again."
            );
            (ErrorCode::JobPreempted, message, detail("job", to))
        }
        node if !preemption.waiting_job.is_empty() => {
            let message = format!(
                "{node} is drained or leaving, and the service has no running job to serve; the job is queued again."
            );
            (ErrorCode::NodeReserved, message, detail("node", node))
        }
        node => {
            let message = format!(
                "{node} is drained or reserved for others, and the deadline is over; the job is queued again."
            );
            (ErrorCode::NodeReserved, message, detail("node", node))
        }
    };
    let message = wording::stored(message, level);
    let error = code.error(message, [detail]);
    interrupt(attempt, AttemptOutcome::Preempted, error);
    true
}

/// Stops a trial whose time is over.
pub(crate) fn end_trial(attempt: &mut Attempt) {
    let length = duration::length(attempt.trial_seconds.into());
    let result = if has_run(attempt) {
        format!("The job did not fail in its trial of {length}")
    } else {
        format!("The trial of {length} was over before the job's program started")
    };
    let message = format!(
        "{result}; the job is queued again, and will start with empty output directories. Files elsewhere are not reset."
    );
    let error = ErrorCode::TrialEnded.error(message, []);
    interrupt(attempt, AttemptOutcome::Preempted, error);
}

/// Stops a running attempt at the request of `user`, so that its job is queued again.
pub(crate) fn requeue(attempt: &mut Attempt, user: &str, reason: &str) {
    let message = "The attempt was stopped on request; the job is queued again.";
    let error =
        ErrorCode::JobRequeued.error(message, (!user.is_empty()).then(|| detail("user", user)));
    interrupt(
        attempt,
        AttemptOutcome::Preempted,
        with_reason(error, reason),
    );
}

/// The error of a stop on request, with the reason that the user gave, if any.
pub(crate) fn with_reason(mut error: BatchAiError, reason: &str) -> BatchAiError {
    if !reason.is_empty() {
        error.message += &format!(" Reason: {reason}");
        error.details.push(detail(REASON, reason));
    }
    error
}

/// Stops an attempt for a reason other than the exit of a task.
pub(crate) fn interrupt(attempt: &mut Attempt, outcome: AttemptOutcome, error: BatchAiError) {
    stop(attempt, outcome, None, vec![error]);
    advance(attempt);
}
