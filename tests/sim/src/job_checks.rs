//! The witness's checks of a single job: its run times must be plausible, its number must be its
//! own, and neither a bad host nor a requeue may decide its result against its settings.

use std::collections::{BTreeMap, BTreeSet};

use prost_types::Timestamp;
use trainyard_agent::layout::AttemptKey;
use trainyard_core::State;
use trainyard_proto::v1::{
    Attempt, AttemptNodePhase, AttemptOutcome, AttemptPhase, Job, JobSpec, NodeState,
};
use trainyard_shared::job::accessors::{forbids_requeue, has_ended, held_nodes};
use trainyard_shared::job::continuation::output_segment;
use trainyard_store::v1::ApplyPlan;

use crate::clock::{MS, Nanos, SECOND};

pub(crate) fn limit_ns(spec: Option<&JobSpec>) -> Option<u64> {
    let limit = spec?.constraints.as_ref()?.max_wall_clock_time?;
    Some(u64::try_from(limit.seconds).ok()? * SECOND)
}

/// What really happened to attempts, in true time.
#[derive(Debug, Default)]
pub(crate) struct Timing {
    pub(crate) starts: BTreeMap<AttemptKey, Nanos>,
    /// Attempts with a task that exited before the limit.
    pub(crate) in_time: BTreeSet<AttemptKey>,
}

impl Timing {
    pub(crate) fn started(&mut self, key: &AttemptKey, now: Nanos) {
        self.starts.entry(key.clone()).or_insert(now);
    }

    /// What is wrong with the times of a job's latest attempt, if anything. Clocks of hosts run up
    /// to 5 % fast.
    pub(crate) fn judge(&mut self, job: &Job, now: Nanos) -> Option<String> {
        let attempt = job.attempts.last()?;
        let key = AttemptKey {
            uid: job.uid.clone(),
            attempt: attempt.number,
        };
        let elapsed = self.starts.get(&key).map_or(0, |start| now - start);
        let most = elapsed + elapsed / 16;
        let first_error = attempt.errors.first();
        if first_error.is_some_and(|error| error.code == "JobWallClockTimeExceeded") {
            if limit_ns(job.spec.as_ref()).is_none_or(|limit| most < limit) {
                return Some(format!(
                    "{} reached its time limit after {} ms",
                    job.name,
                    elapsed / MS
                ));
            }
            if attempt.nodes.len() == 1 && self.in_time.contains(&key) {
                return Some(format!(
                    "{} exited in time and failed for its limit",
                    job.name
                ));
            }
        }
        let mut statuses = attempt.nodes.iter().map(|node| node.status.as_ref());
        let measured = statuses.all(|status| {
            status
                .is_some_and(|it| it.phase() == AttemptNodePhase::Cleaned && it.run_time.is_some())
        });
        let ms = |time: Timestamp| time.seconds * 1_000 + i64::from(time.nanos / 1_000_000);
        let ran_ms = ms(attempt.end_time?) - ms(attempt.start_time?);
        let plausible = -1_001..=i64::try_from(most / MS).ok()? + 1_001;
        (attempt.phase() == AttemptPhase::Ended && measured && !plausible.contains(&ran_ms)).then(
            || {
                format!(
                    "{} is said to have run {ran_ms} ms within {} ms",
                    job.name,
                    elapsed / MS
                )
            },
        )
    }
}

/// Checks the ends of jobs in a history with a bad host, where no job fails by its own fault.
#[derive(Debug, Default)]
pub(crate) struct BadHostCheck {
    /// By job and attempt: whether another node of its cluster was idle when it started.
    had_choice: BTreeMap<(String, u32), bool>,
    /// By job: the nodes that the leader could not reach when it last planned the job's start.
    unreachable: BTreeMap<String, BTreeSet<String>>,
}

impl BadHostCheck {
    pub(crate) fn planned(&mut self, plan: &ApplyPlan, unresponsive: &BTreeSet<String>) {
        let jobs = plan.starts.iter().map(|start| start.job.clone());
        self.unreachable
            .extend(jobs.map(|job| (job, unresponsive.clone())));
    }

    /// A job may use up its retries on the bad host only while all other nodes are busy.
    pub(crate) fn judge(&mut self, state: &State, job: &Job) -> Option<String> {
        let (spec, last) = (job.spec.as_ref()?, job.attempts.last()?);
        let key = (job.uid.clone(), last.number);
        // A plan may not have seen a node that became idle after the verdict.
        let before = job.attempts.iter().rev().nth(1);
        let failure = before.and_then(|attempt| attempt.release_time.or(attempt.end_time));
        let time = |at: Timestamp| (at.seconds, at.nanos);
        let unreachable = self.unreachable.get(&job.name);
        let had_choice = *self.had_choice.entry(key).or_insert_with(|| {
            state.nodes("", usize::MAX).iter().any(|node| {
                spec.cluster.iter().any(|it| it.id == node.cluster)
                    && node.state() == NodeState::Ready
                    && !node.leaving
                    && !unreachable.is_some_and(|nodes| nodes.contains(&node.name))
                    && (node.idle_since.zip(failure))
                        .is_some_and(|(idle, end)| time(idle) < time(end))
            })
        });
        let error = job.execution_info.as_ref()?.errors.first()?;
        let has_retry = spec.constraints.iter().any(|it| it.max_retry_count > 0);
        let is_wrong =
            error.code == "LaunchError" || error.code == "JobFailed" && has_retry && had_choice;
        is_wrong.then(|| {
            format!(
                "{} has failed by one bad host: {:?}",
                job.name, job.attempts
            )
        })
    }
}

/// The UUID of each job that has ever had a number.
#[derive(Debug, Default)]
pub(crate) struct Numbers(BTreeMap<u32, String>);

impl Numbers {
    /// What is wrong with the number of a job, if anything.
    pub(crate) fn judge(&mut self, job: &Job) -> Option<String> {
        let Job { name, number, .. } = job;
        if *number == 0 {
            return (!has_ended(job)).then(|| format!("{name} has no number"));
        }
        let owner = self.0.entry(*number).or_insert_with(|| job.uid.clone());
        (*owner != job.uid).then(|| format!("{name} has the number {number} of another job"))
    }
}

/// Whether a job runs although its begin time has not come, or on nodes that do not match its
/// current shape and segments.
pub(crate) fn wrongly_started(job: &Job) -> Option<String> {
    let (spec, attempt) = (job.spec.as_ref()?, job.attempts.last()?);
    let has_other_shape = !spec.shapes.is_empty()
        && attempt.nodes.len() != spec.node_count as usize
        || spec.segment > 1 && attempt.nodes.iter().any(|part| part.node == "nodes/n1");
    let begin = spec
        .constraints
        .as_ref()
        .and_then(|limits| limits.begin_time);
    let is_early = begin
        .zip(job.execution_state_transition_time)
        .is_some_and(|(begin, now)| now.seconds < begin.seconds);
    (attempt.phase() == AttemptPhase::Run && (has_other_shape || is_early))
        .then(|| format!("{} runs too early or in a wrong shape", job.name))
}

/// Whether a job with `no_requeue` has run again after it lost its nodes. `has_run` tells whether a
/// task of an attempt really started: an attempt that was only prepared may be repeated.
pub(crate) fn wrongly_requeued(job: &Job, has_run: impl Fn(u32) -> bool) -> Option<String> {
    let (_, earlier) = job.attempts.split_last()?;
    let is_final = |attempt: &Attempt| match attempt.outcome() {
        AttemptOutcome::NodeLost => has_run(attempt.number),
        _ if attempt.awaits_set => false,
        outcome => outcome == AttemptOutcome::Preempted,
    };
    (forbids_requeue(job.spec.as_ref()?) && earlier.iter().any(is_final))
        .then(|| format!("{} was requeued despite noRequeue", job.name))
}

/// Whether a running elastic attempt is charged for other GPUs than it holds, or fails for the
/// preparation of a new node while it has enough of its first nodes.
pub(crate) fn wrongly_resized(job: &Job) -> Option<String> {
    let attempt = job.attempts.last()?;
    let charged: u32 = attempt
        .elastic
        .as_ref()?
        .periods
        .last()?
        .gpus
        .values()
        .sum();
    let held: usize = held_nodes(attempt).map(|part| part.gpus.len()).sum();
    if attempt.phase() == AttemptPhase::Run && charged as usize != held {
        return Some(format!(
            "{} holds {held} GPUs and is charged for {charged}",
            job.name
        ));
    }
    let error = attempt
        .errors
        .first()
        .filter(|error| error.code == "MountFailed")?;
    let (new, first): (Vec<_>, Vec<_>) = held_nodes(attempt).partition(|part| part.join.is_some());
    let mut errors = new
        .iter()
        .flat_map(|part| &part.status)
        .flat_map(|status| &status.errors);
    (errors.any(|own| own == error) && first.len() >= attempt.min_nodes as usize)
        .then(|| format!("{} has failed for a node that could not join", job.name))
}

/// Of the jobs that have the same output directory, at most one job or set is unfinished.
pub(crate) fn shares_files(state: &State, job: &Job) -> Option<String> {
    let is_unfinished = |name: &str| {
        state
            .job(name)
            .is_some_and(|other| !has_ended(&other) && other.sequence != job.sequence)
    };
    let other = state
        .last_with_files(output_segment(job), is_unfinished)
        .filter(|_| !has_ended(job))?;
    Some(format!(
        "{} and {other} can write to the same files",
        job.name
    ))
}
