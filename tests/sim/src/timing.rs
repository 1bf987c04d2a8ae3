//! Run times and time limits as a host measures them. [`crate::job_checks`] verifies them.

use std::time::Duration;

use trainyard_agent::layout::AttemptKey;

use crate::env::Env;
use crate::event::AgentStep;
use crate::host::{At, Host};
use crate::job_checks::limit_ns;

impl Host {
    /// Reports the time limit of an attempt if it is reached, and otherwise looks again then.
    pub(crate) fn watch_time_limit(&mut self, env: &mut Env, key: &AttemptKey) {
        let works = matches!(
            self.at(key),
            Some(At::Prepares | At::Agrees | At::Barrier | At::Runs)
        );
        let has_exited = self.shims.get(key).is_some_and(|shim| shim.end.is_some());
        let Some(record) = self.disk.records.get(key).filter(|_| works && !has_exited) else {
            return;
        };
        env.witness.timing.started(key, env.now);
        let Some(limit_ns) = limit_ns(record.assignment.spec.as_ref()) else {
            return;
        };
        match self.clock.when(record.begun_ns + limit_ns) {
            due if due > env.now => self.later(env, due - env.now, AgentStep::Limit(key.clone())),
            _ => self.show(env, key, |status| status.time_limit_reached = Some(true)),
        }
    }

    /// Fixes the run time of an attempt, unless it is known already.
    pub(crate) fn count_run_time(&mut self, key: &AttemptKey, end_ns: u64) {
        if let Some(record) = self.disk.records.get_mut(key)
            && record.boot == self.boot
            && record.status.run_time.is_none()
        {
            let ran = Duration::from_nanos(end_ns.saturating_sub(record.begun_ns));
            record.status.run_time = ran.try_into().ok();
        }
    }

    /// Tells the witness that a task exits without having been signalled.
    pub(crate) fn note_exit(&self, env: &mut Env, key: &AttemptKey) {
        if let Some(record) = self.disk.records.get(key)
            && let Some(limit_ns) = limit_ns(record.assignment.spec.as_ref())
            && self.now_ns(env) < record.begun_ns + limit_ns
        {
            env.witness.timing.in_time.insert(key.clone());
        }
    }
}
