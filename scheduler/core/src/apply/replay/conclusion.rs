//! Ends an attempt as soon as its nodes are clean, and decides what follows for its job.

use trainyard_proto::v1::{
    Attempt, AttemptOutcome, AttemptPhase, ExecutionInfo, ExecutionState, FailureCause, Job,
    ProvisioningState, RetryCause,
};
use trainyard_shared::job::accessors::{forbids_requeue, has_ended};

use super::cause::{self, Failure, failure};
use super::{faults, subtasks};
use crate::apply::context::{Context, set_state};
use crate::model::job::{is_batch_job, is_node_test};
use crate::model::levels::{Feature, Level};
use crate::model::{attempt, restarts, retry};
use crate::state::State;

/// Retries that a Slurm job gets after stalls, unless it forbids requeues.
const STALL_REQUEUES: u32 = 3;

impl State {
    pub(in crate::apply) fn conclude_before_20(&mut self, context: &mut Context, name: &str) {
        let last_is = |state: &Self, test: fn(&Attempt) -> bool| {
            state
                .jobs
                .open(name)
                .and_then(|job| job.attempts.last())
                .is_some_and(test)
        };
        if last_is(self, attempt::is_cleaned) {
            self.edit_attempt(name, |last| attempt::end(last, &context.now));
        }
        if last_is(self, subtasks::is_due) {
            self.jobs.edit(name, subtasks::settle);
        }
        self.update_idle_warning(context, name);
        let rules = Rules {
            names_killed: self.level.has(Feature::STOP_GRACE),
            leaves_nodes: self.level.has(Feature::NODE_CONDITIONS),
            level: self.level,
            nodes: self.nodes_to_choose(name),
            is_excused: self.assign_blame(context, name),
        };
        self.jobs.edit(name, |job| {
            if rules.level.has(Feature::WARNED_EXITS) {
                retry::time_out_warned_exit(job);
            }
            if rules.leaves_nodes
                && let Some(attempt) = job.attempts.last_mut()
                && attempt.phase() == AttemptPhase::Ended
            {
                let cause = cause::of(attempt, rules.level);
                attempt.set_cause(cause);
            }
            conclude(job, context, &rules);
        });
    }

    /// Whether the last attempt of a failed job counts against `maxFailedJobs`.
    pub(in crate::apply) fn is_own_failure_before_20(&self, attempt: &Attempt) -> bool {
        match (attempt.cause(), failure(attempt)) {
            (FailureCause::TimeLimit | FailureCause::Stall | FailureCause::Nan, _)
            | (FailureCause::User, Some((Failure::Job, ..))) => true,
            // The failures that first raised the suspicion against a node are still recorded as the
            // job's.
            (FailureCause::User, Some((Failure::QuickExit | Failure::Start, ..))) => {
                !attempt.nodes.iter().any(|part| {
                    self.nodes
                        .get(&part.node)
                        .is_some_and(|node| node.quarantine.is_some())
                        || !self.quarantined_among(&part.node, &part.gpus).is_empty()
                })
            }
            _ => false,
        }
    }
}

/// What the end of an attempt means, by the group's level.
struct Rules {
    /// A job's errors also say which tasks did not end in time.
    names_killed: bool,
    /// Attempts have causes, and a job that a node could not run is queued again.
    leaves_nodes: bool,
    /// Nodes of its cluster then.
    nodes: usize,
    /// The attempt that has just failed is not held against the job.
    is_excused: bool,
    /// The group's level itself.
    level: Level,
}

/// What the latest attempt means for the job: nothing while it runs; a result, or the queue again,
/// once it ended.
fn conclude(job: &mut Job, context: &Context, rules: &Rules) {
    let Some(attempt) = job.attempts.last() else {
        return;
    };
    let (outcome, ended) = (attempt.outcome(), attempt.phase() == AttemptPhase::Ended);
    let queued_again = matches!(
        outcome,
        AttemptOutcome::NodeLost | AttemptOutcome::Preempted
    );
    // A job that was retried by hand is queued although its latest attempt was its last.
    let is_last = job.execution_state() != ExecutionState::Queued
        && job.spec.as_ref().is_some_and(forbids_requeue);
    let has_run = restarts::may_have_run(attempt);
    let may_requeue = !is_last && !is_node_test(job);
    if queued_again && job.execution_state() == ExecutionState::Running && may_requeue {
        set_state(job, ExecutionState::Queued, context);
    }
    if !ended || has_ended(job) {
        return;
    }
    let state = match outcome {
        AttemptOutcome::Succeeded => ExecutionState::Succeeded,
        _ if is_node_test(job) => ExecutionState::Failed,
        AttemptOutcome::NodeLost | AttemptOutcome::Preempted if is_last => ExecutionState::Failed,
        AttemptOutcome::Failed | AttemptOutcome::Terminated => {
            // The attempt of a job that waits to run again has been looked at before.
            if job.execution_state() == ExecutionState::Queued {
                return;
            }
            let by_code = rules.leaves_nodes && !rules.level.has(Feature::QUARANTINE);
            let is_excused = rules.is_excused && !(is_last && has_run);
            if is_excused || by_code && faults::is_queued_again(job, rules.nodes) {
                set_state(job, ExecutionState::Queued, context);
                return;
            }
            if job
                .attempts
                .last()
                .is_some_and(|attempt| is_retried(job, attempt, rules.level))
            {
                job.retry_count = job.retry_count.saturating_add(1);
                set_state(job, ExecutionState::Queued, context);
                return;
            }
            ExecutionState::Failed
        }
        AttemptOutcome::NodeLost | AttemptOutcome::Preempted | AttemptOutcome::Unspecified => {
            return;
        }
    };
    if let Some(attempt) = job.attempts.last_mut() {
        if is_last {
            restarts::deny_requeue(attempt);
        }
        let mut errors = attempt.errors.clone();
        if rules.names_killed && state == ExecutionState::Failed {
            errors.extend(attempt::killed(attempt).cloned());
        }
        job.execution_info = Some(ExecutionInfo {
            start_time: attempt.start_time,
            end_time: attempt.end_time,
            exit_code: attempt.exit_code,
            errors,
        });
    }
    set_state(job, state, context);
}

fn is_retried(job: &Job, attempt: &Attempt, level: Level) -> bool {
    retry::is_requested(job, attempt)
        || level.has(Feature::SLURM_RETRIES)
            && retry::cause_of(attempt) == Some(RetryCause::Stall)
            && is_batch_job(job)
            && !job.spec.as_ref().is_some_and(forbids_requeue)
            && job.retry_count < STALL_REQUEUES
            && job.provisioning_state() != ProvisioningState::Deleting
}
