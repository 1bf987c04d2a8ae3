//! The orderly shutdown of a host. Follows `trainyard_agent::daemon::shutdown`.

use trainyard_proto::v1::{NodeCondition, NodeConditionSeverity, Observed};
use trainyard_shared::health::reboot::SHUTTING_DOWN;

use super::{Host, Shutdown};
use crate::clock::{MS, SECOND};
use crate::env::Env;
use crate::event::AgentStep;
use crate::situations::Situation;

impl Shutdown {
    pub(super) fn amend(&self, observed: &mut Observed) {
        observed.attempts.clone_from(&self.frozen);
        observed.shut_down = self.are_tasks_dead;
        if !self.frozen.is_empty() {
            observed.conditions.push(NodeCondition {
                name: SHUTTING_DOWN.to_owned(),
                severity: NodeConditionSeverity::Error.into(),
                ..NodeCondition::default()
            });
        }
    }
}

impl Host {
    pub(crate) fn shut_down(&mut self, env: &mut Env) {
        let frozen = self.observed(0).attempts;
        let Some(agent) = self.agent.as_mut().filter(|it| it.shutdown.is_none()) else {
            return self.lose_power(env);
        };
        agent.shutdown = Some(Shutdown {
            frozen,
            is_leaving: false,
            are_tasks_dead: false,
        });
        env.note(|| format!("host n{} shuts down", self.index));
        if let Some(rebooted) = &mut env.witness.rebooted {
            rebooted.insert(format!("nodes/n{}", self.node));
        }
        if !self.shims.is_empty() {
            env.witness.saw(Situation::ShutdownUnderJob);
        }
        self.report(env);
        let delay = env.between(MS, 4 * SECOND);
        self.later(env, delay, AgentStep::ShutDown);
    }

    pub(crate) fn continue_shutdown(&mut self, env: &mut Env) {
        let shutdown = self.agent.as_mut().and_then(|it| it.shutdown.as_mut());
        let Some(shutdown) = shutdown.filter(|it| !it.are_tasks_dead) else {
            return self.lose_power(env);
        };
        shutdown.is_leaving = true;
        shutdown.are_tasks_dead = self.shims.values().all(|shim| shim.end.is_some());
        self.reconcile(env);
        self.report(env);
        self.later(env, SECOND, AgentStep::ShutDown);
    }
}
