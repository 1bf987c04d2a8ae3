//! Chooses the nodes that clusters return to the pool.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use prost_types::Timestamp;
use trainyard_proto::v1::{Cluster, Node, NodeDeallocationOption, PowerState};
use trainyard_store::v1::{ClusterTarget, NodeRelease, ReleaseCause};

use crate::model::capacity::place;
use crate::model::time;
use crate::placement::pool::reclaim::HOSTS_START_S;
use crate::placement::pool::suitable_nodes::SuitableNodes;
use crate::rules::scaling::{
    auto, deallocation, goal, is_deleting, is_low_priority, is_usable, release,
};
use crate::state::State;
use crate::verdicts::record::suspicion;

/// Nodes that are to leave: those beyond the goals, and those that dedicated clusters need.
/// `targets` are goals that the same plan sets, `missing` what dedicated clusters lack after taking
/// from the pool. `releases` go first.
pub(crate) fn releases(
    state: &State,
    targets: &[ClusterTarget],
    missing: &[(&Cluster, u32)],
    mut releases: Vec<NodeRelease>,
    now: &Timestamp,
) -> Vec<NodeRelease> {
    let mut chosen: BTreeSet<String> = releases
        .iter()
        .map(|release| release.node.clone())
        .collect();
    for cluster in state.clusters.values() {
        let goal = targets
            .iter()
            .find(|t| t.cluster == cluster.name)
            .map_or_else(|| goal(cluster), |t| t.target);
        let going = releases
            .iter()
            .filter(|going| going.cluster == cluster.name)
            .count();
        let held = state.node_counts(&cluster.name).0.saturating_sub(going);
        let excess = held.saturating_sub(usize::try_from(goal).unwrap_or(usize::MAX));
        if excess == 0 {
            if going == 0 {
                let exchanged = SuitableNodes::of(state, cluster, now).exchanges(goal, now);
                chosen.extend(exchanged.iter().map(|release| release.node.clone()));
                releases.extend(exchanged);
            }
            continue;
        }
        let option = deallocation(cluster);
        let only_idle = auto(cluster).is_some() && !is_deleting(cluster);
        let cause = if is_deleting(cluster) {
            ReleaseCause::Deletion
        } else {
            ReleaseCause::Shrink
        };
        let leaving = in_order_of_leaving(state, &cluster.name)
            .into_iter()
            .filter(|node| !only_idle || !state.is_busy(&node.name))
            .filter(|node| !chosen.contains(&node.name))
            .take(excess);
        let leaving: Vec<&Node> = leaving.collect();
        for node in leaving {
            chosen.insert(node.name.clone());
            releases.push(release(node, cluster, option, cause));
        }
    }
    for (dedicated, lacks) in missing {
        let intake = SuitableNodes::of(state, dedicated, now);
        let starting = starting_hosts(state, dedicated, &intake, now)
            .filter(|node| chosen.insert(node.name.clone()))
            .take(place(*lacks))
            .count();
        releases.extend(preempt(state, &intake, *lacks, starting, &mut chosen));
    }
    releases
}

/// Hosts of the pool that the power hook is expected to start for a cluster. The expectation
/// expires, because the hook may have been removed from the configuration.
fn starting_hosts<'a>(
    state: &'a State,
    cluster: &Cluster,
    intake: &SuitableNodes<'_>,
    now: &Timestamp,
) -> impl Iterator<Item = &'a Node> {
    state.pool_nodes().filter(move |node| {
        let since = match node.power_state() {
            PowerState::Off => cluster.allocation_state_transition_time,
            PowerState::Waking => node.power_state_transition_time,
            _ => None,
        };
        since.is_some_and(|since| now.seconds.saturating_sub(since.seconds) < HOSTS_START_S)
            && intake.accepts(node)
    })
}

/// Nodes of low-priority clusters for a dedicated one that lacks `lacks` nodes. No job is
/// preempted for the part that `starting` hosts will cover.
fn preempt(
    state: &State,
    dedicated: &SuitableNodes<'_>,
    lacks: u32,
    starting: usize,
    chosen: &mut BTreeSet<String>,
) -> Vec<NodeRelease> {
    // Nodes that are on their way to the pool already are not asked for twice.
    let coming = state
        .nodes
        .values()
        .filter(|n| n.leaving && is_usable(n) && dedicated.accepts(n))
        .count();
    let lacks = usize::try_from(lacks).unwrap_or(usize::MAX);
    let mut wanted = lacks.saturating_sub(coming);
    let mut releases = Vec::new();
    for donor in state.clusters.values() {
        if !is_low_priority(donor) || is_deleting(donor) {
            continue;
        }
        for node in in_order_of_leaving(state, &donor.name) {
            if wanted == 0 {
                return releases;
            }
            let fits = is_usable(node) && dedicated.accepts(node);
            let can_wait = wanted <= starting && state.is_busy(&node.name);
            if fits && !can_wait && chosen.insert(node.name.clone()) {
                wanted -= 1;
                releases.push(release(
                    node,
                    donor,
                    NodeDeallocationOption::Requeue,
                    ReleaseCause::Preemption,
                ));
            }
        }
    }
    releases
}

/// Nodes that stay so far, the first to leave first: unusable ones, then idle ones by their
/// failures and by how long they have been idle, then the one whose job started last.
fn in_order_of_leaving<'a>(state: &'a State, cluster: &str) -> Vec<&'a Node> {
    let mut nodes: Vec<&Node> = state.staying(cluster).collect();
    nodes.sort_by_key(|node| {
        let started = latest_start(state, node);
        let idle = node.idle_since.as_ref().map(time::key);
        let failures = Reverse(suspicion(state, &node.name));
        (
            is_usable(node),
            started.is_some(),
            Reverse(started),
            failures,
            idle,
        )
    });
    nodes
}

/// When the youngest attempt on the node started.
fn latest_start(state: &State, node: &Node) -> Option<(i64, i32)> {
    let held = state.indexes.holdings.get(&node.name)?;
    held.keys()
        .filter_map(|job| state.jobs.open(job)?.attempts.last()?.start_time)
        .map(|t| time::key(&t))
        .max()
        .or(Some((0, 0)))
}
