//! The times after which a job counts as stalled, and how often it is polled for them.

use prost_types::Duration;
use trainyard_proto::v1::Job;
use trainyard_shared::job::stall;

use crate::model::job::cluster_of;
use crate::state::State;

/// Shortest time without progress that is reported, unless the cluster sets another.
const WARNING_MS: u64 = 300_000;
/// Polls within the shorter of the two times, and the bounds of their interval.
pub(super) const POLLS: u64 = 10;
const POLL_MS: (u64, u64) = (250, 30_000);
/// Longest interval for a job that fails on a NaN loss.
const NAN_POLL_MS: u64 = 2_000;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Settings {
    pub(super) timeout_ms: Option<u64>,
    /// Whether the timeout is the default, which no one has chosen.
    pub(super) is_default: bool,
    pub(super) warning_ms: u64,
    /// The shorter of the two, among all jobs of the job's set.
    pub(super) shortest_ms: u64,
    pub(super) fails_on_nan: bool,
}

impl Settings {
    pub(super) fn of(state: &State, job: &Job) -> Self {
        let own = Self::of_one(state, job);
        let of_set = state.open_jobs_of_set(job);
        let shortest = of_set
            .map(|peer| Self::of_one(state, peer).shortest_ms)
            .min();
        Self {
            shortest_ms: shortest.unwrap_or(own.shortest_ms),
            ..own
        }
    }

    fn of_one(state: &State, job: &Job) -> Self {
        let ms = |time: Duration| time.seconds.max(0).unsigned_abs().saturating_mul(1_000);
        let own = job.spec.as_ref().and_then(|it| it.constraints.as_deref());
        let cluster = state.clusters.get(cluster_of(job));
        let limits = cluster.and_then(|it| it.job_limits).unwrap_or_default();
        let timeout = own.and_then(|it| it.stall_timeout).or(limits.stall_timeout);
        let is_default = timeout.is_none();
        let timeout = timeout.or_else(|| cluster.and_then(stall::default_timeout));
        let timeout_ms = timeout.map(ms).filter(|ms| *ms > 0);
        let warning_ms = limits.stall_warning_time.map_or(WARNING_MS, ms);
        Self {
            timeout_ms,
            is_default,
            warning_ms,
            shortest_ms: warning_ms.min(timeout_ms.unwrap_or(u64::MAX)),
            fails_on_nan: own.is_some_and(|it| it.fail_on_nan),
        }
    }

    pub(super) fn interval_ms(self) -> u64 {
        let longest = if self.fails_on_nan {
            NAN_POLL_MS
        } else {
            POLL_MS.1
        };
        (self.shortest_ms / POLLS).clamp(POLL_MS.0, longest)
    }
}
