//! The first rule: a retry leaves the node that its error names.
//!
//! If no node is named, or leaving it has not helped, the retries of a gang leave out the nodes
//! that were in all its failed attempts. Only the job's own attempts are read.

use std::collections::BTreeSet;

use trainyard_proto::v1::{Attempt, AttemptNode, Job, WaitingForStorage};
use trainyard_shared::job::error_code::ErrorCode;

use super::failure::{Failure, Kind, nodes};

/// Seconds for which a retry waits for another node.
const WAIT_S: u64 = 600;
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

/// The part of the job's last attempt that it leaves even if it has to wait. `stopping`: when a
/// gang that still holds other nodes failed on a node. That node is free first, so the wait starts
/// again.
pub(crate) fn left_part(
    job: &Job,
    now: i64,
    stopping: impl Fn(&str) -> Option<i64>,
) -> Option<&AttemptNode> {
    let last = Failure::of(job.attempts.last()?)?;
    // After `job retry`, the job has no result. Its user may have fixed it.
    job.execution_info.as_ref()?;
    let constraints = job.spec.as_ref().and_then(|spec| spec.constraints.as_ref());
    let is_last_retry =
        job.retry_count > 1 && constraints.is_some_and(|it| job.retry_count >= it.max_retry_count);
    let node = *suspects(job).first()?;
    let is_repeated = failures(job)
        .iter()
        .take(2)
        .filter(|failure| failure.node == Some(node))
        .count()
        == 2;
    let wait_s = match last.kind {
        Kind::StorageTimeout => STORAGE_PAUSE_S.1,
        Kind::Program if is_last_retry && is_repeated => u64::MAX,
        Kind::Program | Kind::Interrupted => WAIT_S,
        // `Job.avoided_nodes` has these nodes.
        Kind::Node | Kind::Gpu | Kind::Start | Kind::Job => 0,
    };
    let part = last.attempt.nodes.iter().find(|part| part.node == node);
    part.filter(|_| {
        since_release(last.attempt, now) < wait_s
            || stopping(node).is_some_and(|at| now.abs_diff(at) < wait_s)
    })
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
    let with_nodes = failures.into_iter().filter_map(|failure| {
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
    (since_release(last.attempt, now) < pause).then(|| WaitingForStorage {
        message: last.error.message.clone(),
        is_directory_service: last.error.code == ErrorCode::JobUserError,
    })
}

fn since_release(attempt: &Attempt, now: i64) -> u64 {
    let release = attempt.release_time.or(attempt.end_time);
    now.abs_diff(release.unwrap_or_default().seconds)
}
