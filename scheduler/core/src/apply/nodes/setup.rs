//! Moves nodes into clusters and back to the pool, and tracks the node setup in both directions.
//!
//! A cluster without mounts and without a setup task needs no setup. A setup is valid only for the
//! epoch that requested it and for the boot of the host in which it ran. A node returns to the pool
//! only when no attempt and no mount of its cluster is left on it.

use trainyard_proto::v1::{
    Cluster, Node, NodeDeallocationOption, NodeSetupPhase, NodeSetupStatus, NodeState,
    ObservedSetup,
};

use crate::apply::context::Context;
use crate::apply::nodes::health;
use crate::model::outcome::Change;
use crate::state::State;

/// Whether nodes of the cluster must be set up.
pub(crate) fn is_needed(cluster: &Cluster) -> bool {
    cluster.node_setup.as_ref().is_some_and(|setup| {
        let mounts = setup.mount_volumes.as_ref().is_some_and(|m| {
            !(m.azure_file_shares.is_empty()
                && m.azure_blob_file_systems.is_empty()
                && m.file_servers.is_empty()
                && m.unmanaged_file_systems.is_empty())
        });
        mounts || setup.setup_task.is_some()
    })
}

/// State of a connected node that has nothing to clean, by its health and its set-up; and the
/// reason.
pub(in crate::apply) fn state(node: &Node) -> (NodeState, String) {
    if let Some(found) = health::state(node) {
        return found;
    }
    let Some(setup) = node.setup.as_ref() else {
        return (NodeState::Ready, String::new());
    };
    match setup.phase() {
        NodeSetupPhase::Ready if setup.boot_id == node.boot_id => (NodeState::Ready, String::new()),
        NodeSetupPhase::Failed => {
            let reason = setup
                .errors
                .first()
                .map_or("the setup failed without an error message", |e| {
                    e.message.as_str()
                });
            (
                NodeState::Unusable,
                format!("{reason}; run `trainyard node retry` to repeat the setup"),
            )
        }
        NodeSetupPhase::Ready => (
            NodeState::Preparing,
            "it has booted and is being set up for its cluster again".to_owned(),
        ),
        NodeSetupPhase::Unspecified | NodeSetupPhase::Preparing | NodeSetupPhase::Removing => (
            NodeState::Preparing,
            "it is being set up for its cluster: mounts, then the setup task".to_owned(),
        ),
    }
}

impl State {
    /// Orders the set-up that the node's cluster wants, from the beginning.
    pub(in crate::apply) fn order_setup(&mut self, context: &mut Context, name: &str) {
        let Some(node) = self.nodes.get_mut(name) else {
            return;
        };
        let needed = self.clusters.get(&node.cluster).is_some_and(is_needed);
        node.setup = needed.then(|| NodeSetupStatus {
            epoch: context.index,
            ..NodeSetupStatus::default()
        });
        let cluster = node.cluster.clone();
        self.weigh_checks(context, &cluster);
        context.node_changed(name);
        self.conditions_changed(context, name);
    }

    /// Stores the agent's report of its setup. A report for another cluster or an older order means
    /// that the current setup has not started.
    pub(in crate::apply) fn merge_setup(
        &mut self,
        context: &mut Context,
        name: &str,
        observed: Option<&ObservedSetup>,
    ) {
        let Some(merged) = self.merged_setup(name, observed) else {
            return;
        };
        if let Some(node) = self.nodes.get_mut(name) {
            node.setup = merged;
            context.changed(Change::Node(name.to_owned()));
        }
    }

    /// The status after such a report; `None`: as it is.
    pub(crate) fn merged_setup(
        &self,
        name: &str,
        observed: Option<&ObservedSetup>,
    ) -> Option<Option<NodeSetupStatus>> {
        let node = self.nodes.get(name)?;
        let known = node.setup.as_ref()?;
        let uid = self.clusters.get(&node.cluster).map(|c| c.uid.as_str());
        let status = observed
            .filter(|o| Some(o.cluster_uid.as_str()) == uid)
            .and_then(|o| o.status.as_ref())
            .filter(|s| s.epoch == known.epoch);
        let merged = match (status, observed) {
            (Some(status), _) => Some(status.clone()),
            // The node has no setup left, and needs none.
            (None, None) if node.leaving && !self.is_busy(name) => None,
            (None, _) => Some(NodeSetupStatus {
                epoch: known.epoch,
                ..NodeSetupStatus::default()
            }),
        };
        (merged.as_ref() != Some(known)).then_some(merged)
    }

    /// The node takes no new job from now on; it goes when nothing of its cluster is left on it.
    pub(in crate::apply) fn begin_leaving(
        &mut self,
        context: &mut Context,
        name: &str,
        option: NodeDeallocationOption,
    ) {
        let Some(node) = self.nodes.get_mut(name) else {
            return;
        };
        node.set_deallocation(option);
        self.set_leaving(name, true);
        context.changed(Change::Node(name.to_owned()));
        context.changed(Change::Desired(name.to_owned()));
        self.finish_leaving(context, name);
    }

    /// Gives the node back to the pool if it may go.
    pub(in crate::apply) fn finish_leaving(&mut self, context: &mut Context, name: &str) {
        let busy = self.is_busy(name);
        let Some(node) = self.nodes.get_mut(name) else {
            return;
        };
        if !node.leaving || busy {
            return;
        }
        // A set-up of which the agent has never spoken leaves nothing behind that the next one
        // would not replace.
        let begun = node
            .setup
            .as_ref()
            .is_some_and(|s| s.phase() != NodeSetupPhase::Unspecified);
        let lost = node.state() == NodeState::Lost;
        if begun && !lost {
            return;
        }
        let cluster = node.cluster.clone();
        node.set_deallocation(NodeDeallocationOption::Unspecified);
        node.setup = None;
        node.idle_since = Some(context.now);
        let settle = matches!(node.state(), NodeState::Preparing | NodeState::Unusable);
        let (state, reason) = state(node);
        self.set_leaving(name, false);
        self.move_node(name, "");
        if settle {
            self.set_node_state(context, name, state, reason);
        }
        context.changed(Change::Node(name.to_owned()));
        context.changed(Change::Desired(name.to_owned()));
        self.weigh_checks(context, &cluster);
        self.weigh_checks(context, "");
        self.settle_cluster(context, &cluster);
    }
}
