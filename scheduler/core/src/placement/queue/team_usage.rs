//! What each workspace holds of one cluster, measured against its guarantee and its weight.

use std::collections::BTreeMap;

use trainyard_proto::v1::Cluster;
use trainyard_store::v1::ApplyPlan;

use crate::model::job::workspace_of;
use crate::placement::guarantees::{self, NODE};
use crate::placement::pool::shares::{are_shared, counts_for, weight};
use crate::rules::teams::is_shared;
use crate::state::State;
use crate::state::index::fleet::Fleet;

/// One workspace on a cluster. Amounts are GPUs; a part of a node without GPUs counts as one.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Team {
    pub(crate) held: i64,
    /// The part of its guarantee that it does not use in other clusters.
    pub(crate) guaranteed: i64,
    weight: u32,
}

/// All workspaces on a cluster.
#[derive(Debug, Clone)]
pub(crate) struct Teams<'a> {
    state: &'a State,
    cluster: &'a Cluster,
    planned: Option<&'a ApplyPlan>,
    held: BTreeMap<&'a str, i64>,
    /// GPUs that one guaranteed node stands for; 0 where guarantees do not apply.
    per_node: i64,
}

impl Team {
    pub(crate) fn is_below_guarantee(self) -> bool {
        self.held < self.guaranteed
    }

    /// What it holds beyond its guarantee, for its weight. The team with the lowest load goes
    /// first.
    pub(crate) fn load(self) -> i64 {
        (self.held - self.guaranteed).saturating_mul(1_000_000) / i64::from(self.weight.max(1))
    }
}

impl<'a> Teams<'a> {
    pub(crate) fn of(
        state: &'a State,
        cluster: &'a Cluster,
        planned: Option<&'a ApplyPlan>,
    ) -> Self {
        let fleet = state.indexes.fleets.get(&cluster.name);
        let mut held: BTreeMap<&str, i64> = BTreeMap::new();
        let nodes = fleet.into_iter().flat_map(Fleet::fleet_nodes);
        for part in nodes.flat_map(|node| &node.held) {
            *held.entry(workspace_of(&part.run.job)).or_default() +=
                i64::from(part.charged_gpus.max(1));
        }
        let shared = fleet.filter(|_| is_shared(cluster));
        Self {
            state,
            cluster,
            planned,
            held,
            per_node: shared.map_or(0, |fleet| fleet.largest().gpus.max(1).into()),
        }
    }

    pub(crate) fn get(&self, workspace: &str) -> Team {
        let settings = self.state.workspaces.get(workspace);
        Team {
            held: self.held.get(workspace).copied().unwrap_or(0),
            guaranteed: settings.map_or(0, |it| self.guaranteed(workspace, it.guaranteed_nodes)),
            weight: settings.map_or(1, weight),
        }
    }

    /// Clusters without GPUs count apart, or one small CPU job would use up a node of GPUs.
    fn guaranteed(&self, workspace: &str, nodes: u32) -> i64 {
        if nodes == 0 || self.per_node == 0 {
            return 0;
        }
        let (state, none) = (self.state, ApplyPlan::default());
        let has_gpus = |cluster: &Cluster| {
            let fleet = state.indexes.fleets.get(&cluster.name);
            fleet.is_some_and(|fleet| fleet.largest().gpus > 0)
        };
        let others = state.clusters.values().filter(|other| {
            other.name != self.cluster.name
                && (is_shared(other) || counts_for(other, workspace) && are_shared(state))
                && has_gpus(other) == has_gpus(self.cluster)
        });
        let planned = self.planned.unwrap_or(&none);
        let used: i64 = others
            .map(|other| guarantees::used(state, other, workspace, planned))
            .sum();
        let left = (i64::from(nodes) * NODE - used).max(0);
        left.saturating_mul(self.per_node) / NODE
    }
}
