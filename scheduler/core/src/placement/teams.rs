//! What each workspace holds of one cluster, measured against its guarantee and its weight.

use std::collections::BTreeMap;

use trainyard_proto::v1::Cluster;

use super::fleet::Fleet;
use super::shares::weight;
use crate::facts::workspace_of;
use crate::state::State;

/// One workspace on a cluster. Amounts are GPUs; a part of a node without GPUs counts as one.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Team {
    pub(super) held: i64,
    pub(super) guaranteed: i64,
    weight: u32,
}

/// All workspaces on a cluster.
#[derive(Debug, Clone)]
pub(super) struct Teams<'a> {
    state: &'a State,
    held: BTreeMap<&'a str, i64>,
    /// GPUs that one guaranteed node stands for; 0 where guarantees do not apply.
    per_node: i64,
}

impl Team {
    pub(super) fn is_below_guarantee(self) -> bool {
        self.held < self.guaranteed
    }

    /// What it holds beyond its guarantee, for its weight. The team with the lowest load goes first.
    pub(super) fn load(self) -> i64 {
        (self.held - self.guaranteed).saturating_mul(1_000_000) / i64::from(self.weight.max(1))
    }
}

impl<'a> Teams<'a> {
    pub(super) fn of(state: &'a State, cluster: &Cluster) -> Self {
        let fleet = state.indexes.fleets.get(&cluster.name);
        let mut held: BTreeMap<&str, i64> = BTreeMap::new();
        let nodes = fleet.into_iter().flat_map(Fleet::berths);
        for part in nodes.flat_map(|node| &node.held) {
            *held.entry(workspace_of(&part.run.job)).or_default() +=
                i64::from(part.part.gpus.max(1));
        }
        let shared = fleet.filter(|_| is_shared(cluster));
        Self {
            state,
            held,
            per_node: shared.map_or(0, |fleet| fleet.largest().gpus.max(1).into()),
        }
    }

    pub(super) fn get(&self, workspace: &str) -> Team {
        let settings = self.state.workspaces.get(workspace);
        Team {
            held: self.held.get(workspace).copied().unwrap_or(0),
            guaranteed: settings.map_or(0, |it| i64::from(it.guaranteed_nodes) * self.per_node),
            weight: settings.map_or(1, weight),
        }
    }
}

/// Whether guarantees of workspaces apply within this cluster.
pub(crate) fn is_shared(cluster: &Cluster) -> bool {
    !cluster.shared_with.is_empty()
}
