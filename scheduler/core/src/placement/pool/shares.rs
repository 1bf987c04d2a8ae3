//! Stage 1, shares: how many of the nodes available to auto-scaling clusters each workspace is
//! entitled to.
//!
//! Each node class is divided separately among the workspaces whose jobs need it. A workspace gets
//! its guarantee, plus a part of the rest in proportion to its weight; what it does not need goes
//! to the others. Nodes that it holds beyond its share are borrowed. Fixed-size clusters keep their
//! nodes and are not counted, and the nodes of low-priority clusters are available to any workspace
//! that needs them. What a workspace uses of a class in shared clusters is taken off its guarantee.

use std::collections::BTreeMap;

use trainyard_proto::v1::{Cluster, Node, Workspace, WorkspaceShare};
use trainyard_store::v1::ApplyPlan;

use crate::model::job::{cluster_of, workspace_of};
use crate::placement::guarantees::{self, NODE};
use crate::rules::scaling;
use crate::rules::teams::is_shared;
use crate::state::{State, nodes_of};

/// What a workspace has of the nodes of a class.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entitlement {
    /// Nodes that its clusters hold, and get from the plan at hand.
    pub(crate) held: u32,
    /// Nodes that no one takes from it, and that it gets back when its jobs wait.
    pub(crate) share: u32,
    wants: u32,
    pub(super) guaranteed: u32,
    weight: u32,
}

/// The nodes of a class, and who shares them.
#[derive(Debug, Clone, Default)]
struct Class<'a> {
    name: String,
    nodes: u32,
    parties: BTreeMap<&'a str, Entitlement>,
}

/// Each workspace's share of the nodes of each class.
#[derive(Debug, Clone, Default)]
pub(crate) struct Shares<'a> {
    classes: Vec<Class<'a>>,
    /// Places of their classes, by resource name of the cluster.
    clusters: BTreeMap<&'a str, usize>,
}

impl Entitlement {
    /// Of a workspace that has and wants nothing yet.
    fn of(workspace: Option<&Workspace>) -> Self {
        Self {
            held: 0,
            share: 0,
            wants: 0,
            guaranteed: workspace.map_or(0, |workspace| workspace.guaranteed_nodes),
            weight: workspace.map_or(1, weight),
        }
    }

    /// The less it has for its guarantee and weight, the lower.
    pub(crate) fn rank(&self) -> i64 {
        let beyond = i64::from(self.held) - i64::from(self.guaranteed);
        beyond * 1_000_000 / i64::from(self.weight.max(1))
    }
}

/// Whether the cluster shares nodes with those of other workspaces.
fn takes_part(cluster: &Cluster) -> bool {
    scaling::auto(cluster).is_some() && !scaling::is_deleting(cluster)
}

/// Whether the cluster's nodes count for this workspace's share.
pub(crate) fn counts_for(cluster: &Cluster, workspace: &str) -> bool {
    workspace_of(&cluster.name) == workspace
        && takes_part(cluster)
        && !scaling::is_low_priority(cluster)
}

/// Whole nodes of a class that the workspace uses in shared clusters, outside its share.
fn used_elsewhere(state: &State, workspace: &str, class: &str) -> u32 {
    let has_class = |cluster: &Cluster| {
        nodes_of(state, &cluster.name).all(|node| node.node_class.eq_ignore_ascii_case(class))
    };
    let used: i64 = (state.clusters.values())
        .filter(|other| is_shared(other) && !counts_for(other, workspace) && has_class(other))
        .map(|other| guarantees::used(state, other, workspace, &ApplyPlan::default()))
        .sum();
    u32::try_from(used / NODE).unwrap_or(u32::MAX)
}

/// Whether several workspaces have clusters that share nodes.
pub(crate) fn are_shared(state: &State) -> bool {
    let sharing = state
        .clusters
        .values()
        .filter(|cluster| takes_part(cluster));
    let mut workspaces = sharing.map(|cluster| workspace_of(&cluster.name));
    let first = workspaces.next();
    workspaces.any(|other| Some(other) != first)
}

/// The weight of a workspace.
pub(crate) fn weight(workspace: &Workspace) -> u32 {
    workspace.weight.unwrap_or(1)
}

impl<'a> Shares<'a> {
    /// As the state is, with these nodes in the pool.
    pub(crate) fn of(state: &'a State, pool: impl Iterator<Item = &'a Node>) -> Self {
        let mut shares = Self::default();
        let mut free: BTreeMap<&str, u32> = BTreeMap::new();
        for node in pool {
            *free.entry(node.node_class.as_str()).or_default() += 1;
        }
        for (class, nodes) in free {
            let place = shares.class(class);
            shares.classes[place].nodes += nodes;
        }
        let sharing = state
            .clusters
            .values()
            .filter(|cluster| takes_part(cluster));
        // A cluster that takes nodes of any class and has none yet counts where there are most.
        let (named, open): (Vec<&Cluster>, Vec<&Cluster>) = sharing
            .partition(|cluster| !crate::rules::node_class::wanted_class(cluster).is_empty());
        for cluster in named {
            let place = shares.class(class_of(state, cluster));
            shares.add(state, cluster, place);
        }
        if !open.is_empty() {
            let most = (0..shares.classes.len()).rev();
            let most = most.max_by_key(|place| shares.classes[*place].nodes);
            let place = most.unwrap_or_else(|| shares.class(""));
            for cluster in open {
                shares.add(state, cluster, place);
            }
        }
        for class in &mut shares.classes {
            for (workspace, party) in &mut class.parties {
                if party.guaranteed > 0 {
                    let used = used_elsewhere(state, workspace, &class.name);
                    party.guaranteed = party.guaranteed.saturating_sub(used);
                }
            }
            divide(class.nodes, class.parties.values_mut());
        }
        shares
    }

    /// Place of the class of this name.
    fn class(&mut self, name: &str) -> usize {
        let known = self
            .classes
            .iter()
            .position(|class| class.name.eq_ignore_ascii_case(name));
        known.unwrap_or_else(|| {
            self.classes.push(Class {
                name: name.to_owned(),
                ..Class::default()
            });
            self.classes.len() - 1
        })
    }

    fn add(&mut self, state: &'a State, cluster: &'a Cluster, place: usize) {
        let Some(class) = self.classes.get_mut(place) else {
            return;
        };
        let (mut staying, mut held, mut busy) = (0, 0, 0);
        for node in nodes_of(state, &cluster.name) {
            let usable = scaling::is_usable(node);
            class.nodes += u32::from(usable);
            staying += u32::from(!node.leaving);
            if usable && !node.leaving {
                held += 1;
                busy += u32::from(state.is_busy(&node.name));
            }
        }
        if scaling::is_low_priority(cluster) {
            return;
        }
        let workspace = workspace_of(&cluster.name);
        let party = class
            .parties
            .entry(workspace)
            .or_insert_with(|| Entitlement::of(state.workspaces.get(workspace)));
        party.held += held;
        // Idle nodes that are only kept for a while are there for others.
        let goal = scaling::goal(cluster);
        let mut short = state.indexes.short.iter();
        let waits = staying < goal
            || state.indexes.queues.contains_key(&cluster.name)
            || short.any(|job| {
                let job = state.jobs.open(job);
                job.is_some_and(|job| cluster_of(job) == cluster.name)
            });
        let least = scaling::auto(cluster).map_or(0, |auto| auto.minimum_node_count);
        party.wants += if waits { goal } else { busy.max(least) };
        self.clusters.insert(&cluster.name, place);
    }

    /// The workspace of a cluster among those that share its class; `None` for one that takes no
    /// part.
    pub(crate) fn party(&mut self, cluster: &str) -> Option<&mut Entitlement> {
        let place = *self.clusters.get(cluster)?;
        self.classes
            .get_mut(place)?
            .parties
            .get_mut(workspace_of(cluster))
    }

    /// Whether other workspaces have more nodes of the cluster's class than their shares; `None`:
    /// they have none at all.
    pub(crate) fn others_hold(&self, cluster: &str) -> Option<bool> {
        let class = self.classes.get(*self.clusters.get(cluster)?)?;
        let others = class.parties.iter();
        others
            .filter(|(workspace, party)| **workspace != workspace_of(cluster) && party.held > 0)
            .map(|(_, party)| party.held > party.share)
            .max()
    }

    /// Clusters that take part, with the same class as this one, but of other workspaces.
    pub(crate) fn others(&self, cluster: &str) -> impl Iterator<Item = &'a str> {
        let place = self.clusters.get(cluster).copied();
        let workspace = workspace_of(cluster).to_owned();
        let all = self.clusters.iter();
        all.filter(move |(other, at)| Some(**at) == place && workspace_of(other) != workspace)
            .map(|(other, _)| *other)
    }
}

/// Name of the class whose nodes the cluster takes.
fn class_of<'a>(state: &'a State, cluster: &'a Cluster) -> &'a str {
    if !cluster.node_class.is_empty() {
        return &cluster.node_class;
    }
    let declared = state.declared_class(&cluster.vm_size);
    declared.map_or(cluster.vm_size.as_str(), crate::rules::node_class::id)
}

/// Gives each party its share of so many nodes.
fn divide<'p>(nodes: u32, parties: impl Iterator<Item = &'p mut Entitlement>) {
    let mut parties: Vec<(f64, &mut Entitlement)> = parties
        .map(|party| (f64::from(party.guaranteed.min(party.wants)), party))
        .collect();
    let guaranteed: f64 = parties.iter().map(|(part, _)| part).sum();
    let mut rest = f64::from(nodes) - guaranteed;
    if rest < 0.0 {
        // The guarantees exceed the nodes, so all shrink in proportion.
        for (part, _) in &mut parties {
            *part *= f64::from(nodes) / guaranteed;
        }
    }
    // What one does not want of its part is divided again.
    while rest > 1e-6 {
        let wanting = |(part, party): &&mut (f64, &mut Entitlement)| *part < f64::from(party.wants);
        let weights = parties.iter_mut().filter(wanting);
        let weights: f64 = weights.map(|(_, party)| f64::from(party.weight)).sum();
        if weights == 0.0 {
            break;
        }
        let each = rest / weights;
        for (part, party) in parties.iter_mut().filter(wanting) {
            let (wants, offered) = (f64::from(party.wants), each * f64::from(party.weight));
            let reached = (*part + offered).min(wants);
            rest -= reached - *part;
            *part = reached;
        }
    }
    for (part, party) in parties {
        // Each workspace with demand gets at least one node, so that a large one cannot starve many
        // small ones.
        party.share = ((part + 1e-3) as u32).max(1).min(party.wants);
    }
}

impl State {
    /// A workspace's share among those with auto-scaling clusters: a row for each node class that
    /// it uses.
    pub fn workspace_shares(&self, workspace: &str) -> Vec<WorkspaceShare> {
        let pool = self.pool_nodes();
        let shares = Shares::of(self, pool.filter(|node| scaling::is_usable(node)));
        let mut rows = Vec::new();
        for mut class in shares.classes {
            let Some(party) = class.parties.get_mut(workspace) else {
                continue;
            };
            // What it would have if its jobs wanted everything: an idle workspace has a share as
            // well.
            party.wants = class.nodes;
            let nodes = party.held;
            let guaranteed = class.parties.values().map(|party| party.guaranteed);
            let guaranteed_nodes = guaranteed.fold(0, u32::saturating_add);
            divide(class.nodes, class.parties.values_mut());
            rows.push(WorkspaceShare {
                node_class: class.name,
                nodes,
                share: class.parties.get(workspace).map_or(0, |party| party.share),
                shared_nodes: class.nodes,
                guaranteed_nodes,
                cluster: String::new(),
            });
        }
        rows.extend(self.cluster_shares(workspace));
        if rows.is_empty() {
            let fixed = |node: &&Node| {
                let cluster = self.clusters.get(&node.cluster);
                cluster.is_some_and(|cluster| scaling::auto(cluster).is_none())
            };
            let nodes = self.nodes.values().filter(|node| scaling::is_usable(node));
            let nodes = nodes.filter(|node| !fixed(node)).count();
            let guaranteed = self.workspaces.values().map(|other| other.guaranteed_nodes);
            rows.push(WorkspaceShare {
                shared_nodes: u32::try_from(nodes).unwrap_or(u32::MAX),
                guaranteed_nodes: guaranteed.fold(0, u32::saturating_add),
                ..WorkspaceShare::default()
            });
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Shares of parties that want so many nodes, with weight and guarantee.
    fn shares(nodes: u32, parties: &[(u32, u32, u32)]) -> Vec<u32> {
        let party = |(wants, weight, guaranteed): &(u32, u32, u32)| Entitlement {
            held: 0,
            share: 0,
            wants: *wants,
            guaranteed: *guaranteed,
            weight: *weight,
        };
        let mut parties: Vec<Entitlement> = parties.iter().map(party).collect();
        divide(nodes, parties.iter_mut());
        parties.iter().map(|party| party.share).collect()
    }

    #[test]
    fn a_share_is_the_guarantee_and_a_part_by_weight_of_the_rest() {
        for (nodes, parties, expected) in [
            (10, &[(10, 1, 0), (10, 1, 0)][..], &[5, 5][..]),
            (12, &[(12, 1, 0), (12, 3, 0)], &[3, 9]),
            (10, &[(10, 1, 4), (10, 1, 0)], &[7, 3]),
            // What one does not want is there for the others.
            (10, &[(2, 1, 0), (10, 1, 0), (10, 1, 0)], &[2, 4, 4]),
            (10, &[(0, 1, 8), (10, 1, 0)], &[0, 10]),
            // More guaranteed than there is.
            (6, &[(9, 1, 8), (9, 1, 4)], &[4, 2]),
            // More workspaces than nodes.
            (2, &[(2, 1, 0), (2, 1, 0), (2, 1, 0)], &[1, 1, 1]),
            (0, &[(2, 1, 0)], &[1]),
        ] {
            assert_eq!(shares(nodes, parties), expected, "{nodes} {parties:?}");
        }
    }

    #[test]
    fn shares_of_those_who_want_enough_leave_less_than_a_node_each() {
        for nodes in 3..40 {
            for weight in 1..6 {
                let found = shares(nodes, &[(nodes, weight, 0), (nodes, 2, 1), (nodes, 1, 0)]);
                let all: u32 = found.iter().sum();
                assert!(
                    all + 3 > nodes && all <= nodes + 1,
                    "{nodes} {weight}: {found:?}"
                );
            }
        }
    }
}
