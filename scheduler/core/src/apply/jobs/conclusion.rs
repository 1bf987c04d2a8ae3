//! Ends an attempt that needs no verdict, and gives a job the result of its attempt.

use trainyard_proto::v1::{
    Attempt, AttemptOutcome, AttemptPhase, ExecutionInfo, ExecutionState, Job,
};
use trainyard_shared::job::accessors::{forbids_requeue, has_ended};
use trainyard_shared::job::set::was_stopped_for_set;

use crate::apply::context::{Context, set_state};
use crate::model::job::is_node_test;
use crate::model::levels::Feature;
use crate::model::stops::was_abandoned;
use crate::model::{attempt, cause, restarts, retry, uploads};
use crate::state::State;

impl State {
    /// To be called after any change of a job, before the indexes follow.
    pub(super) fn conclude(&mut self, context: &mut Context, name: &str) {
        self.update_idle_warning(context, name);
        if !self.indexes.runs.contains(name) {
            return;
        }
        let Some(job) = self.jobs.get_mut(name) else {
            return;
        };
        retry::time_out_warned_exit(job);
        if self.level.has(Feature::STRICT_BUCKETS) {
            uploads::revoke_doubtful_success(job);
        }
        let Some(last) = job.attempts.last_mut() else {
            return;
        };
        if last.launch_time.is_none() && attempt::is_running(last) {
            last.launch_time = Some(context.now);
        }
        // A success matters for the nodes on which this job, or another, has failed.
        let needs_verdict = |last: &Attempt| {
            let mut records = last
                .nodes
                .iter()
                .filter_map(|part| self.node_records.get(&part.node));
            match last.outcome() {
                AttemptOutcome::Succeeded => {
                    last.number > 1 || records.any(|record| record.awaits_successes)
                }
                _ if was_stopped_for_set(last) => true,
                _ if attempt::ran_too_long(last) => self.level.has(Feature::INCONCLUSIVE_FAILURES),
                outcome => outcome == AttemptOutcome::Failed,
            }
        };
        if attempt::is_cleaned(last) && !needs_verdict(last) {
            attempt::end(last, &context.now);
        }
        if last.phase() == AttemptPhase::Ended {
            last.set_cause(cause::of(last));
            for status in last.nodes.iter_mut().flat_map(|part| &mut part.status) {
                status.subtasks = None;
            }
        }
        if job.execution_state() != ExecutionState::Queued && !has_ended(job) {
            follow_attempt(job, context, self.level.has(Feature::FILE_CONFLICTS));
        }
    }
}

/// A job that loses its nodes is queued at once. Any other waits for the end of its attempt.
fn follow_attempt(job: &mut Job, context: &Context, names_conflicts: bool) {
    let Some(last) = job.attempts.last() else {
        return;
    };
    let is_last = job.spec.as_ref().is_some_and(forbids_requeue) && !was_abandoned(last);
    let state = match last.outcome() {
        // Its verdict decides.
        _ if was_stopped_for_set(last) && last.phase() != AttemptPhase::Ended => return,
        AttemptOutcome::NodeLost | AttemptOutcome::Preempted if !is_last && !is_node_test(job) => {
            ExecutionState::Queued
        }
        _ if last.phase() != AttemptPhase::Ended => return,
        AttemptOutcome::Succeeded => ExecutionState::Succeeded,
        AttemptOutcome::Terminated if retry::is_requested(job, last) => {
            job.retry_count = job.retry_count.saturating_add(1);
            ExecutionState::Queued
        }
        _ => ExecutionState::Failed,
    };
    if state != ExecutionState::Queued
        && let Some(last) = job.attempts.last_mut()
    {
        if is_last {
            restarts::deny_requeue(last);
        }
        let killed = attempt::killed(last).filter(|_| state == ExecutionState::Failed);
        let conflicts = uploads::conflicts(last).filter(|_| names_conflicts);
        job.execution_info = Some(ExecutionInfo {
            start_time: last.start_time,
            end_time: last.end_time,
            exit_code: last.exit_code,
            errors: last
                .errors
                .iter()
                .chain(killed)
                .chain(conflicts)
                .cloned()
                .collect(),
        });
    }
    set_state(job, state, context);
}
