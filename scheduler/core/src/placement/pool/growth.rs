//! Stage 1, growth: which pool nodes a cluster takes when it is below its target.
//!
//! An auto-scaling cluster takes all the nodes for a multi-node job or none, so two clusters never
//! each hold half and wait for the other. Nodes that the cluster cannot use yet stay in the pool
//! for other clusters, until its first job has waited for an hour; then they are reserved for it.
//! Nodes left over in two such clusters are combined if that lets a multi-node job start
//! ([`pooled`]). Given a choice, a cluster takes nodes that are close in the network to each other
//! and to its idle nodes.
//!
//! If several workspaces have auto-scaling clusters, each first takes nodes up to its share,
//! starting with the workspace that is furthest below its share, and gets back the nodes that
//! others borrowed ([`super::reclaim`]). The remaining nodes are lent to any cluster that can use
//! them.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use prost_types::Timestamp;
use trainyard_proto::v1::{Cluster, Node, NodeDeallocationOption, PowerState};
use trainyard_store::v1::{NodeAssignment, NodeRelease, ReleaseCause};

use crate::model::capacity::{self, Part, Shape, count, place};
use crate::placement::pool::reclaim::LentNodes;
use crate::placement::pool::shares::{Shares, are_shared};
use crate::placement::pool::short_cluster::{KEPT_AFTER_S, ShortCluster, first_waiting};
use crate::placement::pool::suitable_nodes::SuitableNodes;
use crate::placement::pool::targets;
use crate::placement::pool::turns::Turn;
use crate::rules::admission::Admission;
use crate::rules::{node_reservations, scaling};
use crate::state::index::topology;
use crate::state::{State, nodes_of};
use crate::verdicts::record::suspicion;

/// A cluster that has fewer nodes than its goal, after what the pool has for it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shortfall<'a> {
    pub(crate) cluster: &'a Cluster,
    /// Beyond the nodes of the pool that fit, whether it takes them yet or not, and beyond those
    /// that others give back.
    pub(crate) nodes: u32,
    /// Whether its first job has waited for long.
    pub(crate) waits_long: bool,
    /// How its workspace stands, where it shares nodes with others.
    pub(crate) sharing: Option<Sharing>,
}

/// How a workspace stands that lacks nodes which it shares with others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sharing {
    /// Nodes that its clusters hold.
    pub(crate) nodes: u32,
    /// Nodes that it gets back when its jobs wait.
    pub(crate) share: u32,
    /// Nodes that are on their way to the cluster.
    pub(crate) returning: u32,
    /// Whether others have more than their shares, and will give some back.
    pub(crate) others_borrow: bool,
}

/// What stage 1 comes to.
#[derive(Debug, Default)]
pub(crate) struct Growth<'a> {
    /// Nodes that clusters take from the pool.
    pub(crate) assignments: Vec<NodeAssignment>,
    /// What clusters still lack then.
    pub(crate) lacking: Vec<Shortfall<'a>>,
    /// Nodes that workspaces give back which borrowed them.
    pub(crate) reclaimed: Vec<NodeRelease>,
    pub(crate) turn: Option<Turn<'a>>,
}

/// The pool while clusters take from it.
struct Pool<'a, 'w> {
    state: &'a State,
    admission: &'w Admission,
    now: &'w Timestamp,
    nodes: Vec<&'a Node>,
    /// Whether the nodes' places in the network are configured.
    is_mapped: bool,
    growth: Growth<'a>,
}

/// Nodes that clusters take from the pool, what each still lacks then, and what others give back.
/// Dedicated clusters go first; among them those whose workspace has the least for its weight, then
/// those whose first job has waited for long.
pub(crate) fn grow_clusters<'a>(
    state: &'a State,
    unresponsive: &BTreeSet<String>,
    admission: &Admission,
    now: &Timestamp,
) -> Growth<'a> {
    let mut short = short_clusters(state, now);
    let nodes = state.indexes.pool.iter();
    let nodes = nodes
        .filter(|name| !unresponsive.contains(*name))
        .filter_map(|name| state.nodes.get(name))
        .filter(|node| capacity::is_ready(node) && node.power_state() != PowerState::Stopping);
    let mut nodes: Vec<&Node> = nodes.collect();
    let has_faults = !state.indexes.incomplete.is_empty() || !state.node_records.is_empty();
    if has_faults && !short.is_empty() {
        // Last choices are taken last, and before them the nodes that lack some of their GPUs.
        let is_incomplete = |node: &Node| state.indexes.incomplete.contains(&node.name);
        nodes.sort_by_cached_key(|node| (suspicion(state, &node.name), is_incomplete(node)));
    }
    let mut pool = Pool {
        state,
        admission,
        now,
        is_mapped: nodes
            .iter()
            .any(|node| !topology::label_of(node).is_empty()),
        nodes,
        growth: Growth::default(),
    };
    let turn = Turn::find(state, unresponsive, admission);
    if let Some(turn) = turn.as_ref().filter(|turn| turn.lacking().next().is_some()) {
        let own = short
            .extract_if(.., |short| short.cluster.name == turn.cluster.name)
            .next();
        pool.collect_for(turn, own.map_or(0, |short| short.missing));
    }
    let mut shares = Shares::default();
    if short
        .iter()
        .any(|short| scaling::auto(short.cluster).is_some())
        && are_shared(state)
    {
        // Workspaces that take no part in sharing are entitled to their nodes.
        for short in &mut short {
            let missing = short.missing;
            let fixed = scaling::auto(short.cluster).is_none();
            if fixed && !scaling::is_low_priority(short.cluster) {
                let found = pool.fitting(short, missing);
                pool.give(short, &found, false);
            }
        }
        shares = Shares::of(state, pool.nodes.iter().copied());
        // Stable: as before among equals.
        short.sort_by_key(|short| {
            let party = shares.party(&short.cluster.name);
            let rank = party.map_or(0, |party| party.rank());
            (scaling::is_low_priority(short.cluster), rank)
        });
        let mut lent = LentNodes::new(state, unresponsive, turn.as_ref(), now);
        for short in &mut short {
            let Some(party) = shares.party(&short.cluster.name) else {
                continue;
            };
            let room = party.share.saturating_sub(party.held);
            let found = pool.fitting(short, room);
            let back = lent.claim(&mut shares, short, &found, room, admission);
            short.returning = back.nodes;
            short.reclaimed = count(back.releases.len());
            let taken = pool.give(short, &found, back.nodes > 0);
            pool.growth.reclaimed.extend(back.releases);
            if let Some(party) = shares.party(&short.cluster.name) {
                party.held += taken;
            }
        }
    }
    for mut short in short {
        let missing = short.missing;
        let found = pool.fitting(&mut short, missing);
        let lacks = short.missing - count(found.len());
        // Only here: if each kept what its share allows, no gang might ever get all of its nodes.
        let kept = short.returning > 0 || short.waits_long();
        let taken = pool.give(&mut short, &found, kept);
        let others = shares.others_hold(&short.cluster.name);
        let party = shares.party(&short.cluster.name);
        let sharing = party.map(|party| {
            party.held += taken;
            Sharing {
                nodes: party.held,
                share: party.share,
                returning: short.returning,
                others_borrow: others == Some(true),
            }
        });
        if lacks > 0 {
            pool.growth.lacking.push(Shortfall {
                cluster: short.cluster,
                nodes: lacks.saturating_sub(short.reclaimed),
                waits_long: short.waits_long(),
                sharing: sharing.filter(|_| others.is_some()),
            });
        }
    }
    Growth {
        turn,
        ..pool.growth
    }
}

impl<'a> Pool<'a, '_> {
    /// Moves the nodes of a turn towards their cluster, which can take `missing` nodes now.
    fn collect_for(&mut self, turn: &Turn<'a>, missing: u32) {
        let free: Vec<&Node> = self
            .nodes
            .extract_if(.., |node| turn.nodes.contains_key(&*node.name))
            .collect();
        self.growth
            .assignments
            .extend(free.iter().take(place(missing)).map(|node| NodeAssignment {
                node: node.name.clone(),
                cluster: turn.cluster.name.clone(),
            }));
        self.growth.reclaimed = turn.releases(self.state);
    }

    /// At most so many nodes that the cluster could take, all of one class.
    fn fitting(&self, short: &mut ShortCluster<'a>, most: u32) -> Vec<&'a Node> {
        let most = most.min(short.missing);
        let mut fitting = std::mem::take(&mut short.kept);
        let is_mixed = self.state.indexes.architectures.are_mixed();
        let enough = if (self.is_mapped || is_mixed) && most > 0 {
            usize::MAX
        } else {
            place(most)
        };
        for node in &self.nodes {
            if fitting.len() >= enough {
                break;
            }
            let cluster = short.cluster;
            let same = short.class.is_empty() || self.state.is_of_class(node, &short.class);
            let open = !node_reservations::is_useless(self.state, cluster, node, self.now);
            if same && open && short.intake.accepts(node) {
                if short.class.is_empty() && !scaling::takes_all(cluster) {
                    short.class.clone_from(&node.node_class);
                }
                fitting.push(*node);
            }
        }
        if is_mixed && most > 0 {
            self.prefer_alike(short.cluster, &mut fitting, most);
        }
        self.nearest(short, fitting, most)
    }

    /// Drops the nodes that would make the cluster mix architectures, as far as `most` nodes
    /// remain.
    fn prefer_alike(&self, cluster: &Cluster, nodes: &mut Vec<&'a Node>, most: u32) {
        let all = Shape::new(Part::default(), u32::MAX);
        let mut best = all.all_usable(self.state.staying(&cluster.name));
        best.extend(all.all_usable(nodes.iter().copied()));
        let is_alike = |node: &&Node| best.first().is_some_and(|first| all.are_alike(first, node));
        nodes.sort_by_key(|node| !is_alike(node));
        let choices = if self.is_mapped {
            nodes.partition_point(is_alike)
        } else {
            0
        };
        nodes.truncate(choices.max(place(most)));
    }

    /// So many of these nodes, close to each other and to those of the cluster that are idle.
    fn nearest(&self, short: &ShortCluster<'a>, nodes: Vec<&'a Node>, most: u32) -> Vec<&'a Node> {
        if !self.is_mapped || nodes.len() <= place(most) {
            return nodes;
        }
        let idle = self.state.staying(&short.cluster.name);
        let idle = idle.filter(|node| !self.state.is_busy(&node.name) && capacity::is_ready(node));
        topology::nearest(&idle.collect::<Vec<_>>(), &nodes, place(most))
    }

    /// Gives the cluster what it has use for of these nodes. The others stay in the pool, but
    /// `kept` ones are not there for others.
    fn give(&mut self, short: &mut ShortCluster<'a>, found: &[&'a Node], kept: bool) -> u32 {
        if found.is_empty() {
            return 0;
        }
        let mut taken = count(found.len());
        if taken < short.missing {
            let most = short.held.saturating_add(taken);
            let assigned = (self.growth.assignments.iter())
                .filter(|assignment| assignment.cluster == short.cluster.name)
                .filter_map(|assignment| self.state.nodes.get(&assignment.node));
            let offered: Vec<&Node> = assigned.chain(found.iter().copied()).collect();
            let useful = targets::useful(self.state, short.cluster, &offered, most, self.admission);
            taken = useful.saturating_sub(short.held).min(taken);
        }
        let chosen = self.nearest(short, found.to_vec(), taken);
        let chosen: Vec<&Node> = chosen.into_iter().take(place(taken)).collect();
        let assignments = chosen.iter().map(|node| NodeAssignment {
            node: node.name.clone(),
            cluster: short.cluster.name.clone(),
        });
        self.growth.assignments.extend(assignments);
        short.held += taken;
        short.missing -= taken;
        let mut gone: BTreeSet<&str> = chosen.iter().map(|node| node.name.as_str()).collect();
        if kept {
            let left = found.iter().copied();
            short.kept = left
                .filter(|node| !gone.contains(node.name.as_str()))
                .collect();
            gone.extend(short.kept.iter().map(|node| node.name.as_str()));
        }
        self.nodes.retain(|node| !gone.contains(node.name.as_str()));
        taken
    }
}

/// Clusters below their goal, in the order in which they take nodes.
fn short_clusters<'a>(state: &'a State, now: &Timestamp) -> Vec<ShortCluster<'a>> {
    let clusters = state.clusters.values();
    let short = clusters.filter_map(|cluster| {
        let held = count(state.node_counts(&cluster.name).0);
        let missing = scaling::goal(cluster).saturating_sub(held);
        (missing > 0).then(|| ShortCluster {
            cluster,
            held,
            missing,
            first: first_waiting(state, cluster, now),
            intake: SuitableNodes::of(state, cluster, now),
            class: cluster.node_class.clone(),
            kept: Vec::new(),
            returning: 0,
            reclaimed: 0,
        })
    });
    let mut short: Vec<ShortCluster<'a>> = short.collect();
    // Stable: by name among equals.
    short.sort_by_key(|short| {
        let waited = short.first.map(|(_, waited)| waited);
        let long = waited.filter(|waited| *waited >= KEPT_AFTER_S);
        (scaling::is_low_priority(short.cluster), Reverse(long))
    });
    short
}

/// Idle nodes that are too few for their own cluster's gang but complete another cluster's. They
/// return to the pool, where the other cluster takes them. A cluster whose first job has waited
/// long releases nothing to later jobs.
pub(crate) fn pooled(
    state: &State,
    lacking: &[Shortfall<'_>],
    admission: &Admission,
    now: &Timestamp,
) -> Vec<NodeRelease> {
    if lacking.len() < 2 {
        return Vec::new();
    }
    let spare: Vec<Vec<&Node>> = lacking
        .iter()
        .map(|giving| spare(state, giving.cluster, admission))
        .collect();
    if spare.iter().all(Vec::is_empty) {
        return Vec::new();
    }
    // Nodes that are on their way to the pool already are not asked for twice.
    let leaving = state.indexes.leaving.keys();
    let leaving = leaving.flat_map(|cluster| nodes_of(state, cluster));
    let leaving: Vec<&Node> = leaving.filter(|node| node.leaving).collect();
    for (index, wanting) in lacking.iter().enumerate() {
        let intake = SuitableNodes::of(state, wanting.cluster, now);
        let fits = |node: &&&Node| intake.accepts(node);
        let givers = lacking.iter().zip(&spare).enumerate().rev();
        let givers = givers
            .filter(|(other, (giving, _))| *other > index || *other < index && !giving.waits_long);
        let nodes = givers.flat_map(|(_, (_, nodes))| nodes);
        let given: Vec<&Node> = nodes.filter(fits).copied().collect();
        if given.is_empty() {
            continue;
        }
        // What it has, can take from the pool, and will soon be able to take.
        let goal = scaling::goal(wanting.cluster);
        let coming = count(leaving.iter().filter(fits).count());
        let has = (goal - wanting.nodes).saturating_add(coming);
        let could = has.saturating_add(count(given.len())).min(goal);
        let mut offered: Vec<&Node> = state.pool_nodes().collect();
        offered.extend(leaving.iter().chain(&given));
        let serve = targets::useful(state, wanting.cluster, &offered, could, admission);
        let more = serve.saturating_sub(has);
        if more > 0 {
            let release = |node: &&Node| NodeRelease {
                node: node.name.clone(),
                cluster: node.cluster.clone(),
                option: NodeDeallocationOption::Waitforjobcompletion.into(),
                cause: ReleaseCause::Pooled.into(),
                to: String::new(),
            };
            return given.iter().take(place(more)).map(release).collect();
        }
    }
    Vec::new()
}

/// The idle nodes that an auto-scaling cluster cannot use.
fn spare<'a>(state: &'a State, cluster: &Cluster, admission: &Admission) -> Vec<&'a Node> {
    if scaling::auto(cluster).is_none() || scaling::is_deleting(cluster) {
        return Vec::new();
    }
    let idle = state.staying(&cluster.name);
    let idle = idle.filter(|node| !state.is_busy(&node.name) && capacity::is_ready(node));
    let mut idle: Vec<&Node> = idle.collect();
    if !idle.is_empty() {
        let held = count(state.node_counts(&cluster.name).0);
        let useful = targets::useful(state, cluster, &[], held, admission);
        idle.truncate(place(held.saturating_sub(useful)));
    }
    idle
}
