//! Nodes that join a running elastic attempt, and the nodes that they replace.
//!
//! The job ran well without a new node, so a node that cannot start its part must not fail the job.
//! It cleans up, its position becomes vacant, and it is tried again after a pause.

use prost_types::Timestamp;
use trainyard_proto::v1::{Attempt, AttemptNode, AttemptNodePhase, BatchAiError, Job, NodeJoin};
use trainyard_shared::job::accessors::{all_parts, failed_to_join, former_nodes};
use trainyard_shared::job::error_code::ErrorCode;

use crate::model::time;

/// A program that fails this soon after its launch has not joined: its node may lack a library.
const JOINING_MS: u64 = 60_000;
/// The pause after a node's first failure to join. It doubles with each further failure.
const PAUSE_MS: u64 = 300_000;
/// After this many failures within the pause, no node is tried: the job may be at fault.
const FAILURES_IN_PAUSE: usize = 3;
/// Most lost nodes that an attempt remembers, and most nodes that could not join.
const KEPT: usize = 16;

/// Records when the tasks of a new node are first seen.
pub(crate) fn note_launch(part: &mut AttemptNode, now: &Timestamp) {
    let phase = part.status.as_ref().map(|status| status.phase());
    if let (Some(join), Some(AttemptNodePhase::Running | AttemptNodePhase::Exited)) =
        (&mut part.join, phase)
    {
        join.launch_time.get_or_insert(*now);
    }
}

/// Whether this is a new node that has not started its tasks.
pub(super) fn is_unlaunched(part: &AttemptNode) -> bool {
    part.join.iter().any(|join| join.launch_time.is_none())
}

/// Whether the failure that a node reports now is a failure to join. After the launch, a known
/// cause such as a GPU fault stops the attempt as on any node, so that the job is not blamed if its
/// other ranks fail too.
///
/// A torchrun with restarts exits only after its workers have failed again and again, which can
/// take any time. If the program is at fault, the first node fails in the same way.
pub(crate) fn is_join_failure(part: &AttemptNode, has_restarts: bool, now: &Timestamp) -> bool {
    let is_plain_exit = first_error(part).is_none_or(|error| {
        error.code == ErrorCode::JobFailed
            && error.details.iter().all(|detail| detail.name != "cause")
    });
    let is_excused =
        |launch| is_plain_exit && (has_restarts || time::are_near(&launch, now, JOINING_MS));
    part.join
        .iter()
        .any(|join| join.launch_time.is_none_or(is_excused))
}

/// Gives a position to a new node or to a vacancy, and remembers the node that had it.
pub(crate) fn replace(attempt: &mut Attempt, position: usize, new: AttemptNode) {
    let Some(place) = attempt.nodes.get_mut(position) else {
        return;
    };
    let mut former = std::mem::replace(place, new);
    let Some(history) = &mut attempt.elastic else {
        return;
    };
    let has_run = may_have_run(&former);
    let earlier_runs = former.join.as_ref().map_or(0, |join| join.earlier_runs);
    place.join = Some(Box::new(NodeJoin {
        earlier_runs: earlier_runs.saturating_add(has_run.into()),
        ..NodeJoin::default()
    }));
    if former.node.is_empty() {
        return;
    }
    if let Some(status) = &mut former.status {
        status.metrics.clear();
        // A node announces its tasks' logs before the launch. The next node uses these names.
        let is_of_task = |file: &str| file.starts_with("std") && !file.contains("-job_prep");
        status.files.retain(|file| has_run || !is_of_task(file));
    }
    let is_same_kind = |other: &AttemptNode| failed_to_join(other) == failed_to_join(&former);
    let kept = &mut history.former_nodes;
    // Later failures may only follow from this one, which must therefore be kept.
    let closer = kept
        .iter()
        .position(|other| failed_to_join(other) && may_close_rendezvous(other));
    if kept.iter().filter(|other| is_same_kind(other)).count() >= KEPT
        && let Some(oldest) =
            (0..kept.len()).find(|index| is_same_kind(&kept[*index]) && Some(*index) != closer)
    {
        kept.remove(oldest);
    }
    kept.push(former);
}

/// The pauses after failures to join that have not ended yet: the node, or `None` for all nodes,
/// and the end.
pub(crate) fn pauses<'a>(job: &'a Job, now: &Timestamp) -> Vec<(Option<&'a str>, Timestamp)> {
    let last_two = job.attempts.iter().rev().take(2).rev();
    let failures: Vec<(&str, Timestamp)> = last_two
        .flat_map(former_nodes)
        .filter_map(|part| Some((part.node.as_str(), part.join.as_ref()?.failure_time?)))
        .collect();
    let of_nodes = failures.iter().enumerate().map(|(index, (node, failed))| {
        let earlier = failures[..index].iter().filter(|(other, _)| other == node);
        let pause_ms = PAUSE_MS << earlier.count().min(KEPT);
        (Some(*node), time::after_ms(failed, pause_ms))
    });
    let series = failures.iter().nth_back(FAILURES_IN_PAUSE - 1);
    let of_all = series.map(|(_, first)| (None, time::after_ms(first, PAUSE_MS)));
    let pauses = of_nodes.chain(of_all);
    pauses.filter(|(_, end)| !time::passed(end, now)).collect()
}

/// Whether the node's torchrun exited with an error, and was not killed. It then closes the
/// rendezvous, if it had reached it: the other ranks keep running, but can no longer restart.
pub(crate) fn may_close_rendezvous(part: &AttemptNode) -> bool {
    let exit_code = part.status.as_ref().and_then(|status| status.exit_code);
    matches!(exit_code, Some(1..128))
        && first_error(part).is_none_or(|error| error.code == ErrorCode::JobFailed)
}

/// The first added node that may have closed the attempt's rendezvous.
pub(crate) fn rendezvous_closer(attempt: &Attempt) -> Option<&str> {
    let mut failed = all_parts(attempt).filter(|part| failed_to_join(part));
    Some(&failed.find(|part| may_close_rendezvous(part))?.node)
}

/// The nodes that are not added again, because each try would interrupt the other ranks. A user's
/// retry of the job ends this.
pub(crate) fn excluded(job: &Job) -> impl Iterator<Item = &str> {
    let closers = job.attempts.iter().filter_map(rendezvous_closer);
    closers.filter(|node| {
        job.avoided_nodes
            .iter()
            .any(|avoided| avoided.node == *node)
    })
}

/// The nodes that were added to the job's last attempt, and failed or never started their tasks.
/// The same failure on a node with which an attempt starts would fail or block the job.
pub(crate) fn unproven(job: &Job) -> impl Iterator<Item = &str> {
    let parts = job.attempts.last().into_iter().flat_map(all_parts);
    let parts = parts.filter(|part| failed_to_join(part) || is_unlaunched(part));
    parts
        .map(|part| &*part.node)
        .filter(|node| !node.is_empty())
}

/// A lost node may have launched its tasks without reporting it.
fn may_have_run(part: &AttemptNode) -> bool {
    let code = first_error(part).and_then(|error| ErrorCode::parse(&error.code));
    let has_failed_before_launch = failed_to_join(part)
        && is_unlaunched(part)
        && !matches!(code, Some(ErrorCode::JobFailed | ErrorCode::TaskLost));
    !part.node.is_empty() && !has_failed_before_launch
}

/// The cause of the failure that a node reports.
pub(crate) fn first_error(part: &AttemptNode) -> Option<&BatchAiError> {
    part.status.as_ref()?.errors.first()
}
