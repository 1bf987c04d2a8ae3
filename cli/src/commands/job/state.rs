//! A job's state as a word, as "finished or not", and as an exit status. Pure.
//!
//! The exit status of `job wait` and `job create --follow` is 0 if the job succeeded. Otherwise it
//! is the job's exit code, reduced to what a process can return (1 to 255), or 1 if the job has
//! none, for example because it was cancelled.

use trainyard_proto::v1::{ExecutionState, Job};
use trainyard_shared::job::displayed_state::DisplayedState;

use crate::error::FAILURE;

/// An execution state in one word.
pub(crate) fn state(state: ExecutionState) -> String {
    DisplayedState::from(state).label().to_owned()
}

/// A job's state in one word, without a hold or a warning.
pub(crate) fn shown_state(job: &Job) -> String {
    DisplayedState::of(job).general().label().to_owned()
}

/// The exit status for the result of a job.
pub(crate) fn exit_status(job: &Job) -> u8 {
    if DisplayedState::of(job) == DisplayedState::Succeeded {
        return 0;
    }
    let code = job.execution_info.as_ref().and_then(|info| info.exit_code);
    // An exit status has only eight bits, and truncation must not turn a failure into success.
    code.and_then(|code| u8::try_from(code & 0xff).ok())
        .filter(|code| *code != 0)
        .unwrap_or(FAILURE)
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::ExecutionInfo;

    use super::*;

    fn ended(state: ExecutionState, exit_code: Option<i32>) -> Job {
        Job {
            execution_state: state.into(),
            execution_info: Some(ExecutionInfo {
                exit_code,
                ..ExecutionInfo::default()
            }),
            ..Job::default()
        }
    }

    #[test]
    fn exit_statuses_of_jobs() {
        let cases = [
            (ExecutionState::Succeeded, Some(0), 0),
            (ExecutionState::Failed, Some(3), 3),
            (ExecutionState::Failed, Some(137), 137),
            (ExecutionState::Failed, Some(-1), 255),
            (ExecutionState::Failed, Some(256), 1),
            (ExecutionState::Failed, Some(0), 1),
            (ExecutionState::Failed, None, 1),
        ];
        for (state, code, status) in cases {
            assert_eq!(
                exit_status(&ended(state, code)),
                status,
                "{state:?} {code:?}"
            );
        }
    }
}
