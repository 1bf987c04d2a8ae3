//! Run times and time limits as a host measures them, and what the witness demands of both.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prost_types::Timestamp;
use trainyard_agent::supervisor::reconcile::AttemptKey;
use trainyard_core::levels::Level;
use trainyard_proto::v1::{AttemptNodePhase, AttemptPhase, Job, JobSpec};

use crate::clock::{MS, Nanos, SECOND};
use crate::env::Env;
use crate::event::AgentStep;
use crate::host::{At, Host};

fn limit_ns(spec: Option<&JobSpec>) -> Option<u64> {
    let limit = spec?.constraints.as_ref()?.max_wall_clock_time?;
    Some(u64::try_from(limit.seconds).ok()? * SECOND)
}

impl Host {
    /// Reports the time limit of an attempt if it is reached, and otherwise looks again then.
    pub(crate) fn watch_time_limit(&mut self, env: &mut Env, key: &AttemptKey) {
        let works = matches!(self.at(key), Some(At::Prepares | At::Barrier | At::Runs));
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

/// What really happened to attempts, in true time.
#[derive(Debug, Default)]
pub(crate) struct Timing {
    starts: BTreeMap<AttemptKey, Nanos>,
    /// Attempts with a task that exited before the limit.
    in_time: BTreeSet<AttemptKey>,
    /// Attempts from before the feature level at which the nodes' measurements count.
    unmeasured: BTreeSet<AttemptKey>,
}

impl Timing {
    fn started(&mut self, key: &AttemptKey, now: Nanos) {
        self.starts.entry(key.clone()).or_insert(now);
    }

    /// What is wrong with the times of a job's latest attempt, if anything. Clocks of hosts run up to 5 % fast.
    pub(crate) fn judge(&mut self, job: &Job, level: Level, now: Nanos) -> Option<String> {
        let attempt = job.attempts.last()?;
        let key = AttemptKey {
            uid: job.uid.clone(),
            attempt: attempt.number,
        };
        if level < Level::NODE_CLOCKS {
            self.unmeasured.insert(key.clone());
        }
        if self.unmeasured.contains(&key) {
            return None;
        }
        let elapsed = self.starts.get(&key).map_or(0, |start| now - start);
        let most = elapsed + elapsed / 16;
        let first_error = attempt.errors.first();
        if first_error.is_some_and(|error| error.code == "JobWallClockTimeExceeded") {
            if limit_ns(job.spec.as_ref()).is_none_or(|limit| most < limit) {
                return Some(format!(
                    "{} reached its time limit after {} ms",
                    job.name,
                    elapsed / MS
                ));
            }
            if attempt.nodes.len() == 1 && self.in_time.contains(&key) {
                return Some(format!(
                    "{} exited in time and failed for its limit",
                    job.name
                ));
            }
        }
        let mut statuses = attempt.nodes.iter().map(|node| node.status.as_ref());
        let measured = statuses.all(|status| {
            status
                .is_some_and(|it| it.phase() == AttemptNodePhase::Cleaned && it.run_time.is_some())
        });
        let ms = |time: Timestamp| time.seconds * 1_000 + i64::from(time.nanos / 1_000_000);
        let ran_ms = ms(attempt.end_time?) - ms(attempt.start_time?);
        let plausible = -1_001..=i64::try_from(most / MS).ok()? + 1_001;
        (attempt.phase() == AttemptPhase::Ended && measured && !plausible.contains(&ran_ms)).then(
            || {
                format!(
                    "{} is said to have run {ran_ms} ms within {} ms",
                    job.name,
                    elapsed / MS
                )
            },
        )
    }
}
