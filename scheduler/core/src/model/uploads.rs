//! The uploads to object stores that nodes finish while an attempt stops, and what they then find.

use trainyard_proto::v1::{Attempt, AttemptNode, AttemptOutcome, BatchAiError, Job};
use trainyard_shared::job::error_code::ErrorCode;

use crate::model::attempt::{is_cleaned, stop};

const CONFLICTS_MAX: usize = 8;

pub(crate) fn error_of(node: &AttemptNode) -> Option<&BatchAiError> {
    let mut errors = node.status.as_ref()?.errors.iter();
    errors.find(|error| error.code == ErrorCode::UploadFailed)
}

/// The first nodes' notes about files of which two versions were stored.
pub(crate) fn conflicts(attempt: &Attempt) -> impl Iterator<Item = &BatchAiError> {
    reported(attempt, ErrorCode::FileConflict)
        .filter(|error| !attempt.errors.contains(error))
        .take(CONFLICTS_MAX)
}

fn reported(attempt: &Attempt, code: ErrorCode) -> impl Iterator<Item = &BatchAiError> {
    let statuses = attempt.nodes.iter().flat_map(|node| &node.status);
    let errors = statuses.flat_map(|status| &status.errors);
    errors.filter(move |error| error.code == code)
}

/// Fails a job whose programs have succeeded, if one of them got an error instead of a file, or if
/// a file lacks some writer's changes. A conflict of an earlier attempt counts too, unless the job
/// has ended since.
pub(crate) fn revoke_doubtful_success(job: &mut Job) {
    let is_success =
        |last: &&Attempt| is_cleaned(last) && last.outcome() == AttemptOutcome::Succeeded;
    let Some(last) = job.attempts.last().filter(is_success) else {
        return;
    };
    // A user's `job retry` resets the count.
    let mut failures = 0;
    let attempts = job.attempts.iter().rev().take_while(|attempt| {
        let has_failed = matches!(
            attempt.outcome(),
            AttemptOutcome::Failed | AttemptOutcome::Terminated
        );
        failures += u32::from(has_failed);
        failures <= job.retry_count
    });
    let conflicts = attempts.flat_map(|attempt| reported(attempt, ErrorCode::FileConflict));
    let error = reported(last, ErrorCode::ObjectStoreError)
        .chain(conflicts)
        .next()
        .cloned();
    if let Some((last, error)) = job.attempts.last_mut().zip(error) {
        stop(last, AttemptOutcome::Failed, None, vec![error]);
    }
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
