//! Gives an auto-scaling cluster free nodes of the pool, so that its jobs need not start where
//! attempts have failed.
//!
//! One plan raises the target and assigns the spare. A cluster therefore never lacks a spare, and
//! no job is preempted, no node reclaimed and no host powered on for one.

use std::collections::BTreeSet;

use prost_types::Timestamp;
use trainyard_proto::v1::{Cluster, Node, PowerState};
use trainyard_store::v1::{ApplyPlan, ClusterTarget, NodeAssignment};

use crate::model::capacity::{self, count, place};
use crate::placement::pool::growth::Shortfall;
use crate::placement::pool::suitable_nodes::SuitableNodes;
use crate::placement::pool::targets::{self, Need};
use crate::rules::admission::Admission;
use crate::rules::{node_reservations, scaling};
use crate::state::State;
use crate::verdicts::record::suspicion;
use crate::verdicts::retries;

/// Most retries of a cluster for which spares are taken at one time.
const MAX_RETRIES: usize = 64;

/// The nodes that the queued jobs of a cluster would rather not use.
#[derive(Debug, Default)]
pub(crate) struct Unwanted<'a> {
    /// Where its queued retries have failed, also in the pool.
    of_retries: BTreeSet<&'a str>,
    /// Its nodes that are such, or last choices, and have room: the idle ones and the others.
    idle: Vec<&'a Node>,
    busy: Vec<&'a Node>,
}

impl<'a> Unwanted<'a> {
    pub(crate) fn of(state: &'a State, cluster: &Cluster) -> Self {
        let mut unwanted = Self::default();
        let queue = state.indexes.queue_indexes.get(&cluster.name);
        let Some(queue) = queue.filter(|_| scaling::auto(cluster).is_some()) else {
            return unwanted;
        };
        let restarting = (state.indexes.restarting.keys()).filter_map(|name| state.jobs.kept(name));
        let queued = restarting.filter(|job| queue.get(job).is_some());
        for job in queued.take(MAX_RETRIES).map(|job| job.model()) {
            let suspects = retries::suspects(job).into_iter().take(job.attempts.len());
            let avoided = job.avoided_nodes.iter().map(|avoided| &*avoided.node);
            unwanted.of_retries.extend(suspects.chain(avoided));
        }
        let records = state.node_records.values().map(|record| &*record.node);
        let mut names: BTreeSet<&str> = records.filter(|node| suspicion(state, node) > 0).collect();
        names.extend(&unwanted.of_retries);
        let nodes = names.into_iter().filter_map(|name| state.nodes.get(name));
        for node in nodes.filter(|node| node.cluster == cluster.name && capacity::is_ready(node)) {
            match state.indexes.holdings.get(&node.name) {
                None => unwanted.idle.push(node),
                held if capacity::free(node, held).gpus.is_empty() => {}
                Some(_) => unwanted.busy.push(node),
            }
        }
        unwanted
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.idle.is_empty() && self.busy.is_empty()
    }

    /// The size with which the cluster can start its queued jobs on other nodes, or 0.
    pub(super) fn with_spares(&self, need: &Need) -> u32 {
        if self.is_empty() || need.queued_parts == 0 {
            return 0;
        }
        let spares = count(self.idle.len()) + count(self.busy.len()).min(need.queued_parts);
        need.runnable.saturating_add(spares)
    }

    /// Whether a node of the pool is a better choice than all of these.
    fn is_better(&self, state: &State, node: &str) -> bool {
        let mut own = self.idle.iter().chain(&self.busy);
        let failures = suspicion(state, node);
        !self.of_retries.contains(node)
            && (failures == 0 || own.all(|own| failures < suspicion(state, &own.name)))
    }
}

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
        let more = unwanted.with_spares(&need).min(most).saturating_sub(held);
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
