//! How many nodes each cluster needs, and which nodes it releases. Depends only on the state and
//! the time.
//!
//! A cluster's goal is its configured target. For an auto-scaling cluster it is what the jobs need,
//! between the minimum and the maximum: the goal rises immediately, and falls only when nodes have
//! been idle for the configured delay. A leaving node accepts no new job and no longer counts
//! towards the goal. Nothing here moves a node: `apply` verifies every release again.

use trainyard_proto::v1::{
    AutoScaleSettings, Cluster, Node, NodeDeallocationOption, NodeState, ProvisioningState,
    VmPriority,
};
use trainyard_shared::health::reboot::stuck_attempts;
use trainyard_store::v1::{NodeRelease, ReleaseCause};

use crate::model::levels::Feature;
use crate::state::{State, nodes_of};

/// Nodes that the cluster wants now.
pub(crate) fn goal(cluster: &Cluster) -> u32 {
    if is_deleting(cluster) {
        return 0;
    }
    let settings = cluster.scale_settings.as_ref();
    match settings.and_then(|s| s.manual.as_ref()) {
        Some(manual) if manual.all_nodes => cluster.target_node_count,
        Some(manual) => manual.target_node_count,
        None if auto(cluster).is_some() => cluster.target_node_count,
        None => 0,
    }
}

/// Nodes that the cluster can want: what "larger than the cluster" is measured against.
pub(crate) fn ceiling(cluster: &Cluster) -> u32 {
    match auto(cluster) {
        Some(auto) if !is_deleting(cluster) => auto.maximum_node_count,
        Some(_) | None => goal(cluster),
    }
}

/// Settings of a cluster that scales automatically.
pub(crate) fn auto(cluster: &Cluster) -> Option<&AutoScaleSettings> {
    cluster.scale_settings.as_ref()?.auto_scale.as_ref()
}

/// Whether the cluster takes every free node. The leader keeps its goal up to date.
pub(crate) fn takes_all(cluster: &Cluster) -> bool {
    cluster
        .scale_settings
        .and_then(|it| it.manual)
        .is_some_and(|manual| manual.all_nodes)
}

/// Goal of a new cluster, or of one whose settings were changed.
pub(crate) fn first_goal(cluster: &Cluster, now: u32) -> u32 {
    match auto(cluster) {
        Some(auto) => now.clamp(
            auto.minimum_node_count,
            auto.maximum_node_count.max(auto.minimum_node_count),
        ),
        None if takes_all(cluster) => now,
        None => goal(cluster),
    }
}

/// Whether the cluster is being deleted.
pub(crate) fn is_deleting(cluster: &Cluster) -> bool {
    cluster.provisioning_state() == ProvisioningState::Deleting
}

/// Whether its nodes may be taken for dedicated clusters.
pub(crate) fn is_low_priority(cluster: &Cluster) -> bool {
    cluster.vm_priority() == VmPriority::Lowpriority
}

/// What happens to the jobs of nodes that leave because the cluster shrinks.
pub(crate) fn deallocation(cluster: &Cluster) -> NodeDeallocationOption {
    let settings = cluster.scale_settings.as_ref();
    match settings.and_then(|s| s.manual.as_ref()) {
        Some(manual) => match manual.node_deallocation_option() {
            NodeDeallocationOption::Unspecified => NodeDeallocationOption::Requeue,
            option => option,
        },
        None => NodeDeallocationOption::Waitforjobcompletion,
    }
}

impl State {
    /// Nodes that the cluster holds and keeps.
    pub(crate) fn staying<'a>(&'a self, cluster: &str) -> impl Iterator<Item = &'a Node> {
        nodes_of(self, cluster).filter(|node| !node.leaving)
    }

    /// Nodes that no cluster holds.
    pub(crate) fn pool_nodes(&self) -> impl Iterator<Item = &Node> {
        self.indexes
            .pool
            .iter()
            .filter_map(|name| self.nodes.get(name))
    }

    /// Whether the node has an attempt that can end without a reboot.
    pub(crate) fn delays_reboot(&self, node: &Node) -> bool {
        let stuck = if self.has_feature(Feature::STUCK_PROCESSES) {
            stuck_attempts(&node.conditions)
        } else {
            0
        };
        let held = self.indexes.holdings.get(&node.name);
        held.is_some_and(|attempts| attempts.len() > stuck)
    }

    /// Whether an attempt holds any part of the node.
    pub(crate) fn is_busy(&self, node: &str) -> bool {
        self.indexes.holdings.contains_key(node)
    }
}

/// Whether the node can take jobs, or will soon.
pub(crate) fn is_usable(node: &Node) -> bool {
    !matches!(
        node.state(),
        NodeState::Lost | NodeState::Unusable | NodeState::Unspecified
    )
}

/// The release of one node of a cluster.
pub(crate) fn release(
    node: &Node,
    cluster: &Cluster,
    option: NodeDeallocationOption,
    cause: ReleaseCause,
) -> NodeRelease {
    NodeRelease {
        node: node.name.clone(),
        cluster: cluster.name.clone(),
        option: option.into(),
        cause: cause.into(),
        to: String::new(),
    }
}
