//! Decides which attempts have reached their time limit (`constraints.maxWallClockTime`).
//!
//! The nodes measure the time, each with its monotonic clock. An attempt is overdue once every node
//! that is still working on it has reported the limit. So no wall clock matters, and a node that is
//! out of reach is waited for: its tasks may have exited in time.

use prost_types::Timestamp;
use trainyard_proto::v1::{Attempt, Job};
use trainyard_store::v1::{ApplyPlan, TerminateCause, TerminateJob};

use crate::model::job::{is_underway, limit_s};
use crate::model::run_time::trial_end;
use crate::model::sets::is_service;
use crate::model::time;
use crate::rules::idle_gpus::is_overdue;
use crate::rules::job_limits::reached_limit;
use crate::state::State;

/// The commands that stop the jobs whose attempt has run for too long.
pub fn overdue(state: &State) -> Vec<TerminateJob> {
    let overdue = state.limited().filter(|running| {
        reached_limit(running.attempt, running.limit_ms) == Some(true)
            && !ends_with_other_job(state, running.job)
    });
    let terminate = |running: Limited<'_>| TerminateJob {
        name: running.job.name.clone(),
        cause: TerminateCause::WallClock.into(),
        uid: running.job.uid.clone(),
    };
    overdue.map(terminate).collect()
}

/// Whether this is a service, and another job of its set runs with a limit that is no longer. That
/// job may have restarted alone, and its retries must decide what follows.
fn ends_with_other_job(state: &State, job: &Job) -> bool {
    is_service(job)
        && state.open_jobs_of_set(job).any(|other| {
            !is_service(other)
                && limit_s(other) <= limit_s(job)
                && other.attempts.last().is_some_and(is_underway)
        })
}

impl State {
    /// Attempts that run, or are about to, with their limits.
    pub(crate) fn limited(&self) -> impl Iterator<Item = Limited<'_>> {
        self.indexes.runs.names().filter_map(|name| {
            let job = self.jobs.open(name)?;
            let attempt = job.attempts.last()?;
            if !is_underway(attempt) {
                return None;
            }
            Some(Limited {
                job,
                attempt,
                start: attempt.start_time?,
                limit_ms: limit_s(job).saturating_mul(1_000),
            })
        })
    }
}

/// Removes from a plan the evictions, idle stops and ends of trials whose deadline has not passed
/// at `now`, the time of the majority of the schedulers.
pub fn postpone_evictions(state: &State, plan: &mut ApplyPlan, now: &Timestamp) {
    let is_due = |name: &str| state.jobs.open(name).is_some_and(|it| is_overdue(it, now));
    if !plan.idle_stops.iter().all(|stop| is_due(&stop.job)) {
        plan.idle_stops.clear();
    }
    plan.trial_ends.retain(|end| {
        let time = state.jobs.open(&end.job).and_then(trial_end);
        time.is_some_and(|time| time <= now.seconds)
    });
    plan.preemptions.retain(|preemption| {
        state.nodes.get(&preemption.node).is_none_or(|node| {
            let mut deadlines = node.reservations.iter().filter_map(|it| it.deadline);
            deadlines.any(|deadline| time::passed(&deadline, now))
        })
    });
}

/// An attempt that may run for so long.
pub(crate) struct Limited<'a> {
    pub(crate) job: &'a Job,
    pub(crate) attempt: &'a Attempt,
    pub(crate) start: Timestamp,
    pub(crate) limit_ms: u64,
}
