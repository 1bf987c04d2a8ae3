//! Finds the jobs that claim their nodes from the failure of their program until they run again.
//!
//! A gang releases its nodes one by one, and a retry may be delayed or pause. Without a claim, one
//! small job could take a node meanwhile, and the retry would wait for as long as that job runs.
//!
//! Claims follow from the jobs' attempts, and are not stored. [`super::holds`] enforces them.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use prost_types::Timestamp;
use trainyard_proto::v1::blocker::Reason;
use trainyard_proto::v1::{Attempt, AttemptNode, AttemptNodePhase, AttemptOutcome, Cluster, Job};
use trainyard_shared::job::set::was_stopped_for_set;

use crate::model::attempt::{is_vacant, phase_of};
use crate::model::capacity::Shape;
use crate::model::job::{DEFAULT_WALL_CLOCK_S, is_startable, open_attempt};
use crate::model::run_time::own_limit;
use crate::model::sets::starts_with_set;
use crate::state::State;
use crate::state::jobs::shared_job::SharedJob;
use crate::verdicts::retries::{self, CLAIM_S};
use crate::verdicts::{backoff, will_restart};

/// Most jobs whose nodes one walk holds: those that failed last.
const MAX_RESTARTS: usize = 1_024;

/// A job that claims the nodes of its failed attempt.
#[derive(Debug, Clone)]
pub(super) struct Restart<'a> {
    pub(super) job: &'a SharedJob,
    /// The parts that it has released.
    pub(super) parts: Vec<&'a AttemptNode>,
    /// When the claim ends, in seconds.
    pub(super) end: i64,
    /// Whether the claim also binds jobs of the same priority.
    keeps_turn: bool,
}

/// The nodes that a walk holds for a queued job.
#[derive(Debug, Clone)]
pub(super) struct Held {
    pub(super) spots: Vec<usize>,
    /// Why the job does not use them yet.
    pub(super) wait: Option<Reason>,
}

/// The restarts of one cluster during a walk.
#[derive(Debug, Clone)]
pub(super) struct Restarts<'a> {
    /// The claims that bind no job so far, the first to do so last.
    pub(super) pending: Vec<Restart<'a>>,
    /// The holds of queued jobs, until the walk reaches them.
    pub(super) held: Vec<(Restart<'a>, Held)>,
    /// Each held node's place, with the job and the time at which the hold ends.
    pub(super) nodes: Vec<(usize, &'a str, i64)>,
}

impl<'a> Restarts<'a> {
    pub(super) fn of(state: &'a State, cluster: &Cluster, now: &Timestamp) -> Self {
        let mut recent: Vec<(i64, &str)> = (state.indexes.restarting.iter())
            .filter(|(_, release)| now.seconds.saturating_sub(**release) < CLAIM_S.cast_signed())
            .map(|(name, release)| (*release, &**name))
            .collect();
        recent.sort_unstable_by_key(|entry| Reverse(*entry));
        let jobs = recent
            .into_iter()
            .filter_map(|(_, name)| state.jobs.kept(name));
        let restarts = jobs.filter_map(|job| Restart::of(state, cluster, job, now));
        let mut pending: Vec<Restart<'a>> = restarts.take(MAX_RESTARTS).collect();
        join_sets(state, &mut pending);
        pending.sort_by_key(|it| Reverse((it.strength(), it.job.order_key())));
        Self {
            pending,
            held: Vec::new(),
            nodes: Vec::new(),
        }
    }

    /// Whether a job further on in the queue may start on nodes that are held for it.
    pub(super) fn awaits_turn(&self) -> bool {
        self.held.iter().any(|(restart, _)| restart.keeps_turn)
    }

    /// Drops the claim of a job that starts.
    pub(super) fn forget(&mut self, job: &SharedJob) {
        if !job.model().attempts.is_empty() {
            self.pending.retain(|it| it.job.name() != job.name());
        }
    }
}

impl<'a> Restart<'a> {
    fn of(
        state: &'a State,
        cluster: &Cluster,
        job: &'a SharedJob,
        now: &Timestamp,
    ) -> Option<Self> {
        let model = job.model();
        // Its turn may be far off.
        let attempt = model.attempts.last().filter(|last| !last.out_of_turn)?;
        let parts = attempt.nodes.iter();
        let parts: Vec<&AttemptNode> = parts
            .filter(|part| !is_vacant(part) && phase_of(part) == AttemptNodePhase::Cleaned)
            .collect();
        if state.nodes.get(&parts.first()?.node)?.cluster != cluster.name {
            return None;
        }
        // Such a set may wait for its turn in another cluster, or for nodes that this one holds.
        if state.indexes.sets.is_spanning(model) {
            return None;
        }
        // The jobs of a set keep their nodes for as long as the one that has failed.
        let has_failed = |job: &&Job| {
            job.attempts
                .last()
                .is_some_and(|last| last.outcome() == AttemptOutcome::Failed)
        };
        let failed = if was_stopped_for_set(attempt) {
            state
                .open_jobs_of_set(model)
                .filter(has_failed)
                .max_by_key(|job| job.attempts.last().map(|last| last.epoch))?
        } else {
            model
        };
        let end = if open_attempt(model).is_some() {
            let failure = stop_time(failed.attempts.last()?)?;
            let is_recent = now.seconds.abs_diff(failure) < CLAIM_S;
            (is_recent && will_restart(state, failed, now))
                .then(|| failure.saturating_add_unsigned(CLAIM_S))?
        } else {
            let queue = state.indexes.queue_indexes.get(&cluster.name)?;
            queue
                .get(job)
                .and(retries::claim_end(failed, now.seconds))?
        };
        let mut restart = Self {
            job,
            parts,
            end,
            keeps_turn: false,
        };
        restart.keeps_turn = !restart.is_out_of_time()
            && !restart.was_backfilled(state, cluster)
            && !restart.seems_broken(state)
            && !retries::lets_sweep_try(state, &cluster.name, job.model());
        Some(restart)
    }

    /// The sequence of the set with which the job starts, if it does.
    pub(super) fn set(&self) -> Option<u64> {
        let job = self.job.model();
        starts_with_set(job).then_some(job.sequence)
    }

    /// Claims with a lower value bind more jobs.
    pub(super) fn strength(&self) -> (Reverse<i32>, bool) {
        (self.job.queue_key().0, !self.keeps_turn)
    }

    /// A job could otherwise keep its nodes for ever, by failing just before its time limit.
    fn is_out_of_time(&self) -> bool {
        let job = self.job.model();
        retries::time_used_s(job) >= own_limit(job).unwrap_or(DEFAULT_WALL_CLOCK_S)
    }

    /// Whether an earlier, larger job has reserved one of the nodes.
    fn was_backfilled(&self, state: &State, cluster: &Cluster) -> bool {
        let own = self.job.model().spec.as_ref().map(Shape::of);
        let is_larger = |job: &Job| {
            let shapes = job.spec.as_ref().map(Shape::of).zip(own);
            shapes.is_some_and(|(other, own)| {
                other.fewest > own.fewest || !own.part.whole_node && !other.part.is_in(own.part)
            })
        };
        let stored = state.queue_reservations.get(&cluster.name).into_iter();
        stored.flat_map(|queue| &queue.reservations).any(|earlier| {
            let job = state.jobs.model(&earlier.job);
            earlier.sequence < self.job.order_key().0
                && job.is_some_and(|job| is_startable(job) && is_larger(job))
                && (self.parts.iter()).any(|part| earlier.nodes.contains(&part.node))
        })
    }

    /// The jobs of a broken sweep would otherwise hold their GPUs through all their delays, one
    /// after another.
    fn seems_broken(&self, state: &State) -> bool {
        let job = self.job.model();
        let mut records = (self.parts.iter()).filter_map(|part| state.node_records.get(&part.node));
        retries::has_never_worked(job) && records.any(|it| backoff::keep_failing(it, &job.user))
    }
}

/// Makes the claims of a queued set as weak as the weakest, and drops them if one job has none.
fn join_sets(state: &State, restarts: &mut Vec<Restart<'_>>) {
    let mut sets: BTreeMap<u64, (usize, bool)> = BTreeMap::new();
    for restart in restarts.iter() {
        if let Some(set) = restart.set() {
            let (claims, keeps_turn) = sets.entry(set).or_insert((0, true));
            *claims += 1;
            *keeps_turn &= restart.keeps_turn;
        }
    }
    restarts.retain_mut(|restart| {
        let Some((claims, keeps_turn)) = restart.set().and_then(|set| sets.get(&set)) else {
            return true;
        };
        restart.keeps_turn = *keeps_turn;
        let jobs = state.indexes.sets.starting_with(restart.job.model());
        jobs.is_some_and(|jobs| jobs.len() == *claims)
    });
}

/// When the first node of a stopping attempt was done with it.
fn stop_time(attempt: &Attempt) -> Option<i64> {
    let statuses = attempt.nodes.iter().flat_map(|part| &part.status);
    let times = statuses.filter_map(|status| {
        let measured = || {
            Some(
                attempt
                    .start_time?
                    .seconds
                    .saturating_add(status.run_time?.seconds),
            )
        };
        let is_cleaned = status.phase() == AttemptNodePhase::Cleaned;
        let measured = is_cleaned.then(measured).flatten();
        measured.or(status.failure_time.map(|time| time.seconds))
    });
    times.min()
}
