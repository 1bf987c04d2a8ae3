//! How long a job is expected to run: by its own time limit, or else by what earlier jobs of its user took.
//!
//! Whatever is expected, no attempt runs for longer than its limit, which is seven days where the job names none. So every job that
//! waits for others has an end to wait for.

use std::sync::Arc;

use trainyard_proto::v1::{AttemptPhase, EstimateBasis, Job};

use crate::facts::workspace_of;
use crate::query::DEFAULT_WALL_CLOCK_S;
use crate::quota::gpus_held;
use crate::state::State;

/// Seconds that a job is taken to run, for its place in the queue, when nothing is known of it.
const TYPICAL_S: i64 = 3600;
/// Percent of its time limit that a job is taken to run at most, for its place in the queue: people ask for more than they need. Of what
/// the limit has beyond the default one, the job is taken to run as much at least.
const USED_PERCENT: i64 = 40;
/// Seconds that a running job of which nothing is known is taken to run on at least.
const LEAST_LEFT_S: i64 = 3600;
/// Seconds that a job takes to end when it is told to, if it has no grace time of its own.
const ENDING_S: i64 = 30;

/// See the module. All in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Length {
    /// Then the schedulers end it.
    pub(crate) limit: i64,
    /// How long room is kept for it.
    pub(crate) expected: i64,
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
        let learned = habit.and_then(|habit| habit.run_time(gpus));
        Self::after(learned, own_limit(job))
    }

    /// Of a job with such a time limit of its own, when such jobs of its user took so many seconds.
    pub(crate) fn after(learned: Option<i64>, own: Option<i64>) -> Self {
        if let Some(limit) = own {
            let used = |seconds: i64| seconds.saturating_mul(USED_PERCENT) / 100;
            // Who asks for more than every job gets anyway plans a long run, whatever ran before.
            let least = used(limit.saturating_sub(DEFAULT_WALL_CLOCK_S)).max(1);
            let most = used(limit);
            return Self {
                limit,
                expected: limit,
                typical: learned.unwrap_or(most).min(most).max(least),
                basis: EstimateBasis::Limit,
            };
        }
        let limit = DEFAULT_WALL_CLOCK_S;
        match learned.map(|seconds| seconds.clamp(1, limit)) {
            Some(seconds) => Self {
                limit,
                expected: seconds,
                typical: seconds,
                basis: EstimateBasis::Learned,
            },
            None => Self {
                limit,
                expected: limit,
                typical: TYPICAL_S,
                basis: EstimateBasis::Guess,
            },
        }
    }

    /// When an attempt that runs since `start` is expected to end; after `now`. One that runs for longer than expected is given as much
    /// time again.
    fn end(self, start: i64, now: i64) -> i64 {
        let elapsed = now.saturating_sub(start).max(0);
        let left = match self.basis {
            // `Departures` counts on it that this does not depend on the clock.
            EstimateBasis::Limit => {
                return start.saturating_add(self.limit).max(now.saturating_add(1));
            }
            EstimateBasis::Guess | EstimateBasis::Unspecified => elapsed.max(LEAST_LEFT_S),
            EstimateBasis::Learned if self.expected > elapsed => self.expected - elapsed,
            EstimateBasis::Learned => elapsed,
        };
        let most = self.limit.saturating_sub(elapsed);
        now.saturating_add(left.min(most).max(1))
    }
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
    AsEarlier { user: Arc<str>, gpus: u32 },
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
            Ends::AsEarlier {
                user: user(),
                gpus: u32::try_from(gpus_held(job)).unwrap_or(u32::MAX),
            }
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

    /// When it is expected to end, after `now`, and what that rests on. `learned`: seconds that a user's jobs with so many GPUs took.
    pub(super) fn end(
        &self,
        now: i64,
        learned: impl FnOnce(&Arc<str>, u32) -> Option<i64>,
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
        learned: impl FnOnce(&Arc<str>, u32) -> Option<i64>,
    ) -> Foreseen {
        match self {
            Self::Soon(left) => Foreseen::At(now.saturating_add(*left)),
            Self::ByLimit(limit) => Foreseen::After(Length::after(None, Some(*limit))),
            Self::AsEarlier { user, gpus } => {
                Foreseen::After(Length::after(learned(user, *gpus), None))
            }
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
