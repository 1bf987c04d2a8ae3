//! Translates the state of a job to Slurm's state, reason and exit code.
//!
//! A job that will run again is `PENDING`, whatever ended its last attempt, because workflow tools
//! give up a job that looks finished.

use trainyard_proto::v1::{AttemptSummary, ExecutionState, JobSummary, WaitReason};
use trainyard_shared::job::error_code::ErrorCode;

/// The states that jobs, earlier attempts and steps can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    Pending,
    Running,
    Completing,
    Completed,
    Failed,
    Cancelled,
    Timeout,
    OutOfMemory,
    NodeFail,
    Preempted,
    /// Only for earlier attempts.
    Requeued,
}

const NAMES: [(State, &str, &str); 11] = [
    (State::Pending, "PENDING", "PD"),
    (State::Running, "RUNNING", "R"),
    (State::Completing, "COMPLETING", "CG"),
    (State::Completed, "COMPLETED", "CD"),
    (State::Failed, "FAILED", "F"),
    (State::Cancelled, "CANCELLED", "CA"),
    (State::Timeout, "TIMEOUT", "TO"),
    (State::OutOfMemory, "OUT_OF_MEMORY", "OOM"),
    (State::NodeFail, "NODE_FAIL", "NF"),
    (State::Preempted, "PREEMPTED", "PR"),
    (State::Requeued, "REQUEUED", "RQ"),
];

/// Slurm's other states. They are valid in a filter, and match no job.
const UNUSED: &str = "BOOT_FAIL BF CONFIGURING CF DEADLINE DL RESV_DEL_HOLD RD REQUEUE_FED RF REQUEUE_HOLD RH RESIZING RS REVOKED RV \
                      SIGNALING SI SPECIAL_EXIT SE STAGE_OUT SO STOPPED ST SUSPENDED S";

impl State {
    pub(crate) fn of(job: &JobSummary) -> State {
        match job.state() {
            ExecutionState::Queued | ExecutionState::Unspecified => State::Pending,
            ExecutionState::Running => State::Running,
            ExecutionState::Terminating => State::Completing,
            ExecutionState::Succeeded if job.error_code == ErrorCode::SetFinished => {
                State::Cancelled
            }
            ExecutionState::Succeeded => State::Completed,
            ExecutionState::Failed => State::of_failure(&job.error_code, job.attempt.as_deref()),
        }
    }

    /// The state of an attempt after which the job was queued again.
    pub(crate) fn of_earlier(attempt: &AttemptSummary) -> State {
        match ErrorCode::parse(&attempt.error_code) {
            Some(
                ErrorCode::JobRequeued | ErrorCode::SetInterrupted | ErrorCode::ExitedAfterWarning,
            ) => State::Requeued,
            _ if attempt.error_code.is_empty() => State::Requeued,
            _ => State::of_failure(&attempt.error_code, Some(attempt)),
        }
    }

    /// A code of a newer release counts as a plain failure.
    fn of_failure(code: &str, attempt: Option<&AttemptSummary>) -> State {
        match ErrorCode::parse(code).map_or(State::Failed, State::of_code) {
            State::Failed if attempt.is_some_and(|attempt| attempt.out_of_memory) => {
                State::OutOfMemory
            }
            state => state,
        }
    }

    /// Has no default arm, so that each new code needs a decision.
    fn of_code(code: ErrorCode) -> State {
        match code {
            ErrorCode::JobTerminated
            | ErrorCode::TooManyFailures
            | ErrorCode::SetFailed
            | ErrorCode::SetFinished
            | ErrorCode::SetInterrupted
            | ErrorCode::DependencyFailed
            | ErrorCode::ClusterDeleted
            | ErrorCode::ClusterShrunk
            | ErrorCode::UserDeleted
            | ErrorCode::UserSuspended
            | ErrorCode::GpusIdle => State::Cancelled,
            ErrorCode::JobWallClockTimeExceeded => State::Timeout,
            ErrorCode::NodeLost
            | ErrorCode::NodeRemoved
            | ErrorCode::NodeError
            | ErrorCode::TaskLost
            | ErrorCode::GpuFault => State::NodeFail,
            ErrorCode::JobPreempted
            | ErrorCode::ClusterPreempted
            | ErrorCode::NodeReclaimed
            | ErrorCode::TrialEnded
            | ErrorCode::NodeReserved => State::Preempted,
            ErrorCode::JobFailed
            | ErrorCode::ServiceNotReady
            | ErrorCode::JobPreparationFailed
            | ErrorCode::JobStalled
            | ErrorCode::LossIsNaN
            | ErrorCode::JobRequeued
            | ErrorCode::MountError
            | ErrorCode::FileServerMountError
            | ErrorCode::UnmountError
            | ErrorCode::FailedStartingContainer
            | ErrorCode::JobUserError
            | ErrorCode::OutputDirectoryError
            | ErrorCode::LaunchError
            | ErrorCode::NodeQuarantined
            | ErrorCode::UploadFailed
            | ErrorCode::ObjectStoreError
            | ErrorCode::TasksKilled
            | ErrorCode::ExitedAfterWarning
            | ErrorCode::DiskFull
            | ErrorCode::OutputIncomplete
            | ErrorCode::FileConflict
            | ErrorCode::NodeSetupFailed
            | ErrorCode::NodeSetupTaskFailed
            | ErrorCode::NodeUnusable
            | ErrorCode::FileServerUnavailable
            | ErrorCode::FileServerDirectoryNotAllowed
            | ErrorCode::FileServerDirectoryError
            | ErrorCode::FileServerCapacityTooSmall => State::Failed,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        NAMES[self as usize].1
    }

    pub(crate) fn short(self) -> &'static str {
        NAMES[self as usize].2
    }

    pub(crate) fn has_ended(self) -> bool {
        !matches!(self, State::Pending | State::Running | State::Completing)
    }

    /// Reads long and short names in any case, and `all`.
    pub(crate) fn list(words: &[String]) -> Result<Vec<State>, String> {
        let mut states = Vec::new();
        for word in words {
            let upper = word.trim().to_ascii_uppercase();
            let known = states.len();
            let named = NAMES
                .iter()
                .filter(|(_, name, short)| [*name, *short, "ALL"].contains(&upper.as_str()));
            states.extend(named.map(|(state, ..)| *state));
            if states.len() == known && UNUSED.split(' ').all(|name| name != upper) {
                let names = NAMES.map(|(_, name, _)| name).join(", ");
                return Err(format!(
                    "Invalid job state specified: {word}; use all, {names} or their short names"
                ));
            }
        }
        Ok(states)
    }
}

/// Why the job is waiting, or why it failed.
pub(crate) fn reason(job: &JobSummary) -> &'static str {
    match State::of(job) {
        State::Pending => wait_reason(job),
        State::Failed if job.error_code != ErrorCode::JobFailed => "JobLaunchFailure",
        State::Failed if exit_code(job).1 != 0 => "RaisedSignal",
        State::Failed => "NonZeroExitCode",
        State::Timeout => "TimeLimit",
        State::OutOfMemory => "OutOfMemory",
        State::NodeFail => "NodeDown",
        State::Cancelled if job.error_code == ErrorCode::DependencyFailed => {
            "DependencyNeverSatisfied"
        }
        _ => "None",
    }
}

/// The reason as `squeue` shows it: that of a pause also says by whom and why.
pub(crate) fn long_reason(job: &JobSummary) -> String {
    match job.pause.as_str() {
        "" => reason(job).to_owned(),
        // Scripts split rows at `|`.
        pause => format!("{} {}", reason(job), pause.replace('|', "/")),
    }
}

fn wait_reason(job: &JobSummary) -> &'static str {
    match (job.wait_reason(), job.limit_name.as_str()) {
        (WaitReason::Unspecified, _) => "None",
        (WaitReason::Resources, _) => "Resources",
        (WaitReason::Priority, _) => "Priority",
        (WaitReason::Dependency, _) => "Dependency",
        (WaitReason::Held, _) if !job.held_by_operator => "JobHeldUser",
        (WaitReason::Held | WaitReason::Recovery, _) => "JobHeldAdmin",
        (WaitReason::ArrayLimit, _) => "JobArrayTaskLimit",
        (WaitReason::Quota, "gpus") => "AssocGrpGRES",
        (WaitReason::Quota, "runningJobs") => "AssocGrpJobsLimit",
        (WaitReason::Quota, _) => "AssocGrpGRESMinutes",
        (WaitReason::UserLimit, "gpus") => "QOSMaxGRESPerUser",
        (WaitReason::UserLimit, "runningJobs") => "QOSMaxJobsPerUserLimit",
        (WaitReason::UserLimit, _) => "QOSUsageThreshold",
        (WaitReason::LargerThanCluster, _) => "PartitionNodeLimit",
        (WaitReason::LargerThanNode, _) => "PartitionConfig",
        (WaitReason::NodesUnavailable, _) => "ReqNodeNotAvail",
        (WaitReason::PreviousAttempt, _) => "Cleaning",
        (WaitReason::Storage | WaitReason::BeginTime, _) => "BeginTime",
        (WaitReason::ClusterDeleting, _) => "PartitionDown",
        (WaitReason::SitePaused, _) => "SitePaused",
    }
}

/// The job's exit status and the number of the signal that killed it. At most one of them is not 0.
pub(crate) fn exit_code(job: &JobSummary) -> (i32, i32) {
    exit_code_of(State::of(job), job.attempt.as_deref())
}

/// As [`exit_code`], for an attempt in this state.
pub(crate) fn exit_code_of(state: State, attempt: Option<&AttemptSummary>) -> (i32, i32) {
    let (status, signal) =
        attempt.map_or((0, 0), |attempt| (attempt.exit_code(), attempt.exit_signal));
    match state {
        // A script that Trainyard has stopped has a signal, but no status.
        State::Failed if signal != 0 && status != 0 => (0, signal),
        // A failure to launch has no status.
        State::Failed => (status.max(1), 0),
        // Slurm's own mark for this state.
        State::OutOfMemory => (0, 125),
        _ => (0, 0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_have_slurm_states_and_exit_codes() {
        for (code, status, signal, out_of_memory, wanted) in [
            (
                "JobFailed",
                Some(7),
                0,
                false,
                ("F", (7, 0), "NonZeroExitCode"),
            ),
            (
                "JobFailed",
                Some(137),
                0,
                false,
                ("F", (137, 0), "NonZeroExitCode"),
            ),
            (
                "JobFailed",
                Some(137),
                9,
                false,
                ("F", (0, 9), "RaisedSignal"),
            ),
            (
                "JobFailed",
                Some(137),
                9,
                true,
                ("OOM", (0, 125), "OutOfMemory"),
            ),
            (
                "LaunchError",
                None,
                0,
                false,
                ("F", (1, 0), "JobLaunchFailure"),
            ),
            ("JobTerminated", Some(143), 15, true, ("CA", (0, 0), "None")),
            (
                "DependencyFailed",
                None,
                0,
                false,
                ("CA", (0, 0), "DependencyNeverSatisfied"),
            ),
            (
                "JobWallClockTimeExceeded",
                Some(143),
                15,
                false,
                ("TO", (0, 0), "TimeLimit"),
            ),
            ("UserSuspended", None, 0, false, ("CA", (0, 0), "None")),
            (
                "OfANewerRelease",
                None,
                0,
                false,
                ("F", (1, 0), "JobLaunchFailure"),
            ),
            ("NodeLost", None, 0, false, ("NF", (0, 0), "NodeDown")),
            ("JobPreempted", None, 0, false, ("PR", (0, 0), "None")),
        ] {
            let attempt = AttemptSummary {
                exit_code: status,
                exit_signal: signal,
                out_of_memory,
                ..AttemptSummary::default()
            };
            let mut job = JobSummary {
                error_code: code.to_owned(),
                attempt: Some(attempt.into()),
                ..JobSummary::default()
            };
            job.set_state(ExecutionState::Failed);
            assert_eq!(
                (State::of(&job).short(), exit_code(&job), reason(&job)),
                wanted,
                "{code}"
            );
            job.set_state(ExecutionState::Queued);
            assert_eq!((State::of(&job), exit_code(&job)), (State::Pending, (0, 0)));
        }
    }

    #[test]
    fn filters_take_all_of_slurms_names() {
        let list =
            |text: &str| State::list(&text.split(',').map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(
            list("pd,Running,CF,suspended"),
            Ok(vec![State::Pending, State::Running])
        );
        assert_eq!(
            list("all")
                .unwrap()
                .iter()
                .map(|state| state.name())
                .collect::<Vec<_>>(),
            NAMES.map(|(_, name, _)| name)
        );
        assert!(
            list("busy")
                .unwrap_err()
                .starts_with("Invalid job state specified: busy")
        );
    }
}
