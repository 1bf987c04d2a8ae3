//! Carries out the steps of job sets (see [`crate::model::sets`]).
//!
//! This happens once at the end of a command, so a command that changes several jobs of a set sees
//! none of the consequences in between.

use std::borrow::Cow;

use trainyard_proto::v1::{AttemptOutcome, ExecutionState, Job, SetPhase};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_store::v1::TerminateCause;

use crate::apply::context::{Context, set_state};
use crate::model::job::open_attempt;
use crate::model::sets::{Step, steps};
use crate::model::{attempt, stops};
use crate::state::State;

/// More than the longest chain of steps. A mistake must not make every scheduler loop for ever.
const ROUNDS: usize = 8;

impl State {
    pub(in crate::apply) fn follow_sets(&mut self, context: &mut Context) {
        while let Some(set) = context.sets.pop_first() {
            for _ in 0..ROUNDS {
                for (name, step) in self.next_steps(&set) {
                    self.take_step(context, &name, step);
                }
                if !context.sets.remove(&set) {
                    break;
                }
            }
            self.share_idle_warnings(context, &set);
            context.sets.remove(&set);
        }
    }

    fn next_steps(&self, set: &str) -> Vec<(String, Step)> {
        let names = || self.indexes.sets.jobs(set);
        if names().all(|name| self.jobs.model(name).is_none()) {
            return Vec::new();
        }
        let jobs: Vec<Cow<'_, Job>> = names().filter_map(|name| self.jobs.lean(name)).collect();
        let jobs: Vec<&Job> = jobs.iter().map(AsRef::as_ref).collect();
        let steps = steps(&jobs, self.feature_level()).into_iter();
        steps.map(|(job, step)| (job.name.clone(), step)).collect()
    }

    fn take_step(&mut self, context: &mut Context, name: &str, step: Step) {
        let Some(job) = self.jobs.get_mut(name) else {
            return;
        };
        let is_open = open_attempt(job).is_some();
        match (step, job.attempts.last_mut().filter(|_| is_open)) {
            (Step::Cancel(error), _) => {
                let cause = if error.code == ErrorCode::JobTerminated {
                    TerminateCause::Requested
                } else {
                    TerminateCause::Dependency
                };
                self.end_job_with(context, name, cause, error);
                return;
            }
            (Step::Finish(errors), Some(last)) => {
                attempt::stop(last, AttemptOutcome::Succeeded, Some(0), errors);
                attempt::advance(last);
            }
            (Step::Finish(errors), None) => {
                let info = job.execution_info.get_or_insert_default();
                info.start_time = info.start_time.or(Some(context.now));
                (info.end_time, info.errors) = (Some(context.now), errors);
                set_state(job, ExecutionState::Succeeded, context);
                self.stop_waiting(name);
            }
            (Step::Interrupt(error), Some(last)) => {
                stops::interrupt(last, AttemptOutcome::Preempted, error);
            }
            (Step::Launch, Some(last)) => {
                last.awaits_set = false;
                attempt::advance(last);
            }
            (Step::Interrupt(_) | Step::Launch, None) => return,
            (Step::Requeue, _) => {
                job.execution_info = None;
                job.set_set_phase(SetPhase::Waiting);
                set_state(job, ExecutionState::Queued, context);
            }
            (Step::Enter(phase), _) => job.set_set_phase(phase),
        }
        self.job_changed(context, name);
    }

    /// Whether a job is idle depends on the other jobs of its set.
    fn share_idle_warnings(&mut self, context: &mut Context, set: &str) {
        let names: Vec<_> = self.indexes.sets.jobs(set).cloned().collect();
        for name in names {
            if self.update_idle_warning(context, &name) {
                self.job_changed(context, &name);
            }
        }
    }
}
