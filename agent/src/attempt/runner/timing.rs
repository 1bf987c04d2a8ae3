//! Measures the run time and the time limit of an attempt with the host's monotonic clock.
//!
//! The node only reports that the limit is reached. The leader ends the attempt, because it knows
//! about the other nodes.

use std::sync::Arc;
use std::time::Duration;

use trainyard_proto::v1::{Assignment, JobConstraints};

use super::Runner;
use crate::os::clock;

/// Seconds that a job may run if it names no limit.
const DEFAULT_LIMIT_S: i64 = 7 * 86_400;
/// Time for exits to arrive that happened while the agent was stopped or restarting.
const CATCH_UP: Duration = Duration::from_millis(200);
const SECOND_NS: u64 = 1_000_000_000;

/// The time limit of a job, in seconds.
pub(super) fn limit_s(constraints: Option<&JobConstraints>) -> i64 {
    let limit = constraints.and_then(|constraints| constraints.max_wall_clock_time);
    limit.map_or(DEFAULT_LIMIT_S, |limit| limit.seconds)
}

/// The time limit of an assignment, in seconds.
pub(in crate::attempt) fn limit_of(assignment: &Assignment) -> u32 {
    let spec = assignment.spec.as_ref();
    let limit_s = limit_s(spec.and_then(|spec| spec.constraints.as_deref()));
    u32::try_from(limit_s.max(0)).unwrap_or(u32::MAX)
}

impl Runner {
    /// The moment from which the time limit counts.
    pub(super) fn limit_start_ns(&self) -> Option<u64> {
        self.progress.limit_start_ns.or(self.progress.begun_ns)
    }

    /// That moment and the end of the present limit, in seconds since 1970.
    pub(super) fn start_and_deadline(&self) -> Option<(u64, u64)> {
        let age_ms = clock::boottime_ns().saturating_sub(self.limit_start_ns()?) / 1_000_000;
        let start = clock::unix_ms().saturating_sub(age_ms) / 1_000;
        let limit = limit_of(&self.goal.borrow().assignment);
        Some((start, start + u64::from(limit)))
    }

    /// Records how long this node took to prepare, unless an earlier agent has.
    pub(super) fn measure_preparation(&mut self) {
        let seconds = &mut self.progress.status.preparation_seconds;
        if let (0, Some(begun_ns)) = (*seconds, self.progress.begun_ns) {
            let took = clock::boottime_ns()
                .saturating_sub(begun_ns)
                .div_ceil(SECOND_NS);
            *seconds = u32::try_from(took).unwrap_or(u32::MAX);
        }
    }

    /// Counts only the slowest node's preparation against the time limit. Any longer wait at the
    /// barrier was for the schedulers, or for an agent that was out of reach.
    pub(super) fn discount_wait(&mut self) {
        let slowest_ns = u64::from(self.assignment.preparation_seconds) * SECOND_NS;
        if slowest_ns == 0
            || self.progress.status.preparation_seconds == 0
            || self.progress.launched
        {
            return;
        }
        let start_ns = clock::boottime_ns().saturating_sub(slowest_ns);
        let seconds =
            start_ns.saturating_sub(self.progress.begun_ns.unwrap_or(start_ns)) / SECOND_NS;
        if seconds > 0 {
            self.progress.limit_start_ns = Some(start_ns);
            self.host.observed.set_time_limit_reached(&self.key, false);
            self.log.line(&format!(
                "{seconds} s of waiting do not count against the time limit"
            ));
        }
    }

    /// Reports the time limit when it changes or is reached, and never completes. Poll it only
    /// while no exit of a task is waiting to be handled.
    pub(super) fn watch_time_limit(&self) -> impl Future<Output = !> + use<> {
        let begun_ns = self.limit_start_ns().unwrap_or_else(clock::boottime_ns);
        let (host, key, mut goal) = (Arc::clone(&self.host), self.key.clone(), self.goal.clone());
        async move {
            loop {
                let limit_s = limit_of(&goal.borrow().assignment);
                host.observed.set_time_limit(&key, limit_s);
                let reached = async {
                    let elapsed =
                        Duration::from_nanos(clock::boottime_ns().saturating_sub(begun_ns));
                    let limit = Duration::from_secs(limit_s.into());
                    tokio::time::sleep(limit.saturating_sub(elapsed)).await;
                    tokio::time::sleep(CATCH_UP).await;
                    host.observed.set_time_limit_reached(&key, true);
                    std::future::pending::<!>().await
                };
                let changed = async {
                    let changed = goal.wait_for(|goal| limit_of(&goal.assignment) != limit_s);
                    changed.await.is_ok()
                };
                tokio::select! {
                    biased;
                    true = changed => {}
                    never = reached => return never,
                }
            }
        }
    }

    /// Extends the run time up to `end_ns`, or up to now.
    pub(super) fn count_run_time(&mut self, end_ns: Option<u64>) {
        // The clock restarts at each boot.
        let same_boot = self.progress.boot_id == self.host.boot_id;
        if let Some(begun_ns) = self.progress.begun_ns.filter(|_| same_boot) {
            let end_ns = end_ns.unwrap_or_else(clock::boottime_ns);
            let ran = Duration::from_millis(end_ns.saturating_sub(begun_ns) / 1_000_000);
            let run_time = &mut self.progress.status.run_time;
            *run_time = (*run_time).max(Some(ran));
        }
    }
}
