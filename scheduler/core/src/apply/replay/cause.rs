//! Classifies why an attempt ended, as one typed cause for programs and users.

use trainyard_proto::v1::{Attempt, AttemptOutcome, BatchAiError, FailureCause};
use trainyard_shared::job::error_code::{ErrorCode, is_mount_error};

use crate::model::attempt::{ran_too_long, was_requeued};
use crate::model::levels::{Feature, Level};

/// A program that fails within so many seconds may have failed because of its node.
pub(crate) const QUICK_S: i64 = 300;

/// Name of the detail with the node that a failure counts against instead of the one that exited
/// first: see `super::failed_runs`.
pub(crate) const COMMON_NODE: &str = "commonNode";
/// Value of the detail `cause` when storage did not answer.
const STORAGE_TIMEOUT: &str = "StorageTimeout";
/// Value of the detail `cause` when no node could run the job as it is defined.
const JOB_DEFINITION: &str = "JobDefinition";
/// Value of the detail `cause` when the kernel reported a GPU fault.
const GPU_FAULT: &str = "GpuFault";

/// What is known of a failure from the attempt alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The node reports that it is at fault.
    Node,
    /// The kernel reported a fault of a GPU.
    Gpu,
    /// Storage did not answer.
    StorageTimeout,
    /// The program had started, and then its node, a volume or Trainyard failed it.
    Interrupted,
    /// The program could not be started. Every code that this release does not know belongs here.
    Start,
    /// The user's program exited with an error soon after its start.
    QuickExit,
    /// The job is at fault on any node, or its program ran for long.
    Job,
}

/// How a failed attempt failed, with the first error and the node that it counts against.
pub(crate) fn failure(attempt: &Attempt) -> Option<(Failure, &BatchAiError, &str)> {
    if attempt.outcome() != AttemptOutcome::Failed {
        return None;
    }
    let gpu = gpu_fault(attempt);
    let error = gpu.or(attempt.errors.first())?;
    let named = common_node_in(error).or(node_in(error));
    let named = named.filter(|node| attempt.nodes.iter().any(|part| part.node == *node));
    let node = named.or(attempt.nodes.first().map(|part| part.node.as_str()))?;
    let failure = match ErrorCode::parse(&error.code) {
        _ if gpu.is_some() => Failure::Gpu,
        _ if has_cause(error, STORAGE_TIMEOUT) => Failure::StorageTimeout,
        _ if has_cause(error, JOB_DEFINITION) => Failure::Job,
        Some(ErrorCode::JobFailed | ErrorCode::JobPreparationFailed)
            if run_time_s(attempt) < QUICK_S =>
        {
            Failure::QuickExit
        }
        Some(
            ErrorCode::JobFailed
            | ErrorCode::JobPreparationFailed
            | ErrorCode::JobStalled
            | ErrorCode::LossIsNaN,
        ) => Failure::Job,
        // Another run would end in the same way.
        Some(ErrorCode::UploadFailed) => Failure::Job,
        Some(ErrorCode::TaskLost) => Failure::Interrupted,
        _ if attempt.launch_time.is_some() || attempt.exit_code.is_some() => Failure::Interrupted,
        Some(ErrorCode::NodeError) => Failure::Node,
        _ => Failure::Start,
    };
    Some((failure, error, node))
}

/// Whether any node of the attempt may have caused its quick failure. Only a running program waits
/// for its peers, and a known cause, such as lack of memory, is local.
pub(crate) fn may_be_any_node(attempt: &Attempt) -> bool {
    let is_plain_exit = |error: &BatchAiError| {
        error.code == ErrorCode::JobFailed && error.details.iter().all(|it| it.name != "cause")
    };
    attempt.nodes.len() > 1
        && matches!(failure(attempt), Some((Failure::QuickExit, error, _)) if is_plain_exit(error))
}

/// The error of a node that could not do its part of a gang, if the attempt is attributed to a
/// program that only missed that node.
pub(crate) fn hidden_cause(attempt: &Attempt) -> Option<BatchAiError> {
    let first = attempt.errors.first()?;
    let statuses = attempt.nodes.iter().filter_map(|node| node.status.as_ref());
    let failed = statuses.filter(|status| status.failure_time.is_some());
    let mut errors = failed.filter_map(|status| status.errors.first());
    let is_cause = |error: &&BatchAiError| {
        matches!(
            ErrorCode::parse(&error.code),
            Some(ErrorCode::NodeError | ErrorCode::TaskLost | ErrorCode::LaunchError)
        ) || is_mount_error(&error.code)
    };
    errors
        .find(is_cause)
        .filter(|_| first.code == ErrorCode::JobFailed)
        .cloned()
}

/// Seconds for which the tasks of an ended attempt ran.
pub(crate) fn run_time_s(attempt: &Attempt) -> i64 {
    let start = attempt.launch_time.or(attempt.start_time);
    let end = attempt.end_time.unwrap_or_default().seconds;
    end.saturating_sub(start.unwrap_or_default().seconds).max(0)
}

pub(crate) fn node_in(error: &BatchAiError) -> Option<&str> {
    let mut details = error.details.iter();
    let node = details.find(|detail| detail.name == "node")?;
    Some(node.value.as_str())
}

pub(crate) fn common_node_in(error: &BatchAiError) -> Option<&str> {
    let mut details = error.details.iter();
    let node = details.find(|detail| detail.name == COMMON_NODE)?;
    Some(node.value.as_str())
}

/// The quarantined node that is blamed for the failure of an attempt.
pub(crate) fn blamed_node(attempt: &Attempt) -> Option<&str> {
    let mut errors = attempt.errors.iter();
    node_in(errors.find(|error| error.code == ErrorCode::NodeQuarantined)?)
}

/// Whether an error is that of a task of a step or of a command: see `subtasks`.
pub(crate) fn is_of_subtask(error: &BatchAiError) -> bool {
    error.details.iter().any(|detail| detail.name == "subtask")
}

fn has_cause(error: &BatchAiError, cause: &str) -> bool {
    let mut details = error.details.iter();
    details.any(|detail| detail.name == "cause" && detail.value == cause)
}

/// A node's report of the GPU fault that failed the attempt. The attempt's first error may come
/// from another node that only missed its peer.
pub(crate) fn gpu_fault(attempt: &Attempt) -> Option<&BatchAiError> {
    let says = |error: &&BatchAiError| has_cause(error, GPU_FAULT);
    let of_nodes = attempt.nodes.iter().filter_map(|node| node.status.as_ref());
    let of_nodes = of_nodes.flat_map(|status| &status.errors);
    let mut errors = attempt.errors.iter().chain(of_nodes);
    let first = attempt.errors.first().map_or("", |e| e.code.as_str());
    let is_of_a_program = matches!(
        ErrorCode::parse(first),
        Some(ErrorCode::JobFailed | ErrorCode::JobPreparationFailed)
    );
    errors.find(says).filter(|_| is_of_a_program)
}

/// Why the attempt ended; unspecified while it runs and after a success.
pub(crate) fn of(attempt: &Attempt, level: Level) -> FailureCause {
    let code = attempt.errors.first().map_or("", |e| e.code.as_str());
    match attempt.outcome() {
        AttemptOutcome::Unspecified | AttemptOutcome::Succeeded => FailureCause::Unspecified,
        AttemptOutcome::NodeLost => FailureCause::Node,
        AttemptOutcome::Preempted if was_requeued(attempt) => FailureCause::User,
        AttemptOutcome::Preempted => FailureCause::Preemption,
        AttemptOutcome::Terminated if ran_too_long(attempt) => FailureCause::TimeLimit,
        AttemptOutcome::Terminated => FailureCause::User,
        AttemptOutcome::Failed
            if level.has(Feature::GPU_FAULTS) && gpu_fault(attempt).is_some() =>
        {
            FailureCause::Gpu
        }
        AttemptOutcome::Failed => match ErrorCode::parse(code) {
            Some(ErrorCode::NodeError) => FailureCause::Node,
            Some(ErrorCode::OutputDirectoryError | ErrorCode::UploadFailed) => {
                FailureCause::Storage
            }
            Some(ErrorCode::TaskLost) => FailureCause::Platform,
            Some(ErrorCode::JobStalled) => FailureCause::Stall,
            Some(ErrorCode::LossIsNaN) => FailureCause::Nan,
            _ if is_mount_error(code) => FailureCause::Storage,
            Some(ErrorCode::LaunchError) if attempt.errors.first().is_some_and(is_of_subtask) => {
                FailureCause::Node
            }
            _ if !level.has(Feature::QUARANTINE) => FailureCause::User,
            _ if matches!(failure(attempt), Some((Failure::StorageTimeout, ..))) => {
                FailureCause::Storage
            }
            _ if blamed_node(attempt).is_some() => FailureCause::Node,
            _ => FailureCause::User,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_end_has_one_cause() {
        let cause = |outcome: AttemptOutcome, code: &str| {
            let attempt = Attempt {
                outcome: outcome.into(),
                errors: vec![BatchAiError {
                    code: code.into(),
                    ..BatchAiError::default()
                }],
                ..Attempt::default()
            };
            of(&attempt, Level::NEWEST)
        };
        use AttemptOutcome::{Failed, NodeLost, Preempted, Succeeded, Terminated};
        for (outcome, code, expected) in [
            (Succeeded, "", FailureCause::Unspecified),
            (Failed, "JobFailed", FailureCause::User),
            (Failed, "NodeError", FailureCause::Node),
            (Failed, "FileServerMountError", FailureCause::Storage),
            (Failed, "TaskLost", FailureCause::Platform),
            (NodeLost, "NodeLost", FailureCause::Node),
            (Preempted, "JobPreempted", FailureCause::Preemption),
            (
                Terminated,
                "JobWallClockTimeExceeded",
                FailureCause::TimeLimit,
            ),
            (Terminated, "JobTerminated", FailureCause::User),
        ] {
            assert_eq!(cause(outcome, code), expected, "{code}");
        }
    }
}
