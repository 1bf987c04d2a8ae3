//! The times of a cluster's idle-GPU policy, and the wording of its warning.

use prost_types::Timestamp;
use trainyard_proto::v1::{Attempt, Cluster, IdleGpus, Job};

use crate::text::time;

/// The warning time of a cluster that sets neither it nor a timeout.
const DEFAULT_WARNING_S: i64 = 1_800;

/// Seconds of idle time after which a job of this cluster gets a warning. `None` if it gets none.
#[must_use]
pub fn warning_seconds(cluster: &Cluster) -> Option<u32> {
    let policy = cluster.idle_gpu_policy.as_ref();
    let warning = policy.and_then(|it| it.warning).map(|it| it.seconds);
    let seconds = match (warning, policy.and_then(|it| it.timeout)) {
        (None | Some(0), Some(timeout)) => timeout.seconds / 2,
        (None, None) if cluster.watches_by_default => DEFAULT_WARNING_S,
        (seconds, _) => seconds?,
    };
    u32::try_from(seconds).ok().filter(|it| *it > 0)
}

/// The current warning of a job.
#[must_use]
pub fn of(job: &Job) -> Option<&IdleGpus> {
    of_attempt(job.attempts.last()?)
}

/// The warning of an attempt, whether all or only some of its GPUs are idle.
#[must_use]
pub fn of_attempt(attempt: &Attempt) -> Option<&IdleGpus> {
    let partly = attempt.partly_idle_gpus.as_deref();
    attempt.idle_gpus.as_deref().or(partly)
}

/// The warning, for the job's owner.
#[must_use]
pub fn describe(idle: &IdleGpus) -> String {
    let since = whole_seconds(idle.start_time.unwrap_or_default());
    if idle.idle_count > 0 {
        let (count, held) = (idle.idle_count, idle.held_count);
        let verb = if count == 1 { "has" } else { "have" };
        return format!(
            "{count} of the job's {held} GPUs {verb} been idle since {since}. The job is not stopped for this; check that it starts a \
             process for each GPU, or request fewer GPUs."
        );
    }
    let consequence = match idle.stop_time.map(whole_seconds) {
        None => "Cancel the job if you no longer need them.".to_owned(),
        Some(_) if idle.would_be_stopped => {
            "The job would have been stopped for a queued job, but the cluster's policy is a dry run.".to_owned()
        }
        Some(at) if idle.dry_run => format!(
            "From {at} the job would be stopped for a queued job that needs them, but the cluster's policy is a dry run."
        ),
        Some(at) => format!(
            "Unless the job uses them again, it can be stopped from {at} for a queued job that needs them."
        ),
    };
    format!("All GPUs of the job have been idle since {since}. {consequence}")
}

fn whole_seconds(at: Timestamp) -> String {
    time::readable(&at)
}
