//! The fourth rule: a node is quarantined only for *faults*, which are its own reports, and jobs
//! that failed there and then succeeded elsewhere.
//!
//! ```text
//! in service ──three faults──► quarantined ──time──► on probation ──a success, or time──► in service
//!                                   ▲────────── a fault ──┘
//! ```

use std::collections::BTreeSet;

use prost_types::Timestamp;
use trainyard_proto::v1::{Node, NodeConditionSeverity, NodeQuarantine};
use trainyard_shared::names::last_segment;
use trainyard_shared::text::duration;
use trainyard_store::v1::{FailedAttempt, NodeRecord};

use super::failure::nodes;
use super::record::{self, IN_A_ROW};
use crate::model::time;
use crate::state::State;

/// Seconds of the first and the longest quarantine. Each in a row lasts twice as long.
const LENGTH_S: (u64, u64) = (15, 300);
const PROBATION_MS: u64 = 900_000;

/// The failures since a job last ran well anywhere on the node.
fn unsettled(record: &NodeRecord) -> impl Iterator<Item = &FailedAttempt> {
    record::open(record).filter(|failure| failure.epoch > record.settled_epoch)
}

/// The node's faults in a row. A job's success counts once, however often the job had failed.
pub(super) fn faults(record: &NodeRecord) -> Vec<&FailedAttempt> {
    let mut jobs = BTreeSet::new();
    unsettled(record)
        .filter(|failure| {
            failure.is_reported || failure.success_epoch > 0 && jobs.insert(&failure.job)
        })
        .collect()
}

/// Whether the faults are enough, and show that the node still fails while other nodes work. A
/// missing file may have appeared on all nodes just after the failures.
pub(super) fn is_proven(state: &State, record: &NodeRecord, is_on_probation: bool) -> bool {
    let faults = faults(record);
    let first_success = faults.iter().map(|fault| fault.success_epoch).min();
    let last = unsettled(record).map(|failure| failure.epoch).max();
    let may_work = state
        .running_on(&record.node)
        .any(|(_, attempt, _)| attempt.launch_time.is_some() && Some(attempt.epoch) > last);
    !faults.is_empty()
        && !may_work
        && (is_on_probation || faults.len() >= IN_A_ROW && last > first_success)
}

/// Whether a job of the user has failed by chance: it then succeeded, and either its first node has
/// worked since, or it succeeded on the `suspect`, which now fails too.
pub(super) fn shows_chance(state: &State, record: &NodeRecord, user: &str, suspect: &str) -> bool {
    let has_moved_there = |name: &str| {
        state.jobs.lean(name).is_some_and(|job| {
            job.attempts
                .last()
                .into_iter()
                .flat_map(nodes)
                .any(|node| node == suspect)
        })
    };
    let mut retried = record
        .failures
        .iter()
        .filter(|it| it.user == user && it.has_run && it.success_epoch > 0);
    retried.any(|failure| failure.is_cleared || has_moved_there(&failure.job))
}

/// The quarantine after these faults. One that is in force is not extended.
pub(super) fn next(
    before: Option<NodeQuarantine>,
    faults: &[&FailedAttempt],
    now: &Timestamp,
) -> NodeQuarantine {
    let mut next = before.unwrap_or_else(|| NodeQuarantine {
        user: faults
            .first()
            .map(|fault| fault.user.clone())
            .unwrap_or_default(),
        on_probation: true,
        ..NodeQuarantine::default()
    });
    if std::mem::take(&mut next.on_probation) {
        next.round = next.round.saturating_add(1);
        next.start_time = Some(*now);
        next.end_time = Some(time::after_ms(now, length_s(next.round) * 1_000));
    }
    if faults.iter().any(|fault| fault.user != next.user) {
        (next.user, next.partial) = (String::new(), false);
    }
    next.reported_by_node = faults.iter().all(|fault| fault.is_reported);
    next
}

/// Starts the probation after a quarantine, or ends the probation. `is_fixed`: an outage of the
/// node has ended.
pub(super) fn advance(
    current: NodeQuarantine,
    is_fixed: bool,
    now: &Timestamp,
) -> Option<NodeQuarantine> {
    let end = current.end_time.unwrap_or_default();
    // An end that is further ahead was set by a wrong clock.
    let is_over = time::passed(&end, now) || !time::are_near(&end, now, 2 * PROBATION_MS);
    if current.on_probation && is_over {
        None
    } else if !current.on_probation && (is_over || is_fixed) {
        Some(NodeQuarantine {
            on_probation: true,
            start_time: Some(*now),
            end_time: Some(time::after_ms(now, PROBATION_MS)),
            ..current
        })
    } else {
        Some(current)
    }
}

fn length_s(round: u32) -> u64 {
    (LENGTH_S.0 << round.saturating_sub(1).min(16)).min(LENGTH_S.1)
}

/// How a quarantine shows among the node's conditions.
pub(super) fn describe(
    node: &Node,
    quarantine: &NodeQuarantine,
) -> (NodeConditionSeverity, String) {
    use NodeConditionSeverity::{Error, Warning};
    let length = duration::length(length_s(quarantine.round));
    let (severity, state) = match (quarantine.on_probation, quarantine.partial) {
        (true, _) => (
            Warning,
            "on probation until a job succeeds on it".to_owned(),
        ),
        (false, true) => (
            Warning,
            format!(
                "quarantined for the jobs of {} for {length}",
                quarantine.user
            ),
        ),
        (false, false) => (Error, format!("quarantined for {length}")),
    };
    let why = if quarantine.reported_by_node {
        "it could not run several jobs in a row"
    } else {
        "jobs failed on it and then succeeded on other nodes"
    };
    let message = format!(
        "{state}: {why}. Last failure: {}. Fix the cause; the node returns automatically, or now with `trainyard node retry -n {}`",
        quarantine.reason,
        last_segment(&node.name)
    );
    (severity, message)
}
