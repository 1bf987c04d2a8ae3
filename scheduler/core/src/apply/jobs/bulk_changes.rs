//! Applies one change to several jobs of an experiment. Each job gets the checks of the command for
//! a single job.

use std::sync::Arc;

use prost_types::FieldMask;
use trainyard_proto::v1::{ExecutionState, Job, JobAction, JobChange, JobSpec, ProvisioningState};
use trainyard_shared::job::accessors::{applies_to, spec_with_clusters};
use trainyard_shared::validate;
use trainyard_store::v1::{ChangeJobs, JobReference, TerminateCause, UpdateJob};

use crate::apply::context::{Applied, Context, required};
use crate::apply::jobs::changes::{CLUSTER, CLUSTERS, CONSTRAINTS, HELD, PRIORITY, does};
use crate::apply::jobs::running::{can_requeue_while_stopping, only_limits};
use crate::model::job::{COMMENT, DISPLAY_NAME};
use crate::model::outcome::{Refusal, Reply};
use crate::model::stops;
use crate::rules::job_admission::Request;
use crate::state::State;

impl State {
    pub(in crate::apply) fn change_jobs(
        &mut self,
        context: &mut Context,
        command: &ChangeJobs,
    ) -> Applied {
        let change = required(&command.change, "change")?;
        let (mut skipped, secrets) = (Vec::new(), command.secrets.as_slice().into());
        for id in &command.job_ids {
            let name = format!("{}/jobs/{id}", command.experiment);
            match self.change_job(context, &name, command.revision, (change, &secrets)) {
                Ok(()) => {}
                Err(refusal) if command.job_ids.len() == 1 => return Err(refusal),
                Err(refusal) => skipped.push((name, refusal)),
            }
        }
        Ok(Reply::Skipped(skipped))
    }

    fn change_job(
        &mut self,
        context: &mut Context,
        name: &str,
        revision: u64,
        (change, secrets): (&JobChange, &Arc<[u8]>),
    ) -> Result<(), Refusal> {
        let job = self.jobs.lean(name).filter(|job| job.sequence <= revision);
        let job = job.ok_or_else(|| Refusal::not_found(name))?;
        let action = change.action();
        let is_slurm = job.spec.iter().any(|it| it.slurm_settings.is_some());
        if action == JobAction::Requeue && is_slurm && can_requeue_while_stopping(&job) {
            drop(job);
            return self.requeue_on_request(context, name, change.hold, &change.reason);
        }
        // Terminating a job that has ended has no effect and is no error.
        if action != JobAction::Terminate && !applies_to(change, job.execution_state()) {
            return Err(wrong_state(name, change, job.execution_state()));
        }
        let is_deleting = job.provisioning_state() == ProvisioningState::Deleting;
        let before = job
            .spec
            .as_ref()
            .and_then(|spec| spec.constraints.as_deref());
        let spec = JobSpec {
            constraints: validate::changed_constraints(change, before),
            scheduling_priority: change.scheduling_priority,
            display_name: change.display_name().to_owned(),
            comment: change.comment().to_owned(),
            slurm_settings: is_slurm.then(Box::default),
            ..spec_with_clusters(&change.cluster)
        };
        drop(job);
        // For example, the new limit must be longer than the job's warning time.
        let violations = validate::job_changes(&spec);
        if !violations.is_empty() {
            let mut refusal = Refusal::invalid(name, violations);
            refusal.message = format!("{name}: {}", refusal.message);
            return Err(refusal);
        }
        match action {
            JobAction::Hold | JobAction::Release | JobAction::Update => {
                let checked = self.check_request(context, name, change)?;
                let update = update(name, change, spec);
                if checked.is_none() || update.update_mask.iter().any(|mask| !mask.paths.is_empty())
                {
                    self.apply_update(context, &update)?;
                }
                if !change.reason.is_empty() {
                    (self.jobs).edit(name, |job| job.hold_reason.clone_from(&change.reason));
                    self.job_changed(context, name);
                }
                if change.user_hold {
                    // The job stays held, without the operator's hold.
                    self.record_admission(
                        &context.user,
                        name,
                        Request::default().holding(Some(false)),
                    );
                }
                if let Some(checked) = checked {
                    self.change_request(context, name, checked);
                }
            }
            JobAction::Retry => {
                let job = JobReference {
                    name: name.to_owned(),
                    uid: String::new(),
                };
                self.apply_retry(context, &job, spec.constraints, change.hold, secrets)?;
            }
            JobAction::Requeue => {
                self.requeue_on_request(context, name, change.hold, &change.reason)?
            }
            JobAction::Signal => self.signal_job(context, name, change)?,
            JobAction::Terminate if change.reason.is_empty() => {
                self.end_job(context, name, TerminateCause::Requested);
            }
            JobAction::Terminate => {
                let cause = TerminateCause::Requested;
                let error = stops::with_reason(stops::terminated(cause), &change.reason);
                self.end_job_with(context, name, cause, error);
            }
            JobAction::Delete if !is_deleting => self.begin_deleting_job(context, name),
            JobAction::Delete | JobAction::Unspecified => {}
        }
        Ok(())
    }
}

/// The update of one job to the fields that `spec` has.
fn update(name: &str, change: &JobChange, spec: JobSpec) -> UpdateJob {
    let action = change.action();
    let paths = [
        (HELD, action != JobAction::Update),
        (CLUSTER, spec.cluster.is_some()),
        (CLUSTERS, !spec.clusters.is_empty()),
        (PRIORITY, spec.scheduling_priority != 0),
        (CONSTRAINTS, spec.constraints.is_some()),
        (DISPLAY_NAME, change.display_name.is_some()),
        (COMMENT, change.comment.is_some()),
    ];
    let paths = paths.into_iter().filter(|(_, is_set)| *is_set);
    UpdateJob {
        job: Some(Job {
            name: name.to_owned(),
            held: action == JobAction::Hold,
            spec: Some(spec),
            ..Job::default()
        }),
        update_mask: Some(FieldMask {
            paths: paths.map(|(path, _)| path.to_owned()).collect(),
        }),
    }
}

/// Why a change does not apply to a job in this state.
pub fn wrong_state(name: &str, change: &JobChange, state: ExecutionState) -> Refusal {
    let rule = match (change.action(), state) {
        (JobAction::Update, ExecutionState::Running) => {
            return Refusal::precondition(name, only_limits(name));
        }
        (JobAction::Update, ExecutionState::Failed) => {
            "trainyard job retry queues it again, and takes a new --max-wall-clock-time"
        }
        (JobAction::Update, _) => "only a queued or running job can be changed",
        (JobAction::Hold | JobAction::Release, _) => "only a queued job can be held or released",
        (JobAction::Retry, _) => "only a failed job can be retried",
        (JobAction::Requeue, ExecutionState::Failed) => "trainyard job retry queues it again",
        (JobAction::Requeue, _) => "only a running job can be requeued",
        (JobAction::Signal, _) => "only a running job can receive a signal",
        // The job may have been cancelled.
        (JobAction::Terminate, ExecutionState::Failed) => {
            return Refusal::precondition(name, format!("{name} has already finished"));
        }
        (JobAction::Terminate | JobAction::Delete | JobAction::Unspecified, _) => {
            "there is nothing to do"
        }
    };
    Refusal::precondition(name, format!("{name} {}; {rule}", does(state)))
}
