//! Stores the sets of witnesses, and marks the nodes that no witnesses can vouch for.
//!
//! Condition `NotResponding` (warning): The node has been silent for longer than a lease, and too
//! few [witnesses](docs/admin/outages.md#witnesses) respond to prove that its jobs have stopped.
//! Fix: Restore its network, or power the host off and run `trainyard node lost`.

use std::sync::Arc;

use trainyard_proto::v1::{NodeCondition, NodeConditionSeverity, WitnessSet};
use trainyard_shared::names::last_segment;
use trainyard_store::v1::{MarkNodesLost, SetWitnesses};

use crate::apply::context::{Applied, Context};
use crate::model::outcome::{Change, Reply};
use crate::state::State;
use crate::state::nodes::is_live;

/// Most sets that the leader keeps at a time.
pub(crate) const MAX_SETS: usize = 8;
/// Condition of a node that has been silent for longer than a lease, and whose tasks may still be
/// running.
pub(crate) const NOT_RESPONDING: &str = "NotResponding";

impl State {
    pub(in crate::apply) fn set_witnesses(
        &mut self,
        context: &mut Context,
        command: &SetWitnesses,
    ) -> Applied {
        let sets = Arc::make_mut(&mut self.witness_sets);
        sets.retain(|set| set.generation >= command.retire_before);
        if let Some(set) = &command.add {
            sets.push(WitnessSet {
                generation: context.index,
                ..set.clone()
            });
            for node in self.nodes.values().filter(|node| is_live(node)) {
                context.changed(Change::Desired(node.name.clone()));
            }
        }
        Ok(Reply::None)
    }

    /// The condition tells subscribers that jobs wait for an administrator. The agent's next report
    /// replaces it.
    pub(in crate::apply) fn mark_nodes_unconfirmed(
        &mut self,
        context: &mut Context,
        command: &MarkNodesLost,
    ) -> Applied {
        for silent in &command.nodes {
            let Some(node) = self.nodes.get_mut(&silent.node) else {
                continue;
            };
            let is_marked = node.conditions.iter().any(|c| c.name == NOT_RESPONDING);
            if node.session_epoch != silent.session_epoch || !is_live(node) || is_marked {
                continue;
            }
            node.conditions.push(NodeCondition {
                name: NOT_RESPONDING.to_owned(),
                severity: NodeConditionSeverity::Warning.into(),
                message: format!(
                    "its jobs may still be running, and too few witnesses respond to rule that out: check the network between the nodes \
                     and the leading scheduler; if the host itself has failed, power it off, then run \
                     `trainyard node lost -n {}`",
                    last_segment(&node.name)
                ),
                time: Some(context.now),
                ..NodeCondition::default()
            });
            context.changed(Change::Node(silent.node.clone()));
        }
        Ok(Reply::None)
    }
}
