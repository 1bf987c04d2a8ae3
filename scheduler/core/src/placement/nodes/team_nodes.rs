//! The nodes of a cluster that are reserved for one workspace. Only that workspace's jobs can use
//! their capacity.

use prost_types::Timestamp;
use trainyard_shared::health::effective_start;

use crate::model::job::workspace_of;
use crate::rules::{node_reservations, teams};
use crate::state::State;
use crate::state::index::fleet::Fleet;

/// The nodes of a cluster that only one workspace may use.
#[derive(Debug, Clone)]
pub(crate) struct TeamNodes<'a> {
    /// Node, team, and seconds from now until the reservation starts: 0 if it has started.
    times: Vec<(&'a str, &'a str, i64)>,
}

impl<'a> TeamNodes<'a> {
    /// The reservations in a cluster that are not over.
    pub(crate) fn new(state: &'a State, cluster: &str, now: &Timestamp) -> Self {
        let mut times = Vec::new();
        let fleet_nodes = state
            .indexes
            .fleets
            .get(cluster)
            .filter(|_| !state.indexes.reserved.is_empty())
            .map_or(&[][..], Fleet::fleet_nodes);
        let reserved = fleet_nodes
            .iter()
            .filter(|fleet_node| fleet_node.is_reserved);
        let cluster = state.clusters.get(cluster);
        for node in reserved.filter_map(|fleet_node| state.nodes.get(&*fleet_node.name)) {
            for kept in node_reservations::foreign(node, "", now) {
                if cluster.is_some_and(|cluster| teams::is_team(cluster, &kept.workspace)) {
                    let wait = if node_reservations::has_begun(kept, now) {
                        0
                    } else {
                        (effective_start(kept).seconds.saturating_sub(now.seconds)).max(1)
                    };
                    times.push((node.name.as_str(), kept.workspace.as_str(), wait));
                }
            }
        }
        Self { times }
    }

    /// The nodes on which a job with this time limit may not start now, each with the seconds until
    /// its reservation starts.
    pub(crate) fn against(&self, job: &str, limit: i64) -> impl Iterator<Item = (&'a str, i64)> {
        let in_the_way = self.times.iter().filter(move |(_, team, wait)| {
            *team != workspace_of(job) && (*wait == 0 || *wait < limit)
        });
        in_the_way.map(|(node, _, wait)| (*node, *wait))
    }

    /// Whether a job with this time limit may start on the node now.
    pub(crate) fn allows(&self, job: &str, limit: i64, node: &str) -> bool {
        self.against(job, limit).all(|(other, _)| other != node)
    }
}
