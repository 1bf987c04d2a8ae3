//! The first rule: which nodes a retry would rather leave, and for how long it waits.
//!
//! A retry leaves the node that its error names. If no node is named, or leaving it has not helped,
//! the retries of a gang leave out the nodes that were in all its failed attempts. That is only a
//! preference, unless there is evidence against the node. Only the job's own attempts are read.

use std::collections::{BTreeMap, BTreeSet};

use trainyard_proto::v1::{Attempt, AttemptNode, Job, WaitingForStorage};
use trainyard_shared::job::error_code::ErrorCode;

use super::failure::{Failure, Kind, nodes, run_time_s};
use crate::model::attempt::release_time;
use crate::model::capacity::{Shape, count};
use crate::model::cause::node_in;
use crate::model::job::queue_key;
use crate::state::State;
use crate::state::index::queue::QueueIndex;

/// Seconds for which a job waits for another node, given evidence against its own.
const WAIT_S: u64 = 600;
/// An attempt that fails within this many seconds is short.
const SHORT_S: i64 = 60;
/// The first and the longest delay, in seconds. Each is three times as long as the one before, so
/// three retries outlast an outage of a minute.
const DELAY_S: (u64, u64) = (20, 300);
/// Seconds for which a job keeps its nodes, however many short attempts follow its failure.
pub(crate) const CLAIM_S: u64 = 900;
/// The first and the longest pause after storage did not respond, in seconds.
pub(super) const STORAGE_PAUSE_S: (u64, u64) = (4, 30);

/// The job's failures in a row, the last one first.
fn failures(job: &Job) -> Vec<Failure<'_>> {
    let in_a_row = job.attempts.iter().rev().map_while(Failure::of);
    in_a_row
        .take_while(|failure| failure.kind != Kind::Job)
        .collect()
}

/// The nodes that were in the most of these failures in a row, and the number of those failures.
fn common_nodes<'a>(failures: &[Failure<'a>]) -> (BTreeSet<&'a str>, usize) {
    let mut common = BTreeSet::new();
    for (count, failure) in failures.iter().enumerate() {
        let shared: BTreeSet<&str> = nodes(failure.attempt)
            .filter(|node| count == 0 || common.contains(node))
            .collect();
        if shared.is_empty() {
            return (common, count);
        }
        common = shared;
    }
    (common, failures.len())
}

/// The nodes that the job's next attempt leaves out as far as others are free, the likeliest cause
/// first.
pub(crate) fn suspects(job: &Job) -> Vec<&str> {
    let failures = failures(job);
    let Some((last, earlier)) = failures.split_first() else {
        return Vec::new();
    };
    let named = failures.iter().filter_map(|failure| failure.node);
    let (mut common, count) = common_nodes(&failures);
    let is_in_all = last.node.is_some_and(|node| common.contains(&node));
    if !last.is_ambiguous() || earlier.is_empty() && is_in_all {
        return named.collect();
    }
    // A rank that hangs never exits before it is stopped.
    let parts = failures[..count]
        .iter()
        .flat_map(|failure| &failure.attempt.nodes);
    let exited = parts.filter(|part| {
        part.status
            .iter()
            .any(|status| status.failure_time.is_some())
    });
    let exited: Vec<&str> = exited
        .map(|part| &*part.node)
        .chain(named.clone().take(count))
        .filter(|node| common.remove(node))
        .collect();
    let was_named = earlier.iter().any(|failure| failure.node == last.node);
    let is_peer = if was_named {
        !is_in_all
    } else {
        count > 1 && common.len() == 1
    };
    if is_peer || last.node.is_none() {
        common.into_iter().chain(exited).chain(named).collect()
    } else {
        named.chain(common).collect()
    }
}

/// The failure after which the job is queued, unless a user has retried the job and may have fixed
/// it.
fn last_failure(job: &Job) -> Option<Failure<'_>> {
    job.execution_info.as_ref()?;
    Failure::of(job.attempts.last()?)
}

/// The part of the job's last attempt that is the likeliest cause of its failure.
pub(crate) fn failed_part(job: &Job) -> Option<&AttemptNode> {
    let attempt = last_failure(job)?.attempt;
    let node = *suspects(job).first()?;
    attempt.nodes.iter().find(|part| part.node == node)
}

/// Why a job waits for another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// Two stalls have named the node.
    Stalls,
    /// The node or its storage has failed the job.
    NodeError,
}

/// The evidence against the node of [`failed_part`], and the end of the wait for another.
pub(crate) fn evidence(job: &Job, now: i64) -> Option<(Evidence, i64)> {
    let last = last_failure(job)?;
    let stalled_on = |failure: &Failure<'_>, node: &str| {
        failure.error.code == ErrorCode::JobStalled && node_in(failure.error) == Some(node)
    };
    let is_repeated = |node: &str| {
        let failures = failures(job);
        stalled_on(&last, node) && failures.iter().skip(1).any(|it| stalled_on(it, node))
    };
    let (evidence, wait_s) = match last.kind {
        Kind::StorageTimeout => (Evidence::NodeError, STORAGE_PAUSE_S.1),
        Kind::Interrupted => (Evidence::NodeError, WAIT_S),
        Kind::Program if last.node.is_some_and(is_repeated) => (Evidence::Stalls, WAIT_S),
        // `Job.avoided_nodes` has the nodes that could not run the job.
        Kind::Program | Kind::Node | Kind::Gpu | Kind::Start | Kind::Job => return None,
    };
    Some((evidence, end_of_wait(last.attempt, wait_s, now)?))
}

/// The job's short failed attempts in a row, the last one first, and the failed attempt before
/// them.
fn quick_failures(job: &Job) -> Vec<&Attempt> {
    let mut attempts = Vec::new();
    for failure in job.attempts.iter().rev().map_while(Failure::of) {
        attempts.push(failure.attempt);
        if !is_short(failure.attempt) {
            break;
        }
    }
    attempts
}

fn is_short(attempt: &Attempt) -> bool {
    run_time_s(attempt) < SHORT_S
}

/// The end of the delay before a further retry. The first retry has none.
pub(crate) fn delay_end(job: &Job, now: i64) -> Option<i64> {
    if job.retry_count < 2 {
        return None;
    }
    let last = last_failure(job)?;
    let retries = quick_failures(job).len().min(job.retry_count as usize);
    let factor = 3_u64.saturating_pow(count(retries.checked_sub(2)?));
    let delay_s = DELAY_S.0.saturating_mul(factor).min(DELAY_S.1);
    let is_retry = matches!(last.kind, Kind::Program | Kind::Start | Kind::Job);
    end_of_wait(last.attempt, delay_s, now).filter(|_| is_retry)
}

/// Until when a job that is queued after its program has failed keeps its nodes.
pub(crate) fn claim_end(job: &Job, now: i64) -> Option<i64> {
    last_failure(job).filter(Failure::has_run)?;
    // Earlier failures preceded a user's `job retry`.
    let mut own = quick_failures(job);
    own.truncate(1.max(job.retry_count as usize));
    end_of_wait(own.last()?, CLAIM_S, now)
}

/// Seconds for which the job's failures in a row have run together.
pub(crate) fn time_used_s(job: &Job) -> i64 {
    let failures = failures(job)
        .into_iter()
        .take(1.max(job.retry_count as usize));
    failures
        .map(|failure| run_time_s(failure.attempt))
        .fold(0, i64::saturating_add)
}

/// Whether this is the last retry of a job that keeps failing early, and other jobs of its sweep
/// wait. One of those then tries the node first: no GPU is idle, and a bad node costs no job.
pub(crate) fn lets_sweep_try(state: &State, cluster: &str, job: &Job) -> bool {
    let Some(spec) = job.spec.as_ref().filter(|_| job.retry_count > 0) else {
        return false;
    };
    let is_last = (spec.constraints.iter()).any(|it| job.retry_count >= it.max_retry_count);
    let fails_early = (job.attempts.iter()).all(|it| run_time_s(it).unsigned_abs() < WAIT_S);
    let queue = state.indexes.queue_indexes.get(cluster).into_iter();
    let own = (queue.flat_map(QueueIndex::by_user))
        .filter(|jobs| jobs.user == job.user && jobs.rank == queue_key(job).0);
    let streams = own.filter_map(|jobs| jobs.streams.get(&Shape::of(spec)));
    let newest = (streams.flat_map(BTreeMap::values)).flat_map(|it| it.values().rev().take(2));
    let mut untried = newest.filter(|entry| entry.job.model().attempts.is_empty());
    is_last && fails_early && untried.nth(1).is_some()
}

/// Whether all attempts of the job were short.
pub(crate) fn has_never_worked(job: &Job) -> bool {
    job.attempts.iter().all(is_short)
}

/// For a job that has succeeded: its failures that a node explains, each with that node. After an
/// ambiguous failure, this must be the only node of all failed attempts that the job has left.
pub(super) fn explained(job: &Job) -> Vec<(Failure<'_>, &str)> {
    let Some((success, earlier)) = job.attempts.split_last() else {
        return Vec::new();
    };
    let failures: Vec<Failure<'_>> = earlier.iter().filter_map(Failure::of).collect();
    let kept: BTreeSet<&str> = nodes(success).collect();
    let (common, count) = common_nodes(&failures);
    let left = &common - &kept;
    let only = left
        .first()
        .copied()
        .filter(|_| left.len() == 1 && count == failures.len());
    // A NaN may not recur on the same node either.
    let is_telling = |failure: &Failure<'_>| {
        failure.kind != Kind::Job && failure.error.code != ErrorCode::LossIsNaN
    };
    let with_nodes = failures
        .into_iter()
        .filter(is_telling)
        .filter_map(|failure| {
            Some((
                failure,
                if failure.is_ambiguous() {
                    only
                } else {
                    failure.node
                }?,
            ))
        });
    with_nodes
        .filter(|(_, node)| !kept.contains(node))
        .collect()
}

/// Why a job pauses after storage did not respond. Other jobs can use its nodes meanwhile.
pub(crate) fn storage_pause(job: &Job, now: i64) -> Option<WaitingForStorage> {
    let in_a_row = job.attempts.iter().rev().map_while(Failure::of);
    let mut timeouts = in_a_row.take_while(|failure| failure.kind == Kind::StorageTimeout);
    let last = timeouts.next()?;
    let pause = (STORAGE_PAUSE_S.0 << timeouts.take(3).count()).min(STORAGE_PAUSE_S.1);
    end_of_wait(last.attempt, pause, now).map(|_| WaitingForStorage {
        message: last.error.message.clone(),
        is_directory_service: last.error.code == ErrorCode::JobUserError,
    })
}

/// The end of a wait that started when the attempt released its nodes, unless it is over. A release
/// that lies further ahead was stamped by a wrong clock.
fn end_of_wait(attempt: &Attempt, length_s: u64, now: i64) -> Option<i64> {
    let release = release_time(attempt)?;
    (now.abs_diff(release) < length_s).then(|| release.saturating_add_unsigned(length_s))
}
