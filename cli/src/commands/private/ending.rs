//! Decides when a private site ends, and queues its running jobs again before Slurm would kill
//! them.
//!
//! ```text
//! no more starts ── warning time ──► jobs are stopped ── grace time ──► ── margin ──► Slurm's time limit
//! ```

use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::sleep;
use tonic::Status;
use trainyard_proto::v1::{
    AttemptNodePhase, AttemptNodeStatus, ChangeJobsRequest, Job, JobAction, JobChange,
    JobConstraints,
};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::text::duration::length;

use super::claim::{Claim, STOP};
use super::resources;
use super::slurm::{JobState, SlurmJob};
use crate::api::Api;

const TICK: Duration = Duration::from_secs(2);
/// How often Slurm is polled, because its administrators can change the time limit.
const SLURM_PAUSE: Duration = Duration::from_secs(60);
/// The scheduler's default grace time, and the time for the daemons to stop.
const DEFAULT_GRACE_S: u64 = 10;
const MARGIN_S: u64 = 10;

/// The decision to end.
pub(super) struct Ending {
    pub(super) reason: String,
    /// Seconds until the running jobs are stopped.
    pub(super) stop_s: u64,
}

/// The longest warning time and grace time of the running jobs.
#[derive(Debug, Clone, Copy)]
struct Needs {
    warning_s: u64,
    grace_s: u64,
}

impl Needs {
    fn of(jobs: &[Job]) -> Self {
        let longest = |time: fn(&JobConstraints) -> Option<prost_types::Duration>| {
            let all = jobs
                .iter()
                .filter_map(|job| time(job.spec.as_ref()?.constraints.as_ref()?));
            all.map(|time| time.seconds.unsigned_abs())
                .max()
                .unwrap_or(0)
        };
        Self {
            warning_s: longest(|constraints| constraints.warning_time),
            grace_s: longest(|constraints| constraints.stop_grace_time).max(DEFAULT_GRACE_S),
        }
    }

    /// Seconds until jobs must be stopped, and whether the ending must start. Jobs get at least
    /// half of a short allocation for work.
    fn plan(self, used_s: u64, left_s: u64) -> (u64, bool) {
        let total_s = used_s + left_s;
        let stop_s = left_s.saturating_sub((self.grace_s + MARGIN_S).min(total_s / 3));
        (
            stop_s,
            stop_s <= self.warning_s + 2 * TICK.as_secs() && left_s <= total_s / 2,
        )
    }
}

/// When the allocation ends, if it has a time limit.
pub(super) fn end_of(state: JobState) -> Option<Instant> {
    match state {
        JobState::Running(left_s) => Instant::now().checked_add(Duration::from_secs(left_s?)),
        JobState::Ending | JobState::Ended => Some(Instant::now()),
    }
}

/// Keeps the end up to date. While Slurm does not respond, the last one holds.
pub(super) async fn follow_limit(job: &SlurmJob, end: &watch::Sender<Option<Instant>>) -> ! {
    loop {
        sleep(SLURM_PAUSE).await;
        if let Ok(state) = job.state().await {
            end.send_replace(end_of(state));
        }
    }
}

/// Waits until the time limit is near, the user asks for the end, or no job has run for `idle_s`
/// seconds (0: never).
pub(super) async fn due(
    api: &Api,
    claim: &Claim,
    end: &watch::Sender<Option<Instant>>,
    idle_s: u64,
) -> Ending {
    let started = Instant::now();
    let (mut active, mut idle_since) = (started, None);
    loop {
        sleep(TICK).await;
        let (Ok(jobs), Ok(nodes)) = (
            resources::jobs(api, "running").await,
            api.all_nodes("").await,
        ) else {
            active = Instant::now();
            continue;
        };
        // A short job can start and end between two polls.
        let latest = nodes
            .iter()
            .filter_map(|node| Some(node.idle_since?.seconds))
            .max();
        if std::mem::replace(&mut idle_since, latest) != latest
            || nodes.iter().any(|node| !node.attempts.is_empty())
        {
            active = Instant::now();
        }
        let needs = Needs::of(&jobs);
        let left_s = end
            .borrow()
            .map(|end| end.saturating_duration_since(Instant::now()).as_secs());
        let (stop_s, is_near) = left_s.map_or((u64::MAX, false), |left_s| {
            needs.plan(started.elapsed().as_secs(), left_s)
        });
        let id = claim.job.id;
        let (reason, stop_s) = if is_near {
            (format!("the time of Slurm job {id} is up"), stop_s)
        } else if claim.read(STOP).is_some() {
            (
                format!("Slurm job {id} was asked to stop"),
                stop_s.min(needs.warning_s),
            )
        } else if idle_s > 0 && active.elapsed().as_secs() >= idle_s {
            (
                format!("Slurm job {id} had nothing to run for {}", length(idle_s)),
                0,
            )
        } else {
            continue;
        };
        return Ending { reason, stop_s };
    }
}

/// Waits until the drained nodes are empty. Jobs that have answered their warning need not wait for
/// the deadline.
pub(super) async fn vacate(api: &Api) -> Result<(), Status> {
    while api
        .all_nodes("")
        .await?
        .iter()
        .any(|node| !node.attempts.is_empty())
    {
        let jobs = resources::jobs(api, "running").await?.into_iter();
        let names: Vec<String> = jobs
            .filter(has_exited_after_warning)
            .map(|job| job.name)
            .collect();
        if !names.is_empty() {
            let change = JobChange {
                action: JobAction::Requeue.into(),
                ..JobChange::default()
            };
            // If this fails, the deadline has the same effect.
            let _ = api
                .change_jobs(ChangeJobsRequest {
                    names,
                    change: Some(change),
                    ..ChangeJobsRequest::default()
                })
                .await;
        }
        sleep(TICK / 2).await;
    }
    Ok(())
}

fn has_exited_after_warning(job: &Job) -> bool {
    let nodes = || {
        job.attempts
            .last()
            .into_iter()
            .flat_map(|attempt| &attempt.nodes)
    };
    let statuses = || nodes().filter_map(|node| node.status.as_ref());
    let is_warned = |status: &AttemptNodeStatus| {
        status
            .errors
            .iter()
            .any(|error| error.code == ErrorCode::ExitedAfterWarning)
    };
    statuses().any(is_warned)
        && statuses().all(|status| {
            is_warned(status) || status.standby || status.phase() != AttemptNodePhase::Running
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEEDS: Needs = Needs {
        warning_s: 600,
        grace_s: 110,
    };

    #[test]
    fn jobs_get_their_warning_time_and_their_grace_time() {
        assert_eq!(NEEDS.plan(10_000, 800), (680, false));
        assert_eq!(NEEDS.plan(10_080, 720), (600, true));
        assert_eq!(NEEDS.plan(10_800, 0), (0, true));
    }

    #[test]
    fn half_of_a_short_allocation_is_left_for_work() {
        assert_eq!(NEEDS.plan(0, 120), (80, false));
        assert_eq!(NEEDS.plan(60, 60), (20, true));
    }
}
