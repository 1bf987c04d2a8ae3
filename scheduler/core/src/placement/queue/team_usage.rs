//! What each workspace holds of one cluster, measured against its guarantee and its weight.

use std::collections::BTreeMap;

use trainyard_proto::v1::Cluster;

use crate::model::job::workspace_of;
use crate::placement::pool::shares::weight;
use crate::rules::teams::is_shared;
use crate::state::State;
use crate::state::index::fleet::Fleet;

/// One workspace on a cluster. Amounts are GPUs; a part of a node without GPUs counts as one.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Team {
    pub(crate) held: i64,
    pub(crate) guaranteed: i64,
    weight: u32,
}

/// All workspaces on a cluster.
#[derive(Debug, Clone)]
pub(crate) struct Teams<'a> {
    state: &'a State,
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
    pub(crate) fn of(state: &'a State, cluster: &Cluster) -> Self {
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
            held,
            per_node: shared.map_or(0, |fleet| fleet.largest().gpus.max(1).into()),
        }
    }

    pub(crate) fn get(&self, workspace: &str) -> Team {
        let settings = self.state.workspaces.get(workspace);
        Team {
            held: self.held.get(workspace).copied().unwrap_or(0),
            guaranteed: settings.map_or(0, |it| i64::from(it.guaranteed_nodes) * self.per_node),
            weight: settings.map_or(1, weight),
        }
    }
}
