//! Classifies a failed attempt by how far it got.

use trainyard_proto::v1::{Attempt, AttemptOutcome, BatchAiError, FailureCause};
use trainyard_shared::job::error_code::{ErrorCode, is_mount_error};
use trainyard_shared::text::shorten::cut;

use crate::model::cause::{details, node_in};

/// Most bytes of a reason.
const REASON_MAX: usize = 600;

/// What is known of a failure from the attempt alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The node reports that it is at fault.
    Node,
    /// The kernel reported a fault of a GPU.
    Gpu,
    /// Storage did not respond.
    StorageTimeout,
    /// The program had started, and then its node, a volume or Trainyard failed it.
    Interrupted,
    /// The program could not be started. Every code that this release does not know belongs here.
    Start,
    /// The user's program exited with an error, stalled, or computed NaN.
    Program,
    /// The job would fail on any node.
    Job,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Failure<'a> {
    pub(super) attempt: &'a Attempt,
    pub(super) kind: Kind,
    pub(super) error: &'a BatchAiError,
    /// The node that the error names, or the attempt's only node.
    pub(super) node: Option<&'a str>,
}

impl<'a> Failure<'a> {
    pub(super) fn of(attempt: &'a Attempt) -> Option<Self> {
        let first = attempt
            .errors
            .first()
            .filter(|_| attempt.outcome() == AttemptOutcome::Failed)?;
        let code = ErrorCode::parse(&first.code);
        let has_exited = matches!(
            code,
            Some(ErrorCode::JobFailed | ErrorCode::JobPreparationFailed)
        );
        // The first error may come from a node that only missed its peer.
        let statuses = attempt.nodes.iter().flat_map(|part| &part.status);
        let mut errors = attempt
            .errors
            .iter()
            .chain(statuses.flat_map(|status| &status.errors));
        let gpu = errors.find(|error| has_exited && has_cause(error, "GpuFault"));
        let error = gpu.unwrap_or(first);
        let kind = match code {
            _ if gpu.is_some() => Kind::Gpu,
            _ if has_cause(error, "StorageTimeout") => Kind::StorageTimeout,
            _ if has_cause(error, "JobDefinition") => Kind::Job,
            _ if has_exited => Kind::Program,
            Some(ErrorCode::JobStalled | ErrorCode::LossIsNaN) => Kind::Program,
            Some(
                ErrorCode::UploadFailed | ErrorCode::ObjectStoreError | ErrorCode::FileConflict,
            ) => Kind::Job,
            Some(ErrorCode::TaskLost) => Kind::Interrupted,
            _ if attempt.launch_time.is_some() || attempt.exit_code.is_some() => Kind::Interrupted,
            Some(ErrorCode::NodeError) => Kind::Node,
            _ => Kind::Start,
        };
        let node =
            nodes(attempt).find(|node| attempt.nodes.len() == 1 || Some(*node) == node_in(error));
        Some(Self {
            attempt,
            kind,
            error,
            node,
        })
    }

    /// Whether any of the attempt's nodes may be the cause. If a rank hangs, the first task to exit
    /// is a healthy peer that has timed out. A NaN spreads to all ranks.
    pub(super) fn is_ambiguous(&self) -> bool {
        self.node.is_none()
            || self.kind == Kind::Program
                && [ErrorCode::JobFailed, ErrorCode::LossIsNaN]
                    .iter()
                    .any(|code| self.error.code == *code)
    }

    /// Whether the job's own container explains the failure: the image does not suit the node's
    /// driver, or the container died although its runtime works. That says nothing about the node.
    pub(super) fn is_of_container(&self) -> bool {
        self.kind != Kind::Gpu && has_cause(self.error, "Container")
    }

    /// Whether the user's program had started.
    pub(super) fn has_run(&self) -> bool {
        matches!(self.kind, Kind::Program | Kind::Interrupted)
    }

    pub(super) fn cause(&self) -> FailureCause {
        match ErrorCode::parse(&self.error.code) {
            _ if self.kind == Kind::Gpu => FailureCause::Gpu,
            Some(ErrorCode::NodeError) => FailureCause::Node,
            Some(ErrorCode::LaunchError) if self.is_of_subtask() => FailureCause::Node,
            Some(
                ErrorCode::OutputDirectoryError
                | ErrorCode::UploadFailed
                | ErrorCode::ObjectStoreError,
            ) => FailureCause::Storage,
            Some(ErrorCode::TaskLost) => FailureCause::Platform,
            Some(ErrorCode::JobStalled) => FailureCause::Stall,
            Some(ErrorCode::LossIsNaN) => FailureCause::Nan,
            _ if is_mount_error(&self.error.code) || self.kind == Kind::StorageTimeout => {
                FailureCause::Storage
            }
            _ => FailureCause::User,
        }
    }

    /// The failure as a node's condition shows it. Every user can read that, so it has nothing that
    /// a program printed.
    pub(super) fn reason(&self, job: &str) -> String {
        let is_start = self.error.code == ErrorCode::LaunchError && self.is_of_subtask();
        match (self.kind, self.attempt.exit_code) {
            (Kind::Gpu, _) => "the kernel reported a fault of a GPU".to_owned(),
            (Kind::Program, Some(code)) => format!("{job} exited with status {code}"),
            (Kind::Program | Kind::Interrupted, _) if !is_start => {
                format!("{job} failed with {}", self.error.code)
            }
            _ => cut(self.error.message.trim_end_matches('.'), REASON_MAX).into_owned(),
        }
    }

    fn is_of_subtask(&self) -> bool {
        details(self.error, "subtask").next().is_some()
    }
}

/// Resource names of the attempt's nodes.
pub(super) fn nodes(attempt: &Attempt) -> impl Iterator<Item = &str> {
    let names = attempt.nodes.iter().map(|part| part.node.as_str());
    names.filter(|name| !name.is_empty())
}

/// The error of a node that could not do its part of a gang, if the attempt is attributed to a
/// program that only missed that node.
pub(super) fn hidden_cause(attempt: &Attempt) -> Option<BatchAiError> {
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
pub(super) fn run_time_s(attempt: &Attempt) -> i64 {
    let start = attempt.launch_time.or(attempt.start_time);
    let end = attempt.end_time.unwrap_or_default().seconds;
    end.saturating_sub(start.unwrap_or_default().seconds).max(0)
}

fn has_cause(error: &BatchAiError, cause: &str) -> bool {
    details(error, "cause").any(|value| value == cause)
}
