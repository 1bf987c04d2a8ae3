//! Changes running jobs: sets a new time limit, requeues a job, or sends a signal.
//!
//! Limits and signals reach the nodes as part of their desired state, so they survive restarts and
//! reconnects on both sides.

use trainyard_proto::v1::{
    Attempt, AttemptNodePhase, AttemptOutcome, AttemptPhase, AttemptSignal, ExecutionState, Job,
    JobChange, JobConstraints, JobSpec, ProvisioningState,
};
use trainyard_shared::health::effective_start;
use trainyard_shared::job::accessors::forbids_requeue;
use trainyard_shared::job::trial;
use trainyard_shared::text::signals;
use trainyard_store::v1::UpdateJob;

use crate::apply::context::{Context, set_state};
use crate::apply::jobs::changes::CONSTRAINTS;
use crate::model::attempt::{self, phase_of};
use crate::model::job::{COMMENT, DISPLAY_NAME};
use crate::model::job::{DEFAULT_WALL_CLOCK_S, is_underway, workspace_of};
use crate::model::levels::Feature;
use crate::model::outcome::Refusal;
use crate::model::stops;
use crate::rules::job_admission::Request;
use crate::rules::job_limits::time_of;
use crate::rules::node_reservations;
use crate::state::State;

/// Signals that an attempt remembers for nodes that are out of reach.
const KEPT_SIGNALS: usize = 16;

impl State {
    /// Stops the attempt of a running job and queues the job again.
    pub(in crate::apply) fn requeue_on_request(
        &mut self,
        context: &mut Context,
        name: &str,
        hold: bool,
        reason: &str,
    ) -> Result<(), Refusal> {
        let job = Refusal::if_missing(self.jobs.open(name), name)?;
        if job.spec.as_ref().is_some_and(forbids_requeue) {
            let message = format!("{name} does not allow a requeue; cancel it and submit it again");
            return Err(Refusal::precondition(name, message));
        }
        let can_stop = match live_attempt(job) {
            Ok(_) => true,
            Err(_) if is_slurm(job) && can_requeue_while_stopping(job) => true,
            // The attempt keeps its result, and the hold prevents another.
            Err(_) if hold && self.level.has(Feature::CHANGE_REASONS) => false,
            Err(refusal) => return Err(refusal),
        };
        if let Some(job) = self.jobs.get_mut(name) {
            job.held |= hold;
            if hold {
                reason.clone_into(&mut job.hold_reason);
            }
            if can_stop && job.execution_state() == ExecutionState::Terminating {
                set_state(job, ExecutionState::Queued, context);
            }
        }
        self.record_admission(
            &context.user,
            name,
            Request::default().holding(hold.then_some(true)),
        );
        // A preemption stays one.
        let attempt = self.jobs.attempt_mut(name).filter(|_| can_stop);
        if let Some(attempt) = attempt.filter(|it| it.outcome() != AttemptOutcome::Preempted) {
            stops::requeue(attempt, &context.user, reason);
        }
        self.job_changed(context, name);
        Ok(())
    }

    /// Records a signal for the tasks of a running job.
    pub(in crate::apply) fn signal_job(
        &mut self,
        context: &mut Context,
        name: &str,
        change: &JobChange,
    ) -> Result<(), Refusal> {
        use AttemptNodePhase::{Prepared, Preparing, Unspecified};
        let job = Refusal::if_missing(self.jobs.open(name), name)?;
        let attempt = live_attempt(job)?;
        check_agents(name, attempt)?;
        let is_plain = change.audience == 0 && signals::number(&change.signal).is_some();
        if !is_plain && !is_slurm(job) && self.level.has(Feature::SLURM) {
            let message = format!(
                "{name} is not a Slurm job, so it takes no audience and only the signals {}",
                signals::names()
            );
            return Err(Refusal::precondition(name, message));
        }
        // A node that is joining an elastic attempt does not hold up the others.
        let mut original = attempt.nodes.iter().filter(|node| node.epoch == 0);
        let is_starting =
            original.any(|node| matches!(phase_of(node), Unspecified | Preparing | Prepared));
        // A script can signal its own job before its node has reported it running.
        if is_starting && !is_slurm(job) {
            let message = format!("{name} is still starting; send the signal when its tasks run");
            return Err(Refusal::precondition(name, message));
        }
        if let Some(attempt) = self.jobs.attempt_mut(name) {
            let last = attempt.signals.last().map_or(0, |last| last.number);
            if attempt.signals.len() >= KEPT_SIGNALS {
                attempt.signals.remove(0);
            }
            attempt.signals.push(AttemptSignal {
                number: last.saturating_add(1),
                signal: change.signal.clone(),
                audience: change.audience,
            });
        }
        self.job_changed(context, name);
        Ok(())
    }

    /// Refuses a longer time limit for a job that started out of turn, or that would then reach
    /// into a reservation of one of its nodes.
    pub(in crate::apply) fn check_extension(
        &self,
        context: &Context,
        name: &str,
        wanted: &JobSpec,
    ) -> Result<(), Refusal> {
        let job = self
            .jobs
            .model(name)
            .filter(|job| job.execution_state() == ExecutionState::Running);
        let Some((spec, attempt)) = job.and_then(|job| job.spec.as_ref().zip(job.attempts.last()))
        else {
            return Ok(());
        };
        let end = |spec: &JobSpec| {
            let limit = time_of(spec);
            let start = attempt.start_time.unwrap_or_default().seconds;
            start.saturating_add(limit.map_or(DEFAULT_WALL_CLOCK_S, |it| it.seconds))
        };
        let (before, after) = (end(spec), end(wanted));
        if after > before && attempt.out_of_turn && !trial::is_trial(attempt) {
            let message = format!(
                "{name} started ahead of other jobs because its time limit is short, so the limit cannot be extended; submit the job again with a longer one"
            );
            return Err(Refusal::precondition(name, message));
        }
        for node in attempt
            .nodes
            .iter()
            .filter_map(|part| self.nodes.get(&part.node))
        {
            let mut reserved = node_reservations::foreign(node, workspace_of(name), &context.now);
            if reserved.any(|it| (before..after).contains(&effective_start(it).seconds)) {
                let message = format!(
                    "with this limit {name} would run into a reservation of {0}; choose a limit that ends before it (see trainyard node show -n {0})",
                    node.name
                );
                return Err(Refusal::precondition(name, message));
            }
        }
        Ok(())
    }
}

/// Refuses an update of a running job that changes more than its time limit and its retries, or
/// that its nodes cannot follow.
pub(in crate::apply) fn check_update(job: &Job, command: &UpdateJob) -> Result<(), Refusal> {
    let name = job.name.as_str();
    let constraints = |job: Option<&Job>| -> JobConstraints {
        let constraints = job.and_then(|job| job.spec.as_ref()?.constraints.as_deref());
        constraints.cloned().unwrap_or_default()
    };
    let paths = || command.update_mask.iter().flat_map(|mask| &mask.paths);
    let is_label = |path: &String| path == DISPLAY_NAME || path == COMMENT;
    if paths().next().is_some() && paths().all(is_label) {
        return Ok(());
    }
    let (before, wanted) = (constraints(Some(job)), constraints(command.job.as_ref()));
    let changes_limit = wanted.max_wall_clock_time != before.max_wall_clock_time;
    let allowed = JobConstraints {
        max_wall_clock_time: wanted.max_wall_clock_time,
        max_retry_count: wanted.max_retry_count,
        stall_timeout: wanted.stall_timeout,
        fail_on_nan: wanted.fail_on_nan,
        retry_on: wanted.retry_on.clone(),
        retry_exit_codes: wanted.retry_exit_codes.clone(),
        ..before
    };
    if paths().any(|path| path != CONSTRAINTS && !is_label(path)) || wanted != allowed {
        return Err(Refusal::precondition(name, only_limits(name)));
    }
    if changes_limit {
        check_agents(name, live_attempt(job)?)
    } else {
        Ok(())
    }
}

/// Why a running job cannot be updated as requested.
pub(in crate::apply) fn only_limits(name: &str) -> String {
    format!(
        "{name} runs; only a queued job can be changed, apart from its time limit and its retries"
    )
}

fn is_slurm(job: &Job) -> bool {
    job.spec.iter().any(|spec| spec.slurm_settings.is_some())
}

/// Whether a Slurm job may requeue itself although it is stopping: from a handler of the SIGTERM at
/// its time limit, at a preemption, or a second time.
pub(in crate::apply) fn can_requeue_while_stopping(job: &Job) -> bool {
    let stopping = job
        .attempts
        .last()
        .filter(|it| it.phase() == AttemptPhase::Stop);
    job.provisioning_state() != ProvisioningState::Deleting
        && stopping.is_some_and(|it| {
            attempt::ran_too_long(it) || it.outcome() == AttemptOutcome::Preempted
        })
}

/// The attempt of a running job, unless it is being stopped.
fn live_attempt(job: &Job) -> Result<&Attempt, Refusal> {
    let attempt = job.attempts.last();
    let live = attempt.filter(|it| is_underway(it));
    live.ok_or_else(|| {
        let message = format!(
            "{} is already stopping; trainyard job wait shows its result",
            job.name
        );
        Refusal::precondition(&job.name, message)
    })
}

/// Refuses if a node would ignore a new limit or a signal. A node that has not reported yet is
/// assumed to follow.
fn check_agents(name: &str, attempt: &Attempt) -> Result<(), Refusal> {
    let too_old = attempt.nodes.iter().find(|node| {
        let status = node.status.as_ref();
        status.is_some_and(|it| {
            it.phase() != AttemptNodePhase::Lost && it.time_limit_seconds.is_none()
        })
    });
    too_old.map_or(Ok(()), |node| {
        let message = format!(
            "{name} was started on {} by an agent that is too old to change or signal a running job; upgrade the agent, then run \
             trainyard job requeue",
            node.node
        );
        Err(Refusal::precondition(name, message))
    })
}
