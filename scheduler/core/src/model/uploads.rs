//! The uploads to object stores that nodes finish while an attempt stops.

use trainyard_proto::v1::{Attempt, AttemptNode, AttemptOutcome, BatchAiError};
use trainyard_shared::job::error_code::ErrorCode;

const CONFLICTS_MAX: usize = 8;

pub(crate) fn error_of(node: &AttemptNode) -> Option<&BatchAiError> {
    let mut errors = node.status.as_ref()?.errors.iter();
    errors.find(|error| error.code == ErrorCode::UploadFailed)
}

/// The first nodes' notes about files of which two versions were stored.
pub(crate) fn conflicts(attempt: &Attempt) -> impl Iterator<Item = &BatchAiError> {
    let statuses = attempt.nodes.iter().flat_map(|node| &node.status);
    let errors = statuses.flat_map(|status| &status.errors);
    let conflicts = errors.filter(|error| error.code == ErrorCode::FileConflict);
    conflicts
        .filter(|error| !attempt.errors.contains(error))
        .take(CONFLICTS_MAX)
}

/// How long a node waits for uploads that make no progress. Finished work waits out any outage, and
/// a checkpoint a short one.
pub(crate) fn wait_seconds(attempt: &Attempt, node: &AttemptNode, ran_too_long: bool) -> u32 {
    match attempt.outcome() {
        _ if !node.status.as_ref().is_some_and(|it| it.has_write_cache) => 0,
        AttemptOutcome::Unspecified => 0,
        AttemptOutcome::Succeeded => u32::MAX,
        AttemptOutcome::Terminated if !ran_too_long => 15,
        _ => 600,
    }
}
