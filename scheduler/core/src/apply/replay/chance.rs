//! Decides whether the jobs' own rate of failure can explain a series of failures on one node or
//! GPU.
//!
//! In a long sweep of which half the jobs fail, every healthy GPU sooner or later has eight
//! failures in a row. The rate counts only the failures after which a similar job succeeded on the
//! same node and GPUs.

use std::collections::BTreeSet;

use trainyard_proto::v1::{Attempt, AttemptNode, AttemptOutcome};

use super::cause::{Failure, blamed_node, failure};
use super::quick_failures::cards;
use super::similar_failures::key_of;
use crate::model::job::workspace_of;
use crate::model::time;
use crate::state::State;

/// A series is evidence if chance produces it less often than once in so many tries.
const ODDS: u64 = 10_000;
/// How many of the workspace's latest finished jobs are examined. Each has to be decoded.
const EXAMINED: usize = 256;
/// Successes that are assumed in addition, so that a few runs cannot give a high rate.
const ASSUMED_SUCCESSES: u64 = 2;

/// How often similar jobs fail on hardware that works.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FailureRate {
    failed: u64,
    succeeded: u64,
}

impl FailureRate {
    /// Of the similar jobs with this key. `name` is that of their experiment, or of one of them.
    pub(crate) fn of(state: &State, key: u64, name: &str) -> Self {
        let finished = state.indexes.finished.get(workspace_of(name)).into_iter();
        let latest = finished.flat_map(|jobs| jobs.values().rev()).take(EXAMINED);
        let jobs = latest.filter_map(|name| state.jobs.lean(name));
        let similar: Vec<_> = jobs.filter(|job| key_of(job) == key).collect();
        Self::count(similar.iter().flat_map(|job| &job.attempts).collect())
    }

    fn count(mut attempts: Vec<&Attempt>) -> Self {
        attempts.sort_by_key(|attempt| attempt.start_time.as_ref().map(time::key));
        let has_succeeded = |attempt: &Attempt| attempt.outcome() == AttemptOutcome::Succeeded;
        // The program may have been fixed before its first success.
        let first = attempts.iter().position(|attempt| has_succeeded(attempt));
        let (mut rate, mut working) = (Self::default(), BTreeSet::new());
        for attempt in attempts.drain(first.unwrap_or(attempts.len())..).rev() {
            let mut used = attempt.nodes.iter().flat_map(hardware);
            if has_succeeded(attempt) {
                rate.succeeded += 1;
                working.extend(used);
            } else if matches!(failure(attempt), Some((Failure::QuickExit, ..)))
                && blamed_node(attempt).is_none()
                && used.all(|part| working.contains(&part))
            {
                rate.failed += 1;
            }
        }
        rate
    }

    /// Whether so many failures in a row may be chance.
    pub(crate) fn explains(self, length: usize) -> bool {
        // Fixed-point numbers, because all schedulers must reach the same result.
        const ONE: u64 = 1 << 20;
        let runs = self.failed + self.succeeded + ASSUMED_SUCCESSES;
        (0..length.min(EXAMINED)).fold(ODDS * ONE, |odds, _| odds * self.failed / runs) >= ONE
    }
}

/// The node, and each of its GPUs that the attempt had.
fn hardware(part: &AttemptNode) -> impl Iterator<Item = (&str, Option<u32>)> {
    let gpus = cards(&part.gpus).into_iter().map(Some);
    gpus.chain([None]).map(|gpu| (part.node.as_str(), gpu))
}
