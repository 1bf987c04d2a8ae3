//! Why a shim did not start its task, and whether the node is at fault.

use std::io;

use super::exit::{ExitFile, ExitReason, ExitRecord};
use super::job_groups;
use super::protocol::TaskSpec;
use super::task;
use crate::os::clock;

/// Why a task did not start.
#[derive(Debug, thiserror::Error)]
pub(super) enum RunError {
    #[error("cannot set up the shim: {0}")]
    Setup(nix::Error),
    #[error("cannot write the pid file in {0}: {1}")]
    Claim(String, io::Error),
    #[error("{0} belongs to another shim, or was abandoned by the agent")]
    Taken(String),
    #[error("cannot read the node's lease: {0}")]
    Lease(io::Error),
    #[error("the node's lease has expired: the node lost contact with the schedulers")]
    LeasePassed,
    #[error("the process that requested the task has exited: {0}")]
    Alone(io::Error),
    #[error("cannot start /bin/sh as the guard of the task: {0}")]
    Guard(io::Error),
    #[error(transparent)]
    Start(task::StartError),
    #[error("cannot write the exit record: {0}")]
    Record(io::Error),
}

impl RunError {
    /// Whether the node is at fault, whatever the job is.
    pub(super) fn is_of_node(&self) -> bool {
        match self {
            Self::Setup(_)
            | Self::Claim(..)
            | Self::Lease(_)
            | Self::Guard(_)
            | Self::Record(_) => true,
            Self::Taken(_) | Self::LeasePassed | Self::Alone(_) => false,
            Self::Start(error) => error.is_of_node(),
        }
    }
}

/// Records that the task did not start, and returns the error to report.
pub(super) fn not_started(spec: &TaskSpec, exit: &ExitFile, error: RunError) -> RunError {
    let reason = if matches!(error, RunError::LeasePassed) {
        ExitReason::Lease
    } else {
        ExitReason::NotStarted
    };
    let record = ExitRecord {
        message: error.to_string(),
        end_ns: Some(clock::boottime_ns()),
        ..ExitRecord::new(reason, -1, clock::unix_ms())
    };
    if let Some(group) = &spec.group {
        job_groups::remove(group);
    }
    match exit.write(&record) {
        Ok(()) => error,
        Err(error) => RunError::Record(error),
    }
}
