//! Finds the silent nodes that keep an attempt from starting. Such a node has no task that its
//! lease would have to stop, so the job can be placed again at once.

use trainyard_store::v1::{LostNode, MarkNodesLost, command::Kind};

use crate::model::stops::is_unstarted_on;
use crate::rules::lease::{LeaseTable, as_lost, live_nodes};
use crate::state::State;

/// The command that is due, if any. `now_ms` is a time of the leader's monotonic clock.
pub fn next_command(state: &State, leases: &LeaseTable, now_ms: u64) -> Option<Kind> {
    // The lost schedulers may have started an attempt that a backup shows as unstarted.
    if state.recovery().is_some() {
        return None;
    }
    let silent = live_nodes(state).filter(|node| leases.has_missed_heartbeats(&node.name, now_ms));
    let awaited = silent.filter(|node| {
        let held = state.indexes.holdings.get(&node.name).into_iter().flatten();
        held.filter_map(|(job, _)| state.jobs.open(job))
            .any(|job| is_unstarted_on(job, &node.name))
    });
    let nodes: Vec<LostNode> = awaited.map(as_lost).collect();
    (!nodes.is_empty()).then_some(Kind::AbandonStarts(MarkNodesLost { nodes }))
}
