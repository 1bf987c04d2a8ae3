//! What the end of a running attempt depends on: its time limit, its grace time, or the run times
//! of its user's earlier jobs.

use std::sync::Arc;

use trainyard_proto::v1::{AttemptPhase, Job};
use trainyard_shared::job::trial;

use crate::model::job::{DEFAULT_WALL_CLOCK_S, cluster_of, gpus_held, is_underway, workspace_of};

/// Seconds that a job takes to end when it is told to, if it has no grace time of its own.
pub(crate) const ENDING_S: i64 = 30;

/// The order of a queue compares time limits rounded up to a power of two seconds: this is the
/// exponent.
pub(crate) fn limit_class(own: Option<i64>) -> u32 {
    let limit = own
        .unwrap_or(DEFAULT_WALL_CLOCK_S)
        .clamp(1, DEFAULT_WALL_CLOCK_S);
    limit.unsigned_abs().next_power_of_two().ilog2()
}

/// The job's own time limit in seconds.
pub(crate) fn own_limit(job: &Job) -> Option<i64> {
    let constraints = job.spec.as_ref()?.constraints.as_ref()?;
    let limit = constraints.max_wall_clock_time?;
    Some(limit.seconds.max(1))
}

/// The seconds that the job's latest attempt may run, if it is a trial.
fn trial_limit(job: &Job) -> Option<i64> {
    let trial = job.attempts.last().filter(|last| trial::is_trial(last))?;
    Some(
        own_limit(job)
            .unwrap_or(i64::MAX)
            .min(trial.trial_seconds.into()),
    )
}

/// The second in which the time of the job's running trial is over.
pub(crate) fn trial_end(job: &Job) -> Option<i64> {
    let trial = job.attempts.last();
    let trial = trial.filter(|last| trial::is_trial(last) && is_underway(last))?;
    let start = trial.start_time?;
    let start = start.seconds.saturating_add((start.nanos > 0).into());
    Some(start.saturating_add(trial.trial_seconds.into()))
}

/// An attempt that has not ended, as far as its end can be foreseen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) job: Arc<str>,
    /// Seconds since 1970.
    pub(crate) start: i64,
    pub(crate) ends: EndBasis,
}

impl Run {
    /// For the latest attempt of a job. `user` returns the name that all of the user's running jobs
    /// on the cluster share.
    pub(crate) fn of(name: &Arc<str>, job: &Job, user: impl FnOnce() -> Arc<str>) -> Self {
        let attempt = job.attempts.last();
        let constraints = job.spec.as_ref().and_then(|spec| spec.constraints.as_ref());
        let ends = if attempt.is_some_and(|attempt| attempt.phase() == AttemptPhase::Stop) {
            let own = constraints.and_then(|constraints| constraints.stop_grace_time);
            EndBasis::Soon(own.map_or(ENDING_S, |grace| grace.seconds.max(ENDING_S)))
        } else if let Some(limit) = trial_limit(job).or(own_limit(job)) {
            EndBasis::ByLimit(limit)
        } else {
            let workspace = workspace_of(name);
            EndBasis::AsEarlier(EarlierJobs {
                user: user(),
                workspace: (workspace != workspace_of(cluster_of(job))).then(|| workspace.into()),
                gpus: u32::try_from(gpus_held(job)).unwrap_or(u32::MAX),
            })
        };
        let start = attempt.and_then(|attempt| attempt.start_time);
        Self {
            job: Arc::clone(name),
            start: start.unwrap_or_default().seconds,
            ends,
        }
    }

    /// The start time, and the basis for estimating the end.
    pub(crate) fn ends(&self) -> (i64, &EndBasis) {
        (self.start, &self.ends)
    }
}

/// What the end rests on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EndBasis {
    /// It has been told to end, and takes so many seconds at most.
    Soon(i64),
    /// The job has a time limit of so many seconds.
    ByLimit(i64),
    /// Only earlier jobs of the user with so many GPUs can tell.
    AsEarlier(EarlierJobs),
}

/// The earlier jobs by which one without a time limit is judged.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EarlierJobs {
    pub(crate) user: Arc<str>,
    /// Their workspace, unless it is the cluster's.
    pub(crate) workspace: Option<Arc<str>>,
    pub(crate) gpus: u32,
}
