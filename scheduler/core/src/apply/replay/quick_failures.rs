//! The recent quick failures on each node, of any jobs: the evidence against a node that cannot be
//! compared with others because they are busy, and against a single GPU.
//!
//! A failure stays until a later job has run well on the same GPUs. `super::series` draws
//! the conclusions.

use trainyard_proto::v1::{Attempt, AttemptNode, BatchAiError, Job};
use trainyard_shared::job::gpu_sharing::card_of;
use trainyard_store::v1::{Comparison, NodeFailures, QuickFailure};

use super::similar_failures::{key_of, start_of};
use crate::model::replay::tables::FailureTable;

/// Seconds after the last failure for which a node's failures are remembered.
const REMEMBERED_S: u64 = 3_600;
/// Most failures of a node.
const MAX_FAILURES: usize = 32;
/// A job that started up to so many seconds before a failed one has met the node in the same
/// condition.
pub(crate) const TOGETHER_S: i64 = 10;
/// A run counts as good once it has lasted this many seconds more than twice the longest failure.
const MARGIN_S: i64 = 5;
/// A review that is further ahead than so many seconds was scheduled by a clock that was wrong.
const LATEST_REVIEW_S: i64 = 1_000;
/// Name of the error detail with the GPUs of the failed task, or with those that are blamed.
pub(crate) const GPUS: &str = "gpus";

/// Adds a failure to the record of its node.
pub(crate) fn add(table: &mut FailureTable, node: &str, failure: QuickFailure, now: i64) {
    let record = table.entry(node.to_owned()).or_default();
    node.clone_into(&mut record.node);
    forget_if_old(record, now);
    if record.failures.len() >= MAX_FAILURES {
        record.failures.remove(0);
    }
    record.failures.push(failure);
    record.last_failure = now;
}

pub(crate) fn forget_if_old(record: &mut NodeFailures, now: i64) {
    if now.abs_diff(record.last_failure) >= REMEMBERED_S {
        record.failures.clear();
        record.refuted_users.clear();
    }
}

/// Seconds after which a running job has clearly passed the point at which the others failed.
pub(crate) fn good_run_s(record: &NodeFailures) -> i64 {
    let longest = record.failures.iter().map(|failure| failure.run_time_s);
    MARGIN_S.saturating_add(longest.max().unwrap_or(0).saturating_mul(2))
}

/// Records that an attempt has run well on a part of the node. This refutes the earlier failures on
/// its GPUs, and shows that the node is not the cause of those on other GPUs.
pub(crate) fn add_good_run(
    record: &mut NodeFailures,
    job: &Job,
    attempt: &Attempt,
    part: &AttemptNode,
) {
    let (gpus, start) = (cards(&part.gpus), start_of(attempt));
    record.refuted_users.retain(|user| *user != job.user);
    record.failures.retain_mut(|failure| {
        let had_gpus = !failure.gpus.is_empty();
        if start.saturating_add(TOGETHER_S) < failure.start || had_gpus && gpus.is_empty() {
            return true;
        }
        failure.set_worked_beside(compare(failure, job).max(failure.worked_beside()));
        failure.gpus.retain(|gpu| !gpus.contains(gpu));
        !failure.gpus.is_empty()
    });
}

/// How closely a job is related to one that failed.
pub(crate) fn compare(failure: &QuickFailure, job: &Job) -> Comparison {
    if failure.similar_jobs == key_of(job) {
        Comparison::Similar
    } else if failure.user == job.user {
        Comparison::SameUser
    } else {
        Comparison::OtherUser
    }
}

/// Whether the time has come to review the record.
pub(crate) fn is_review_due(record: &NodeFailures, now: i64) -> bool {
    (record.review_time).is_some_and(|at| !(1..=LATEST_REVIEW_S).contains(&at.saturating_sub(now)))
}

/// The physical GPUs of these GPUs, MIG instances or replicas, in order.
pub(crate) fn cards(gpus: &[u32]) -> Vec<u32> {
    let mut cards: Vec<u32> = gpus.iter().copied().map(card_of).collect();
    cards.sort_unstable();
    cards.dedup();
    cards
}

/// The physical GPUs that an error names.
pub(crate) fn gpus_in(error: &BatchAiError) -> Vec<u32> {
    let named = error.details.iter().filter(|detail| detail.name == GPUS);
    let indexes = named.flat_map(|detail| detail.value.split(','));
    let indexes: Vec<u32> = indexes.filter_map(|index| index.parse().ok()).collect();
    cards(&indexes)
}
