//! Bounds what the steps of jobs add to the state and to the log.

use trainyard_proto::v1::{AttemptNodeStatus, Observed};
use trainyard_shared::limits::{MAX_LISTED_STEPS, MAX_NODES};

use crate::state::State;

/// Reports between two heartbeats in which only steps have changed. Later ones wait for the next
/// heartbeat or another change.
pub(super) const REPORTS_PER_HEARTBEAT: u8 = 4;
/// Longest name of a step.
const MAX_NAME_BYTES: usize = 64;

/// Keeps the latest steps, with short names.
pub(super) fn bound(status: &mut AttemptNodeStatus) {
    let surplus = status.steps.len().saturating_sub(MAX_LISTED_STEPS);
    status.steps.drain(..surplus);
    for step in &mut status.steps {
        let end = step.name.floor_char_boundary(MAX_NAME_BYTES);
        step.name.truncate(end);
        step.nodes.truncate(MAX_NODES as usize);
    }
}

/// Whether a view that differs from the state does so only in steps.
pub(super) fn are_the_only_change(
    state: &State,
    node: &str,
    epoch: u64,
    observed: &Observed,
) -> bool {
    let mut statuses = observed.attempts.iter().flat_map(|it| &it.status);
    if statuses.all(|it| it.steps.is_empty()) {
        return false;
    }
    let mut rest = observed.clone();
    for attempt in &mut rest.attempts {
        let known = state.observed_attempt(node, attempt);
        let known = known.and_then(|(_, mine)| mine.status.as_ref());
        if let Some((status, known)) = attempt.status.as_mut().zip(known) {
            status.steps.clone_from(&known.steps);
        }
    }
    !state.report_differs(node, epoch, &rest)
}
