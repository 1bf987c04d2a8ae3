//! Deletes nodes. A lost node is deleted immediately. Any other node is deleted when nothing runs
//! on it and its agent knows of the deletion.
//!
//! Until then the node is drained and is leaving its cluster. Removing the drain cancels the
//! deletion.

use trainyard_proto::v1::{
    ExportStatus, Node, NodeDeallocationOption, NodeReservation, NodeState, Observed,
    ObservedAttempt,
};
use trainyard_store::v1::Delete;

use crate::apply::context::{Applied, Context};
use crate::model::levels::Feature;
use crate::model::outcome::{Refusal, Reply};
use crate::rules::node_reservations::is_drain;
use crate::state::State;
use crate::state::nodes::is_live;

/// What an agent that knows of the deletion has left.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AgentResources<'a> {
    pub(crate) attempts: &'a [ObservedAttempt],
    pub(crate) exports: &'a [ExportStatus],
    pub(crate) has_setup: bool,
}

impl<'a> AgentResources<'a> {
    pub(crate) fn of(observed: &'a Observed) -> Self {
        Self {
            attempts: &observed.attempts,
            exports: &observed.exports,
            has_setup: observed.setup.is_some(),
        }
    }
}

impl State {
    pub(in crate::apply) fn delete_node(
        &mut self,
        context: &mut Context,
        command: &Delete,
    ) -> Applied {
        let name = &command.name;
        let node = Refusal::if_missing(self.nodes.get(name), name)?;
        if is_gone(node) && !self.is_busy(name) {
            self.remove_node(context, name);
            return Ok(Reply::None);
        }
        let refuse = |why: String| Err(Refusal::precondition(name, format!("{name} {why}")));
        if !self.level.has(Feature::NODE_DELETION) {
            return refuse(
                "is connected; stop its agent and wait until it is lost first".to_owned(),
            );
        }
        if let Some(servers) = self.indexes.exports.get(name) {
            let servers: Vec<&str> = servers.iter().map(String::as_str).collect();
            return refuse(format!(
                "exports {}: delete that file server first",
                servers.join(" and ")
            ));
        }
        self.begin_deletion(context, name);
        Ok(Reply::None)
    }

    fn begin_deletion(&mut self, context: &mut Context, name: &str) {
        let Some(node) = self.nodes.get_mut(name) else {
            return;
        };
        if node.deletion_time.is_some() {
            return;
        }
        node.deletion_time = Some(context.now);
        if !node.reservations.iter().any(is_drain) {
            node.reservations.push(NodeReservation {
                start_time: Some(context.now),
                immediate: self.level.has(Feature::IMMEDIATE_RESERVATIONS),
                reason: "it is being deleted".to_owned(),
                ..NodeReservation::default()
            });
        }
        let in_cluster = !node.cluster.is_empty() && !node.leaving;
        context.node_changed(name);
        if in_cluster {
            let option = NodeDeallocationOption::Waitforjobcompletion;
            self.begin_leaving(context, name, option);
        }
    }

    /// Whether the agent of a node that is being deleted may be told to stay away.
    pub(crate) fn is_dismissed(&self, node: &Node) -> bool {
        node.deletion_time.is_some() && node.cluster.is_empty() && !self.is_busy(&node.name)
    }

    /// Whether a node goes now that its agent knows of its deletion.
    pub(crate) fn may_go(&self, name: &str, remains: AgentResources<'_>) -> bool {
        let node = self.nodes.get(name);
        node.is_some_and(|node| self.is_dismissed(node))
            && !remains.has_setup
            && remains.exports.is_empty()
            && self.is_clean(name, remains.attempts)
    }

    /// Removes a node that is being deleted and that was lost meanwhile.
    pub(in crate::apply) fn finish_deletion(&mut self, context: &mut Context, name: &str) {
        let node = self.nodes.get(name);
        if node.is_some_and(|node| is_gone(node) && self.is_dismissed(node)) {
            self.remove_node(context, name);
        }
    }

    pub(in crate::apply) fn remove_node(&mut self, context: &mut Context, name: &str) {
        let Some(node) = self.nodes.get(name) else {
            return;
        };
        let cluster = node.cluster.clone();
        self.set_leaving(name, false);
        self.move_node(name, "");
        self.indexes.pool.remove(name);
        if let Some(node) = self.nodes.get(name) {
            self.indexes.failed_checks.remove(node, self.level);
        }
        self.nodes.remove(name);
        self.failures.remove(name);
        self.node_records.remove(name);
        self.settle_cluster(context, &cluster);
        context.node_changed(name);
    }
}

/// Whether no agent responds for the node any more.
fn is_gone(node: &Node) -> bool {
    !is_live(node) && node.state() != NodeState::Unspecified
}
