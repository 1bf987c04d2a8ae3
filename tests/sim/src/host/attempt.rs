//! Takes an attempt through its phases on a simulated host, as `trainyard_agent::attempt` does, but
//! without files or processes.

use trainyard_agent::layout::AttemptKey;
use trainyard_proto::v1::{
    Assignment, AttemptNodePhase, AttemptNodeStatus, AttemptPhase, OutputReset,
};

use super::{At, Host, Record, Slot};
use crate::clock::MS;
use crate::env::Env;
use crate::event::AgentStep;

impl Host {
    fn slot(&mut self, key: &AttemptKey) -> Option<&mut Slot> {
        self.agent.as_mut()?.slots.get_mut(key)
    }

    pub(crate) fn put(&mut self, key: &AttemptKey, at: At) {
        if let Some(agent) = &mut self.agent {
            let slot = agent.slots.entry(key.clone()).or_insert(Slot::Found);
            let (fenced, ending) = match *slot {
                Slot::Active { fenced, ending, .. } => (fenced, ending),
                Slot::Found | Slot::Cleaned => (false, false),
            };
            *slot = Slot::Active { at, fenced, ending };
        }
    }

    pub(crate) fn at(&self, key: &AttemptKey) -> Option<At> {
        match self.agent.as_ref()?.slots.get(key)? {
            Slot::Active { at, .. } => Some(*at),
            Slot::Found | Slot::Cleaned => None,
        }
    }

    pub(super) fn begin(&mut self, env: &mut Env, assignment: &Assignment) {
        let key = AttemptKey::of(assignment);
        let record = Record {
            assignment: assignment.clone(),
            boot: self.boot,
            begun_ns: self.now_ns(env),
            prepared: false,
            launched: false,
            status: AttemptNodeStatus::default(),
        };
        self.disk.records.insert(key.clone(), record);
        if let Some(agent) = &mut self.agent {
            agent.retained.remove(&key);
        }
        self.put(&key, At::Prepares);
        self.show(env, &key, |status| {
            status.set_phase(AttemptNodePhase::Preparing);
            status.time_limit_reached = Some(false);
        });
        self.watch_time_limit(env, &key);
        let delay = env.between(MS, 500 * MS);
        self.later(env, delay, AgentStep::Attempt(key));
    }

    /// Continues an attempt whose record the agent found at its start.
    pub(super) fn resume(&mut self, env: &mut Env, key: &AttemptKey) {
        let Some(record) = self.disk.records.get(key) else {
            return;
        };
        let (same_boot, phase) = (record.boot == self.boot, record.status.phase());
        self.put(key, At::Prepares);
        if !same_boot {
            self.fail(env, key, "NodeLost", None);
        } else if matches!(phase, AttemptNodePhase::Exited | AttemptNodePhase::Failed) {
            self.put(key, At::Rests);
            self.resume_step(env, key);
        } else {
            self.soon(env, AgentStep::Attempt(key.clone()));
            self.soon(env, AgentStep::Limit(key.clone()));
        }
    }

    pub(super) fn tell(&mut self, env: &mut Env, assignment: &Assignment) {
        let key = AttemptKey::of(assignment);
        if let Some(record) = self.disk.records.get_mut(&key) {
            record.assignment = assignment.clone();
            // Some jobs never use their GPUs.
            let idle_s = assignment.idle_warning_seconds;
            if assignment.epoch.is_multiple_of(3) && record.status.gpus_idle_seconds != idle_s {
                self.show(env, &key, |status| status.gpus_idle_seconds = idle_s);
            }
        }
        match assignment.phase() {
            AttemptPhase::Stop | AttemptPhase::Ended => self.end(env, &key),
            AttemptPhase::Run if self.at(&key) == Some(At::Barrier) => self.launch(env, &key),
            _ if self.at(&key) == Some(At::Agrees) => self.prepared(env, &key),
            AttemptPhase::Run | AttemptPhase::Prepare | AttemptPhase::Unspecified => {}
        }
    }

    pub(super) fn fence(&mut self, env: &mut Env, key: &AttemptKey) {
        if let Some(Slot::Active { fenced, .. }) = self.slot(key) {
            *fenced = true;
        }
        self.kill_task(env, key);
        match self.at(key) {
            Some(At::Prepares | At::Agrees | At::Barrier | At::Runs) => {
                self.fail(env, key, "NodeLost", None)
            }
            Some(At::Rests | At::Ends | At::Cleans) | None => {}
        }
    }

    pub(super) fn end(&mut self, env: &mut Env, key: &AttemptKey) {
        if matches!(
            self.slot(key),
            Some(Slot::Active { ending: true, .. }) | None
        ) {
            return;
        }
        self.put(key, At::Ends);
        if let Some(Slot::Active { ending, .. }) = self.slot(key) {
            *ending = true;
        }
        self.stop_task(env, key);
        self.soon(env, AgentStep::Attempt(key.clone()));
    }

    pub(super) fn report_cleaned(&mut self, env: &mut Env, assignment: &Assignment) {
        let key = AttemptKey::of(assignment);
        let mut status = AttemptNodeStatus::default();
        status.set_phase(AttemptNodePhase::Cleaned);
        let known = self.disk.records.get(&key);
        if known.is_none_or(|record| record.assignment.epoch != assignment.epoch) {
            let record = Record {
                assignment: assignment.clone(),
                boot: self.boot,
                begun_ns: 0,
                prepared: false,
                launched: false,
                status,
            };
            self.disk.records.insert(key.clone(), record);
        }
        if let Some(agent) = &mut self.agent {
            agent.retained.remove(&key);
            agent.slots.insert(key, Slot::Cleaned);
        }
        self.report(env);
    }

    /// Stores the changed status, then reports it.
    pub(crate) fn show(
        &mut self,
        env: &mut Env,
        key: &AttemptKey,
        change: impl FnOnce(&mut AttemptNodeStatus),
    ) {
        if let Some(record) = self.disk.records.get_mut(key) {
            change(&mut record.status);
            let (index, phase) = (self.index, record.status.phase());
            env.note(|| format!("n{index} {key}: {phase:?}"));
            self.report(env);
        }
    }

    pub(crate) fn step(&mut self, env: &mut Env, key: &AttemptKey) {
        match self.at(key) {
            Some(At::Prepares) => self.prepared(env, key),
            Some(At::Ends) if !self.shims.contains_key(key) => {
                self.put(key, At::Cleans);
                let delay = env.between(MS, 300 * MS);
                self.later(env, delay, AgentStep::Attempt(key.clone()));
            }
            Some(At::Cleans) => {
                self.count_run_time(key, self.now_ns(env));
                self.show(env, key, |status| {
                    status.set_phase(AttemptNodePhase::Cleaned);
                });
                if let Some(slot) = self.slot(key) {
                    *slot = Slot::Cleaned;
                }
                self.reconcile(env);
            }
            Some(At::Ends | At::Agrees | At::Barrier | At::Runs | At::Rests) | None => {}
        }
    }

    /// Removes the output of a stopped trial when told to. Returns whether the preparation can go
    /// on.
    fn reset_output(&mut self, env: &mut Env, key: &AttemptKey) -> bool {
        let Some(record) = self.disk.records.get(key).filter(|it| !it.prepared) else {
            return true;
        };
        let order = record.assignment.output_reset();
        if order == OutputReset::Remove && !record.status.has_reset_output {
            if let Some(wrong) = env.witness.trials.removed(&record.assignment) {
                env.witness.accuse(|| wrong);
            }
            self.show(env, key, |status| status.has_reset_output = true);
        }
        order == OutputReset::Unspecified
    }

    fn prepared(&mut self, env: &mut Env, key: &AttemptKey) {
        if !self.reset_output(env, key) || !self.choose_image(env, key) {
            return self.put(key, At::Agrees);
        }
        let fails = env.chance(10) && env.conditions.bad_host.is_none();
        let is_new = self.disk.records.get(key).is_some_and(|it| !it.prepared);
        if is_new && self.spoil(env, key) {
            return;
        }
        let index = u32::try_from(self.index).unwrap_or(0);
        let Some(record) = self.disk.records.get_mut(key) else {
            return;
        };
        // Nodes rarely join a running attempt, so their preparation fails more often.
        let own = record
            .assignment
            .nodes
            .get(record.assignment.node_index as usize);
        let fails = fails || own.is_some_and(|part| part.join.is_some() && part.epoch % 3 == 0);
        if !record.prepared && self.is_full {
            return self.fail(env, key, "NodeError", None);
        }
        if !record.prepared && fails {
            return self.fail(env, key, "MountFailed", None);
        }
        record.prepared = true;
        let master = record.assignment.node_index == 0;
        if record.assignment.phase() == AttemptPhase::Run || record.launched {
            return self.launch(env, key);
        }
        self.put(key, At::Barrier);
        self.show(env, key, |status| {
            status.set_phase(AttemptNodePhase::Prepared);
            status.rendezvous_port = if master { 40_000 + index } else { 0 };
        });
    }

    fn launch(&mut self, env: &mut Env, key: &AttemptKey) {
        let Some(record) = self.disk.records.get_mut(key) else {
            return;
        };
        record.launched = true;
        let assignment = record.assignment.clone();
        if let Some(image) = &record.status.image {
            env.witness.image_used(&assignment.job, &key.uid, &image.id);
        }
        if let Some(wrong) = env.witness.trials.launched(&assignment) {
            env.witness.accuse(|| wrong);
        }
        self.put(key, At::Runs);
        self.start_task(env, key, &assignment);
        self.show(env, key, |status| {
            status.set_phase(AttemptNodePhase::Running);
        });
        self.stand_by(env, key);
    }
}
