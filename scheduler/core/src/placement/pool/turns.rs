//! Stage 1, turns: nodes are drained for a job whose auto-scaling cluster has lacked them for a
//! day, whatever its workspace's share.
//!
//! One job has its turn at a time. Running jobs finish first, and guarantees hold. A workspace gets
//! its next turn a day after that job has ended, so a queue of large jobs cannot keep the site.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use trainyard_proto::v1::{Cluster, Job, Node, NodeDeallocationOption};
use trainyard_store::v1::{ApplyPlan, NodeRelease, ReleaseCause};

use crate::model::capacity::{self, Shape, count, place};
use crate::model::job::workspace_of;
use crate::placement::pool::shares::Shares;
use crate::placement::pool::short_cluster::first_waiting;
use crate::placement::pool::suitable_nodes::Source;
use crate::placement::pool::turn_demand::Demand;
use crate::rules::admission::Admission;
use crate::rules::scaling;
use crate::state::State;

/// Seconds that a job waits for its turn, and for which its nodes are then not reclaimed.
pub(super) const TURN_S: i64 = 86_400;

/// A queued job, and the nodes that are collected for it.
#[derive(Debug)]
pub(crate) struct Turn<'a> {
    pub(crate) cluster: &'a Cluster,
    job: &'a Job,
    pub(super) nodes: BTreeMap<&'a str, (Source, &'a Node)>,
}

/// Whether this is the job that had the cluster's last turn.
pub(super) fn has_had_turn(state: &State, cluster: &str, job: &Job) -> bool {
    state
        .queue_reservations
        .get(cluster)
        .is_some_and(|stored| stored.turn_job == job.name)
}

/// Whether the cluster lacks nodes for a job that fits within its workspace's guarantee.
pub(super) fn is_guaranteed(
    state: &State,
    shares: &mut Shares<'_>,
    cluster: &Cluster,
    job: &Job,
) -> bool {
    let needs = job.spec.as_ref().map_or(0, capacity::fewest_nodes);
    state.node_counts(&cluster.name).0 < place(scaling::goal(cluster))
        && shares
            .party(&cluster.name)
            .is_some_and(|party| party.held + needs <= party.guaranteed)
}

impl<'a> Turn<'a> {
    /// The turn that has started, or else that of the job which has waited longest.
    pub(super) fn find(
        state: &'a State,
        unresponsive: &BTreeSet<String>,
        admission: &Admission,
    ) -> Option<Self> {
        let now = admission.now();
        let dedicated = state
            .clusters
            .values()
            .filter(|cluster| !scaling::is_low_priority(cluster) && !scaling::is_deleting(cluster));
        let mut waiting: Vec<_> = dedicated
            .filter_map(|cluster| Some((cluster, first_waiting(state, cluster, now)?)))
            .collect();
        waiting.sort_by_key(|(cluster, (job, waited))| {
            Reverse((has_had_turn(state, &cluster.name, job), *waited))
        });
        let mut overdue = waiting.iter().filter(|(_, (_, waited))| *waited >= TURN_S);
        overdue.find_map(|&(cluster, (job, _))| {
            let spec = job.spec.as_ref()?;
            let demand = Demand::of(state, job, admission)?;
            let mut nodes = demand.candidates(state, cluster, now)?;
            let is_due = has_had_turn(state, &cluster.name, job)
                || demand.among_held(cluster, &nodes).is_none()
                    && !had_recent_turn(state, cluster, now.seconds);
            let gpus = Shape::of(spec).fewest_gpus(state.largest_node(cluster)?.gpus);
            if !is_due || admission.admits(state, job, gpus).is_err() {
                return None;
            }
            let mut shares = Shares::of(state, std::iter::empty());
            let rivals: Vec<&str> = shares.others(&cluster.name).collect();
            if waiting.iter().any(|(other, (first, _))| {
                rivals.contains(&&*other.name) && is_guaranteed(state, &mut shares, other, first)
            }) {
                return None;
            }
            nodes.retain(|(source, node)| match source {
                Source::Pool => capacity::is_ready(node) && !unresponsive.contains(&node.name),
                Source::Held | Source::Others => true,
            });
            let nodes = choose(state, shares, cluster, &demand, nodes, now.seconds)?;
            Some(Self {
                cluster,
                job,
                nodes,
            })
        })
    }

    /// The nodes that the cluster does not have yet.
    pub(crate) fn lacking(&self) -> impl Iterator<Item = &'a Node> {
        self.nodes
            .values()
            .filter_map(|(source, node)| (*source != Source::Held).then_some(*node))
    }

    /// Drains the job's nodes in other clusters, and its cluster's nodes that they will replace.
    pub(super) fn releases(&self, state: &State) -> Vec<NodeRelease> {
        let mut unwanted: Vec<&Node> = state
            .staying(&self.cluster.name)
            .filter(|node| !self.nodes.contains_key(&*node.name))
            .collect();
        unwanted.sort_by_key(|node| state.is_busy(&node.name));
        let excess =
            (unwanted.len() + self.nodes.len()).saturating_sub(place(scaling::goal(self.cluster)));
        unwanted.truncate(excess.min(self.lacking().count()));
        let nodes = self.lacking().filter(|node| !node.leaving).chain(unwanted);
        let release = |node: &Node| {
            let holder = state.clusters.get(&node.cluster)?;
            let (option, cause) = if scaling::is_low_priority(holder) {
                (NodeDeallocationOption::Requeue, ReleaseCause::Preemption)
            } else {
                (
                    NodeDeallocationOption::Waitforjobcompletion,
                    ReleaseCause::Reclaimed,
                )
            };
            Some(NodeRelease {
                to: self.job.name.clone(),
                ..scaling::release(node, holder, option, cause)
            })
        };
        nodes.filter_map(release).collect()
    }

    /// Whether the cluster must keep this node for the job.
    pub(crate) fn keeps(&self, node: &str) -> bool {
        self.nodes
            .get(node)
            .is_some_and(|(source, _)| *source == Source::Held)
    }

    /// Stores the turn, so that it lasts until the job starts.
    pub(crate) fn record(&self, state: &State, plan: &mut ApplyPlan) {
        let name = &self.cluster.name;
        if !has_had_turn(state, name, self.job) {
            let planned = plan
                .queue_reservations
                .extract_if(.., |queue| queue.cluster == *name)
                .next();
            let mut queue = planned
                .or_else(|| state.queue_reservations.get(name).cloned())
                .unwrap_or_default();
            (queue.cluster, queue.turn_job) = (name.clone(), self.job.name.clone());
            plan.queue_reservations.push(queue);
        }
    }
}

/// Whether a job of the cluster's workspace has run in its turn within the last day.
fn had_recent_turn(state: &State, cluster: &Cluster, now: i64) -> bool {
    let own = state
        .queue_reservations
        .values()
        .filter(|queue| workspace_of(&queue.cluster) == workspace_of(&cluster.name));
    own.filter_map(|queue| state.jobs.lean(&queue.turn_job))
        .any(|job| {
            job.attempts
                .last()
                .is_some_and(|last| last.end_time.is_none_or(|end| now - end.seconds < TURN_S))
        })
}

/// The nodes that are free first, without taking a cluster below its minimum or another workspace
/// below its guarantee.
fn choose<'a>(
    state: &State,
    mut shares: Shares<'_>,
    cluster: &Cluster,
    demand: &Demand<'a>,
    nodes: Vec<(Source, &'a Node)>,
    now: i64,
) -> Option<BTreeMap<&'a str, (Source, &'a Node)>> {
    let cost = |source: Source, node: &Node| {
        let held = state.indexes.holdings.get(&node.name).into_iter().flatten();
        let end = held.map(|(_, held)| held.run.end(now, |_| None).0).max();
        // A drain that has started continues, however the estimates change.
        (source, end.is_some(), !node.leaving, end)
    };
    let mut nodes: Vec<_> = nodes
        .into_iter()
        .map(|(source, node)| (cost(source, node), node))
        .collect();
    let best = demand.cheapest(cluster, nodes.clone())?;
    nodes.sort_by_key(|(cost, node)| (!best.contains(&*node.name), *cost));
    let mut sizes: BTreeMap<&str, u32> = BTreeMap::new();
    nodes.retain(|((source, ..), node)| {
        let holder = state
            .clusters
            .get(&node.cluster)
            .filter(|holder| !scaling::is_low_priority(holder));
        let Some(auto) = holder
            .and_then(scaling::auto)
            .filter(|_| *source == Source::Others && !node.leaving)
        else {
            return true;
        };
        let size = sizes
            .entry(&node.cluster)
            .or_insert_with(|| count(state.node_counts(&node.cluster).0));
        let party = shares
            .party(&node.cluster)
            .filter(|_| workspace_of(&node.cluster) != workspace_of(&cluster.name));
        let gives = *size > auto.minimum_node_count
            && party
                .as_ref()
                .is_none_or(|party| party.held > party.guaranteed);
        if gives {
            *size -= 1;
            party.into_iter().for_each(|party| party.held -= 1);
        }
        gives
    });
    let chosen = demand.cheapest(cluster, nodes.clone())?;
    nodes.retain(|(_, node)| chosen.contains(&*node.name));
    let by_name =
        |((source, ..), node): ((Source, _, _, _), &'a Node)| (&*node.name, (source, node));
    Some(nodes.into_iter().map(by_name).collect())
}
