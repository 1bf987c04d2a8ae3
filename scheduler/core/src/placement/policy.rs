//! The scheduling policy of a cluster with every default filled in.

use prost_types::Duration;
use trainyard_proto::v1::{Cluster, QueueOrder};

/// Jobs that hold a reservation where the cluster does not say.
const DEFAULT_DEPTH: u32 = 4;
/// Seconds after which GPU-time counts half where the cluster does not say.
const DEFAULT_HALF_LIFE_S: i64 = 7 * 24 * 3600;
/// Seconds by which the run time of a job lowers its position at most where the cluster does not
/// say.
const DEFAULT_SET_BACK_S: i64 = 90 * 24 * 3600;
/// Seconds for which a job is left alone where the cluster does not say.
const DEFAULT_RUN_TIME_S: i64 = 600;
/// The longest time limit of a short job where the cluster does not say, in seconds.
const DEFAULT_SHORT_S: i64 = 600;

/// How a cluster works off its queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Policy {
    /// Which job goes first among those of one priority.
    pub(crate) order: QueueOrder,
    /// Jobs that hold a reservation; 0: the first that does not fit holds up the queue.
    pub(crate) depth: usize,
    /// Seconds after which GPU-time counts half.
    pub(crate) half_life: i64,
    /// Seconds by which the run time of a job lowers its position at most.
    pub(crate) max_set_back: i64,
    /// The longest time limit of a short job, and the length of a trial, in seconds; 0: no job
    /// starts out of turn.
    pub(crate) short: i64,
    /// Whether running jobs are preempted for those of a higher priority.
    pub(crate) preempts_by_priority: bool,
    /// Seconds for which a running job cannot be preempted.
    pub(crate) minimum_run_time: i64,
}

impl Policy {
    /// Of this cluster.
    pub(crate) fn of(cluster: &Cluster) -> Self {
        let settings = cluster.scheduling_policy.unwrap_or_default();
        let order = match settings.order() {
            QueueOrder::Unspecified => QueueOrder::Fairshare,
            order => order,
        };
        let preemption = settings.preemption.unwrap_or_default();
        let run_time = seconds(preemption.minimum_run_time, DEFAULT_RUN_TIME_S);
        let depth = settings.backfill_depth.unwrap_or(DEFAULT_DEPTH);
        // Only a reservation protects a job from a stream of short ones.
        let has_short_jobs = order != QueueOrder::Fifo && depth > 0;
        Self {
            order,
            short: if has_short_jobs {
                seconds(settings.short_job_time, DEFAULT_SHORT_S)
            } else {
                0
            },
            depth: usize::try_from(depth).unwrap_or(usize::MAX),
            half_life: seconds(settings.half_life, DEFAULT_HALF_LIFE_S).max(1),
            max_set_back: seconds(settings.max_set_back, DEFAULT_SET_BACK_S),
            preempts_by_priority: preemption.by_priority,
            minimum_run_time: run_time,
        }
    }
}

fn seconds(set: Option<Duration>, default: i64) -> i64 {
    set.map_or(default, |duration| duration.seconds)
}
