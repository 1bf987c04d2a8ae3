//! Prevents a faulty health check from taking most of a cluster's nodes out of service.
//!
//! An administrator's check runs on all nodes. A mistake in the check, or an outage of a service
//! that it queries, makes it fail everywhere at once and would stop a working cluster. So such
//! checks exclude at most half of a cluster's nodes, and at least one: the nodes on which they
//! failed first. The other nodes still accept jobs, and report that they do. The pool counts as a
//! cluster.
//!
//! Faults that Trainyard detects itself, and faults that would make jobs fail, always exclude a
//! node.

use std::collections::BTreeMap;

use trainyard_proto::v1::{Node, NodeCondition, NodeConditionSeverity};

use crate::model::levels::{Feature, Level};
use crate::model::maps::remove_nested;

/// Conditions of severity *error* that leave no doubt.
const CERTAIN: [&str; 5] = [
    "DiskFull",
    "GpuDriverFails",
    "JobsFail",
    "ProcessesFail",
    "VolumeFails",
];
/// The same, since [`Feature::HOST_FAULTS`].
const HOST_FAULTS: [&str; 3] = ["DiskFails", "GpuFabricNotReady", "ShuttingDown"];

/// Since when checks fail on a node, and its name.
type Since = (i64, i32, String);

/// The nodes with failing checks, by cluster and in the order of failure, and whether each still
/// accepts jobs.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct FailedChecks(BTreeMap<String, BTreeMap<Since, bool>>);

impl FailedChecks {
    /// Call after a node has changed.
    pub(crate) fn insert(&mut self, node: &Node, level: Level) {
        if let Some((since, tolerated)) = entry(node, level) {
            let nodes = self.0.entry(node.cluster.clone()).or_default();
            nodes.insert(since, tolerated);
        }
    }

    /// Call before a node changes.
    pub(crate) fn remove(&mut self, node: &Node, level: Level) {
        if let Some((since, _)) = entry(node, level) {
            remove_nested(&mut self.0, &node.cluster, &since);
        }
    }

    /// The nodes that must start (`true`) or stop accepting jobs despite their checks, in a cluster
    /// of `nodes` nodes.
    pub(crate) fn misjudged(&self, cluster: &str, nodes: usize) -> Vec<(String, bool)> {
        let most = budget(nodes);
        let failed = self.0.get(cluster).into_iter().flatten().enumerate();
        failed
            .filter(|(place, (_, tolerated))| (*place >= most) != **tolerated)
            .map(|(_, ((_, _, name), tolerated))| (name.clone(), !tolerated))
            .collect()
    }
}

/// How many of so many nodes may be kept out of service on evidence that could be wrong.
pub(crate) fn budget(nodes: usize) -> usize {
    (nodes / 2).max(1)
}

fn entry(node: &Node, level: Level) -> Option<(Since, bool)> {
    let failed = || node.conditions.iter().filter(|c| is_doubtful(c, level));
    let since = failed().map(|c| c.time.map_or((0, 0), |time| (time.seconds, time.nanos)));
    let (seconds, nanos) = since.min()?;
    let tolerated = failed().any(|condition| condition.tolerated);
    Some(((seconds, nanos, node.name.clone()), tolerated))
}

/// Whether the condition is an error from a check that may be wrong.
pub(crate) fn is_doubtful(condition: &NodeCondition, level: Level) -> bool {
    let name = condition.name.as_str();
    let is_certain =
        CERTAIN.contains(&name) || level.has(Feature::HOST_FAULTS) && HOST_FAULTS.contains(&name);
    condition.severity() == NodeConditionSeverity::Error && !is_certain
}
