//! Records the results of the power hook, and retries unusable nodes.

use trainyard_proto::v1::{NodeSetupPhase, NodeState, PowerState};
use trainyard_store::v1::{RetryNode, SetPower};

use crate::apply::context::{Applied, Context};
use crate::model::levels::Feature;
use crate::model::outcome::{Change, Refusal, Reply};
use crate::rules::power::may_stop;
use crate::state::State;

impl State {
    /// Takes the hook's word, unless the node has moved on since. The reply is the node when it
    /// counted.
    pub(in crate::apply) fn set_power(
        &mut self,
        context: &mut Context,
        command: &SetPower,
    ) -> Applied {
        let node = Refusal::if_missing(self.nodes.get(&command.node), &command.node)?;
        let allowed = match command.state() {
            PowerState::Stopping => may_stop(self, node),
            PowerState::Waking => node.state() == NodeState::Lost || is_unusable(node),
            PowerState::Unspecified | PowerState::On | PowerState::Off | PowerState::Failed => true,
        };
        if node.power_state() != command.from() || !allowed {
            return Ok(Reply::None);
        }
        let Some(node) = self.nodes.get_mut(&command.node) else {
            return Ok(Reply::None);
        };
        node.set_power_state(command.state());
        node.power_state_transition_time = Some(context.now);
        match command.state() {
            PowerState::Failed => {
                node.state_reason = command.reason.clone();
                // One that could not be switched off still works.
                if node.state() != NodeState::Ready {
                    node.set_state(NodeState::Unusable);
                    node.state_transition_time = Some(context.now);
                }
            }
            PowerState::Waking => {
                node.state_reason = "it is being switched on".to_owned();
            }
            PowerState::Stopping => {
                node.state_reason = "it is being switched off, since it was idle".to_owned();
            }
            PowerState::Unspecified | PowerState::On | PowerState::Off => {}
        }
        context.changed(Change::Node(command.node.clone()));
        context.changed(Change::Placement);
        Ok(self.node_reply(&command.node))
    }

    /// Sets an unusable node up again, or lets it be switched on again.
    pub(in crate::apply) fn retry_node(
        &mut self,
        context: &mut Context,
        command: &RetryNode,
    ) -> Applied {
        let name = &command.name;
        let was_held = self.set_test_condition(context, name, None);
        let retries_gpus = self.retry_gpus(context, name);
        let node = Refusal::if_missing(self.nodes.get_mut(name), name)?;
        let unresolved = node
            .last_test
            .as_mut()
            .map(|test| &mut test.unresolved_checks);
        let dismisses_checks = unresolved.is_some_and(|checks| !std::mem::take(checks).is_empty());
        if dismisses_checks {
            context.changed(Change::Node(name.clone()));
        }
        let setup_failed = node
            .setup
            .as_ref()
            .is_some_and(|s| s.phase() == NodeSetupPhase::Failed);
        let reported = (is_unusable(node) && self.level.has(Feature::RETRY_NAMES_ERROR))
            .then(|| node.state_reason.clone());
        if node.power_state() == PowerState::Failed {
            // As if it had just been switched off: it is switched on when it is needed.
            let gone = node.state() != NodeState::Ready;
            node.set_power_state(if gone {
                PowerState::Off
            } else {
                PowerState::On
            });
            node.power_state_transition_time = Some(context.now);
            node.state_reason = String::new();
            if gone {
                node.set_state(NodeState::Lost);
                node.state_reason = "it is switched off".to_owned();
                node.state_transition_time = Some(context.now);
            }
            context.changed(Change::Node(name.clone()));
            context.changed(Change::Placement);
        } else if setup_failed && node.state() != NodeState::Lost {
            self.forgive(context, name);
            self.order_setup(context, name);
        } else if self.forgive(context, name) || retries_gpus || was_held || dismisses_checks {
            // What its agent finds is told by the agent alone.
        } else if let Some(reason) = reported {
            let message = format!(
                "{name} is unusable, and recovers without a retry once the error that its agent reports is fixed: {reason}"
            );
            return Err(Refusal::precondition(name, message));
        } else {
            let text = format!(
                "{name} is not in the state unusable, so there is nothing to retry; run `trainyard node show` to see its state"
            );
            return Err(Refusal::precondition(name, text));
        }
        Ok(self.node_reply(name))
    }
}

fn is_unusable(node: &trainyard_proto::v1::Node) -> bool {
    node.state() == NodeState::Unusable
}
