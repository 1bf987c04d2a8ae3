//! Finds the nodes of an auto-scaling cluster for which it would take spares from the pool.

use std::collections::BTreeSet;

use trainyard_proto::v1::{Cluster, Node};

use crate::model::capacity::{self, count};
use crate::rules::scaling;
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

    /// The size with which the cluster can start its queued jobs on other nodes, or 0. The
    /// arguments are those of `targets::Need`.
    pub(super) fn with_spares(&self, runnable: u32, queued_parts: u32) -> u32 {
        if self.is_empty() || queued_parts == 0 {
            return 0;
        }
        let spares = count(self.idle.len()) + count(self.busy.len()).min(queued_parts);
        runnable.saturating_add(spares)
    }

    /// Whether a node of the pool is a better choice than all of these.
    pub(super) fn is_better(&self, state: &State, node: &str) -> bool {
        let mut own = self.idle.iter().chain(&self.busy);
        let failures = suspicion(state, node);
        !self.of_retries.contains(node)
            && (failures == 0 || own.all(|own| failures < suspicion(state, &own.name)))
    }
}
