//! Keeps a node's failures in a row. A failure counts until a later job has run well on its GPUs.

use trainyard_proto::v1::{Attempt, AttemptNode, Job};
use trainyard_store::v1::{FailedAttempt, NodeRecord};

use crate::state::State;

/// The number of failures in a row from which each rule acts. If a node became a last choice
/// sooner, an idle cluster would never collect the faults for its quarantine.
pub(crate) const IN_A_ROW: usize = 3;
/// Seconds for which a failure is remembered, and for which it is recent.
pub(super) const REMEMBERED_S: u64 = 86_400;
const RECENT_S: u64 = 3_600;
/// Most failures of a node.
const MAX_FAILURES: usize = 32;

/// The attempts that have ended badly in a row, for whatever reason.
pub(crate) fn uncleared(record: &NodeRecord) -> impl DoubleEndedIterator<Item = &FailedAttempt> {
    record.failures.iter().filter(|failure| !failure.is_cleared)
}

/// Those that the node may have caused, oldest first.
pub(crate) fn open(record: &NodeRecord) -> impl DoubleEndedIterator<Item = &FailedAttempt> {
    uncleared(record).filter(|failure| !failure.is_inconclusive)
}

/// The node's failures in a row if they make it a last choice, and otherwise 0.
pub(crate) fn suspicion(state: &State, node: &str) -> usize {
    let record = state.node_records.get(node);
    let count = record.map_or(0, |record| uncleared(record).count());
    if count < IN_A_ROW { 0 } else { count }
}

/// Seconds after which a job has run well, because it has clearly outlasted the failed one.
pub(super) fn well_after_s(failure: &FailedAttempt) -> i64 {
    failure.run_time_s.saturating_mul(2).saturating_add(30)
}

pub(crate) fn has_recent_failure(record: &NodeRecord, now: i64) -> bool {
    open(record)
        .next_back()
        .is_some_and(|last| now.abs_diff(last.time) < RECENT_S)
}

/// The GPUs of these failures, in order.
pub(crate) fn gpus<'a>(failures: impl Iterator<Item = &'a FailedAttempt>) -> Vec<u32> {
    let mut gpus: Vec<u32> = failures
        .flat_map(|failure| &failure.gpus)
        .copied()
        .collect();
    gpus.sort_unstable();
    gpus.dedup();
    gpus
}

/// Whether the part has one of the GPUs. A failure without GPUs concerns the whole node.
pub(crate) fn overlaps(failed: &[u32], part: &[u32]) -> bool {
    failed.is_empty() || failed.iter().any(|gpu| part.contains(gpu))
}

pub(super) fn add(record: &mut NodeRecord, failure: FailedAttempt) {
    if record.failures.len() >= MAX_FAILURES {
        let cleared = record.failures.iter().position(|other| other.is_cleared);
        record.failures.remove(cleared.unwrap_or(0));
    }
    record.failures.push(failure);
}

/// Clears the failures that an attempt refutes: it has run for `ran_s` seconds, which is `i64::MAX`
/// after a success.
pub(super) fn add_run(
    record: &mut NodeRecord,
    (job, attempt, part): (&Job, &Attempt, &AttemptNode),
    ran_s: i64,
) {
    let mut has_cleared_own = false;
    for failure in record
        .failures
        .iter_mut()
        .filter(|failure| !failure.is_cleared)
    {
        if attempt.epoch < failure.epoch || ran_s < well_after_s(failure) {
            continue;
        }
        if !failure.is_inconclusive {
            record.settled_epoch = record.settled_epoch.max(failure.epoch);
        }
        // Another user's job may not need what is broken.
        let is_own = failure.user == job.user;
        let is_slowed = record
            .backoffs
            .iter()
            .any(|backoff| backoff.user == failure.user);
        if (is_own || !is_slowed) && overlaps(&failure.gpus, &part.gpus) {
            failure.gpus.retain(|gpu| !part.gpus.contains(gpu));
            failure.is_cleared = failure.gpus.is_empty();
            has_cleared_own |= is_own;
        }
    }
    record
        .backoffs
        .retain(|backoff| !has_cleared_own || backoff.user != job.user);
}
