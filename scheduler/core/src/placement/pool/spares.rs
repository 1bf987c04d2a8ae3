//! Gives an auto-scaling cluster free nodes of the pool, so that its jobs need not start where
//! attempts have failed.
//!
//! One plan raises the target and assigns the spare. A cluster therefore never lacks a spare, and
//! no job is preempted, no node reclaimed and no host powered on for one.

use std::collections::BTreeSet;

use prost_types::Timestamp;
use trainyard_proto::v1::{Node, PowerState};
use trainyard_store::v1::{ApplyPlan, ClusterTarget, NodeAssignment};

use crate::model::capacity::{self, count, place};
use crate::placement::pool::growth::Shortfall;
use crate::placement::pool::suitable_nodes::SuitableNodes;
use crate::placement::pool::targets;
use crate::placement::pool::unwanted::Unwanted;
use crate::rules::admission::Admission;
use crate::rules::{node_reservations, scaling};
use crate::state::State;

/// Adds spares to the plan, from the nodes that no cluster takes or `lacking` could use.
pub(crate) fn add(
    plan: &mut ApplyPlan,
    state: &State,
    (lacking, unresponsive): (&[Shortfall<'_>], &BTreeSet<String>),
    admission: &Admission,
    now: &Timestamp,
) {
    if state.indexes.pool.is_empty() {
        return;
    }
    let clusters = (state.indexes.queues.keys()).filter_map(|name| state.clusters.get(name));
    for cluster in clusters {
        let held = count(state.node_counts(&cluster.name).0);
        let is_settled = held == scaling::goal(cluster)
            && !scaling::is_deleting(cluster)
            && plan.targets.iter().all(|it| it.cluster != cluster.name);
        let unwanted = Unwanted::of(state, cluster);
        if !is_settled || unwanted.is_empty() {
            continue;
        }
        let most = scaling::ceiling(cluster);
        let need = targets::needed(state, cluster, None, most, admission);
        let more = unwanted
            .with_spares(need.runnable, need.queued_parts)
            .min(most)
            .saturating_sub(held);
        let intake = SuitableNodes::of(state, cluster, now);
        let free = state.pool_nodes().filter(|node| {
            capacity::is_ready(node)
                && node.power_state() != PowerState::Stopping
                && !unresponsive.contains(&node.name)
                && intake.accepts(node)
                && !node_reservations::is_useless(state, cluster, node, now)
                && unwanted.is_better(state, &node.name)
                && plan.assignments.iter().all(|taken| taken.node != node.name)
                && lacking
                    .iter()
                    .all(|it| state.fit(it.cluster, node).is_err())
        });
        let spares: Vec<&Node> = free.take(place(more)).collect();
        if spares.is_empty() {
            continue;
        }
        plan.targets.push(ClusterTarget {
            cluster: cluster.name.clone(),
            target: held + count(spares.len()),
        });
        plan.assignments
            .extend(spares.iter().map(|node| NodeAssignment {
                node: node.name.clone(),
                cluster: cluster.name.clone(),
            }));
    }
}
