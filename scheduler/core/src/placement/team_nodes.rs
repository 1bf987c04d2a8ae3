//! Nodes of a cluster that are reserved for one of its teams. They have room like any other node, but only for that team's jobs.

use prost_types::Timestamp;
use trainyard_shared::health::effective_start;

use super::fleet::Fleet;
use crate::facts::workspace_of;
use crate::state::State;
use crate::{teams, windows};

/// See the module.
#[derive(Debug, Clone)]
pub(crate) struct Reserved<'a> {
    /// Node, team, and seconds from now until the reservation starts: 0 if it has started.
    times: Vec<(&'a str, &'a str, i64)>,
}

impl<'a> Reserved<'a> {
    /// The reservations in a cluster that are not over.
    pub(crate) fn new(state: &'a State, cluster: &str, now: &Timestamp) -> Self {
        let mut times = Vec::new();
        let berths = state
            .indexes
            .fleets
            .get(cluster)
            .map_or(&[][..], Fleet::berths);
        let reserved = berths.iter().filter(|berth| berth.is_reserved);
        let cluster = state.clusters.get(cluster);
        for node in reserved.filter_map(|berth| state.nodes.get(&*berth.name)) {
            for kept in windows::foreign(node, "", now) {
                if cluster.is_some_and(|cluster| teams::is_team(cluster, &kept.workspace)) {
                    let wait = match windows::has_begun(kept, now) {
                        true => 0,
                        false => (effective_start(kept).seconds.saturating_sub(now.seconds)).max(1),
                    };
                    times.push((node.name.as_str(), kept.workspace.as_str(), wait));
                }
            }
        }
        Self { times }
    }

    /// The nodes on which a job with this time limit may not start now, each with the seconds until its reservation starts.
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
