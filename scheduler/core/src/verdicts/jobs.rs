//! Decides whether a job runs again after a failed attempt, and whether that uses a retry.

use prost_types::Timestamp;
use trainyard_proto::v1::{AttemptOutcome, AvoidedNode, Job};
use trainyard_shared::job::accessors::forbids_requeue;
use trainyard_shared::job::error_code::{ErrorCode, is_mount_error};
use trainyard_store::v1::JobAction;

use super::failure::{Failure, Kind, hidden_cause, run_time_s};
use super::subtasks;
use crate::apply::nodes::health::avoid;
use crate::model::job::{is_batch_job, is_node_test};
use crate::model::joins::rendezvous_closer;
use crate::model::restarts::may_have_run;
use crate::model::{attempt, retry};

/// Attempts in a row that a job gets for a failure that it may cause itself.
const TRIES: usize = 3;
/// The same if a node reports the fault. A neighbour that fills disks can follow a job from node to
/// node.
const NODE_ERRORS: usize = 10;
/// A GPU that fails within this many seconds may do so because of the program.
const PROVOKED_S: i64 = 600;

/// Ends the last attempt in this copy of a job. `nodes`: the size of its cluster.
pub(super) fn judge(job: &mut Job, nodes: usize, now: &Timestamp) -> JobAction {
    let Some(last) = job.attempts.last_mut() else {
        return JobAction::Conclude;
    };
    attempt::end(last, now);
    subtasks::attribute(last);
    last.errors.splice(..0, hidden_cause(last));
    let Some(failure) = Failure::of(last) else {
        return JobAction::Conclude;
    };
    let (kind, has_run) = (failure.kind, may_have_run(last));
    let has_stalled = failure.error.code == ErrorCode::JobStalled;
    last.set_cause(failure.cause());
    let allows_requeue = !job.spec.as_ref().is_some_and(forbids_requeue);
    let is_excused = kind != Kind::Gpu && excuse_rendezvous(job) || excuse(job, nodes, now);
    // `sbatch` has no option for retries, and `--requeue` is its default.
    let is_requeued =
        has_stalled && allows_requeue && is_batch_job(job) && (job.retry_count as usize) < TRIES;
    match job.attempts.last().filter(|_| !is_node_test(job)) {
        Some(_) if is_excused && (allows_requeue || !has_run) => JobAction::Requeue,
        Some(last) if is_requeued || retry::is_requested(job, last) => JobAction::Retry,
        _ => JobAction::Conclude,
    }
}

/// Whether the failure is not held against the job. Notes a node that could not run it.
fn excuse(job: &mut Job, nodes: usize, now: &Timestamp) -> bool {
    let failures = job.attempts.iter().rev().map_while(Failure::of);
    let Some(Failure {
        kind, error, node, ..
    }) = failures.clone().next()
    else {
        return false;
    };
    let in_a_row = failures.take_while(|other| other.kind == kind);
    let is_excused = match kind {
        Kind::Program | Kind::Job => return false,
        Kind::StorageTimeout => return true,
        Kind::Interrupted if error.code == ErrorCode::NodeError => {
            return in_a_row.count() < NODE_ERRORS;
        }
        // A volume that has broken is of no more use on the same node.
        Kind::Interrupted if is_mount_error(&error.code) => {
            return in_a_row.count() < TRIES.min(nodes);
        }
        Kind::Interrupted => return in_a_row.count() < TRIES,
        Kind::Node => true,
        Kind::Start => {
            // The starts that failed before the job last ran were the fault of their nodes.
            let launch = job
                .attempts
                .iter()
                .rev()
                .find_map(|attempt| attempt.launch_time);
            let is_since = |avoided: &&AvoidedNode| {
                avoided.time.map(|at| at.seconds) > launch.map(|at| at.seconds)
            };
            let tried = job
                .avoided_nodes
                .iter()
                .filter(|avoided| !avoided.counted)
                .filter(is_since);
            tried.count() + 1 < TRIES.min(nodes)
        }
        Kind::Gpu => {
            // Only the last such node is avoided, so that a job of months does not run out of
            // nodes.
            for earlier in job
                .attempts
                .iter()
                .filter_map(Failure::of)
                .filter(|other| other.kind == kind)
            {
                job.avoided_nodes
                    .retain(|avoided| Some(&*avoided.node) != earlier.node);
            }
            in_a_row
                .take_while(|other| run_time_s(other.attempt) < PROVOKED_S)
                .count()
                < TRIES
        }
    };
    let avoided = AvoidedNode {
        node: node.unwrap_or_default().to_owned(),
        reason: error.message.clone(),
        counted: kind != Kind::Start,
        time: Some(*now),
    };
    if is_excused || nodes > 1 {
        avoid(job, avoided);
    }
    is_excused
}

/// Whether the failure of the job's program is not held against it, because an added node may have
/// kept torchrun from restarting. Adds that to the attempt's error.
fn excuse_rendezvous(job: &mut Job) -> bool {
    let failed = job
        .attempts
        .iter()
        .filter(|attempt| attempt.outcome() == AttemptOutcome::Failed);
    let may_requeue = failed.filter_map(rendezvous_closer).count() <= TRIES;
    let Some(attempt) = job.attempts.last_mut().filter(|_| may_requeue) else {
        return false;
    };
    let closer = rendezvous_closer(attempt).map(str::to_owned);
    let error = attempt
        .errors
        .first_mut()
        .filter(|error| error.code == ErrorCode::JobFailed);
    let Some((node, error)) = closer.zip(error) else {
        return false;
    };
    error.message.push_str(&format!(
        " The earlier failure of the added node {node} may have kept torchrun from restarting, so this uses no retry."
    ));
    true
}
