//! How long a job is expected to run: by its own time limit, or else by what earlier jobs of its user took.
//!
//! Whatever is expected, no attempt runs for longer than its limit, which is seven days where the job names none. So every job that
//! waits for others has an end to wait for.

use std::sync::Arc;

use trainyard_proto::v1::{AttemptPhase, EstimateBasis, Job};

use crate::facts::{cluster_of, workspace_of};
use crate::ledger::RunTimes;
use crate::query::DEFAULT_WALL_CLOCK_S;
use crate::quota::gpus_held;
use crate::state::State;

/// Seconds that a job is taken to run when nothing is known of it.
const GUESS_S: i64 = 3600;
/// Seconds that a job takes to end when it is told to, if it has no grace time of its own.
const ENDING_S: i64 = 30;

/// See the module. All in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Length {
    /// Then the schedulers end it.
    pub(crate) limit: i64,
    /// Its own grace time after that, if it is longer than jobs usually take to stop.
    pub(crate) grace: i64,
    /// How long its nodes count as taken once it has started.
    pub(crate) expected: i64,
    /// How long a gap must be for it to pass a reservation that is not firm.
    pub(crate) longest: i64,
    /// How long such jobs usually run, for the order of the queue.
    pub(crate) typical: i64,
    /// What `expected` rests on.
    pub(crate) basis: EstimateBasis,
}

impl Length {
    /// Of a job that holds so many GPUs in all.
    pub(crate) fn of(state: &State, job: &Job, gpus: u32) -> Self {
        let habit = state
            .indexes
            .habits
            .habit(workspace_of(&job.name), &job.user);
        let learned = habit.and_then(|habit| habit.run_times(gpus));
        Self::after(learned, own_limit(job)).with_grace_of(job)
    }

    /// Adds the grace time of this job.
    pub(super) fn with_grace_of(self, job: &Job) -> Self {
        let constraints = job.spec.as_ref().and_then(|spec| spec.constraints.as_ref());
        let own = constraints
            .and_then(|it| it.stop_grace_time)
            .map(|it| it.seconds);
        Self {
            grace: own.filter(|seconds| *seconds > ENDING_S).unwrap_or(0),
            ..self
        }
    }

    /// The longest that it can hold its nodes.
    pub(super) fn at_most(self) -> i64 {
        self.limit.saturating_add(self.grace)
    }

    /// Of a job with such a time limit of its own, given the run times of such jobs of its user. A limit never makes `longest` or `typical`
    /// greater than a longer limit would.
    pub(crate) fn after(learned: Option<RunTimes>, own: Option<i64>) -> Self {
        let limit = own.unwrap_or(DEFAULT_WALL_CLOCK_S);
        let longest = learned.map_or(limit, |it| it.longest.max(1).min(limit));
        let (expected, basis) = match (own, learned) {
            (Some(limit), _) => (limit, EstimateBasis::Limit),
            (None, Some(_)) => (longest, EstimateBasis::Learned),
            (None, None) => (GUESS_S, EstimateBasis::Guess),
        };
        let usual = learned.map_or(GUESS_S, |it| it.mean.clamp(1, DEFAULT_WALL_CLOCK_S));
        Self {
            limit,
            grace: 0,
            expected,
            longest,
            typical: usual.min(1 << limit_class(own)),
            basis,
        }
    }

    /// When an attempt that runs since `start` is expected to end; after `now`. One that has overrun its estimate is expected to overrun it
    /// by as much again, so that a job which is slightly late never looks later than one that has just started.
    fn end(self, start: i64, now: i64) -> i64 {
        let due = start.saturating_add(self.expected);
        let overrun = now.saturating_sub(due).max(0);
        // With a limit of its own this does not depend on the clock, which `Departures` counts on.
        let end = due.saturating_add(overrun.saturating_mul(2));
        end.min(start.saturating_add(self.limit))
            .max(now.saturating_add(1))
    }
}

/// The order of a queue compares time limits rounded up to a power of two seconds: this is the exponent.
pub(super) fn limit_class(own: Option<i64>) -> u32 {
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

/// An attempt that has not ended, as far as its end can be foreseen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) job: Arc<str>,
    /// Seconds since 1970.
    start: i64,
    ends: Ends,
}

/// What the end rests on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Ends {
    /// It has been told to end, and takes so many seconds at most.
    Soon(i64),
    /// The job has a time limit of so many seconds.
    ByLimit(i64),
    /// Only earlier jobs of the user with so many GPUs can tell.
    AsEarlier(Earlier),
}

/// The earlier jobs by which one without a time limit is judged.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Earlier {
    pub(super) user: Arc<str>,
    /// Their workspace, unless it is the cluster's.
    pub(super) workspace: Option<Arc<str>>,
    pub(super) gpus: u32,
}

impl Run {
    /// Of the latest attempt of a job. `user`: its user, the same text for all that runs of him on the cluster.
    pub(crate) fn of(name: &Arc<str>, job: &Job, user: impl FnOnce() -> Arc<str>) -> Self {
        let attempt = job.attempts.last();
        let constraints = job.spec.as_ref().and_then(|spec| spec.constraints.as_ref());
        let ends = if attempt.is_some_and(|attempt| attempt.phase() == AttemptPhase::Stop) {
            let own = constraints.and_then(|constraints| constraints.stop_grace_time);
            Ends::Soon(own.map_or(ENDING_S, |grace| grace.seconds.max(ENDING_S)))
        } else if let Some(limit) = own_limit(job) {
            Ends::ByLimit(limit)
        } else {
            let workspace = workspace_of(name);
            Ends::AsEarlier(Earlier {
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

    /// When it began, and what its end rests on.
    pub(super) fn ends(&self) -> (i64, &Ends) {
        (self.start, &self.ends)
    }

    /// When it is expected to end, after `now`, and what that rests on. `learned`: how long earlier jobs ran.
    pub(super) fn end(
        &self,
        now: i64,
        learned: impl FnOnce(&Earlier) -> Option<RunTimes>,
    ) -> (i64, EstimateBasis) {
        self.ends.foresee(now, learned).end(self.start, now)
    }
}

/// What is known of the ends of several attempts, whenever each began.
#[derive(Debug, Clone, Copy)]
pub(super) enum Foreseen {
    /// They are told to end, and are gone by then.
    At(i64),
    /// They take so long.
    After(Length),
}

impl Ends {
    /// See [`Run::end`].
    pub(super) fn foresee(
        &self,
        now: i64,
        learned: impl FnOnce(&Earlier) -> Option<RunTimes>,
    ) -> Foreseen {
        match self {
            Self::Soon(left) => Foreseen::At(now.saturating_add(*left)),
            Self::ByLimit(limit) => Foreseen::After(Length::after(None, Some(*limit))),
            Self::AsEarlier(earlier) => Foreseen::After(Length::after(learned(earlier), None)),
        }
    }
}

impl Foreseen {
    /// When one that began at `start` ends, and what that rests on.
    pub(super) fn end(self, start: i64, now: i64) -> (i64, EstimateBasis) {
        match self {
            Self::At(at) => (at, EstimateBasis::Limit),
            Self::After(length) => (length.end(start, now), length.basis),
        }
    }
}
