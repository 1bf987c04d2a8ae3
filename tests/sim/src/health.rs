//! Hosts that temporarily cannot run jobs, because their disk is full or something is missing, and
//! how their agents report that.

use trainyard_agent::layout::AttemptKey;
use trainyard_proto::v1::{
    AttemptNodePhase, BatchAiError, NameValuePair, NodeCondition, NodeConditionSeverity,
};

use crate::clock::SECOND;
use crate::conditions::BadHost;
use crate::env::Env;
use crate::event::{Event, Fault};
use crate::host::{At, Host};

impl Host {
    /// Something takes all room of its disk for a while. Some agents notice only by the jobs that
    /// fail.
    pub(crate) fn fill(&mut self, env: &mut Env) {
        let index = self.index;
        self.is_full = true;
        self.knows_full = env.rng.bool();
        env.note(|| format!("the disk of n{index} is full"));
        let delay = env.between(SECOND, 30 * SECOND);
        env.after(delay, Event::Fault(Fault::HostRoom(index)));
        self.report(env);
    }

    /// There is room again.
    pub(crate) fn make_room(&mut self, env: &mut Env) {
        self.is_full = false;
        self.report(env);
    }

    /// Fails an attempt that is about to start, if this is the bad host. Returns whether it did.
    pub(crate) fn spoil(&mut self, env: &mut Env, key: &AttemptKey) -> bool {
        let is_bad = |bad: &BadHost| bad.index == self.index && !env.healed;
        let Some(bad) = env.conditions.bad_host.filter(is_bad) else {
            return false;
        };
        // There is no evidence against the only node of a cluster.
        let nodes = env.witness.with_state(|state| state.nodes("", usize::MAX));
        if nodes.iter().filter(|node| !node.cluster.is_empty()).count() < 2 {
            return false;
        }
        if bad.starts_programs {
            self.fail(env, key, "JobFailed", Some(127))
        } else {
            self.fail(env, key, "LaunchError", None)
        }
        true
    }

    /// What its agent finds wrong with it.
    pub(crate) fn conditions(&self) -> Vec<NodeCondition> {
        let full = (self.is_full && self.knows_full).then(|| NodeCondition {
            name: "DiskFull".to_owned(),
            severity: NodeConditionSeverity::Error.into(),
            message: "the disk is full".to_owned(),
            tolerated: false,
            ..Default::default()
        });
        let outage = self.knows_outage.then(storage_hangs);
        full.into_iter().chain(outage).collect()
    }

    pub(crate) fn fail(
        &mut self,
        env: &mut Env,
        key: &AttemptKey,
        code: &str,
        exit_code: Option<i32>,
    ) {
        let time = self.clock.wall(env.now);
        let node = NameValuePair {
            name: "node".to_owned(),
            value: format!("nodes/n{}", self.node),
        };
        self.put(key, At::Rests);
        self.show(env, key, |status| {
            if status.errors.is_empty() {
                status.exit_code = exit_code;
                status.failure_time = Some(time);
            }
            status.errors.push(BatchAiError {
                code: code.to_owned(),
                details: vec![node],
                ..BatchAiError::default()
            });
            status.set_phase(AttemptNodePhase::Failed);
        });
    }
}

/// What an agent reports while the storage hangs.
fn storage_hangs() -> NodeCondition {
    NodeCondition {
        name: "StorageHangs".to_owned(),
        severity: NodeConditionSeverity::Warning.into(),
        message: "the storage is not responding".to_owned(),
        ..NodeCondition::default()
    }
}
