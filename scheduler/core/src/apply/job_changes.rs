//! Changes jobs that wait, and queues jobs again that have failed.
//!
//! A job that runs is left alone: its nodes go by what it said when it started. One that is queued again keeps its name, its parameters and
//! the history of its attempts; its automatic retries begin anew.

use trainyard_proto::store::v1::{RetryJob, UpdateJob};
use trainyard_proto::v1::{ExecutionState, Job, JobSpec};
use trainyard_shared::names::JobName;

use super::dependencies::Waits;
use super::{Applied, Context, alive, check_etag, incomplete, parse, set_state};
use crate::facts::is_over;
use crate::levels::Level;
use crate::outcome::{Refusal, Reply};
use crate::state::State;

/// What [`UpdateJob`] can change.
const HELD: &str = "held";
const CLUSTER: &str = "spec.cluster";
const PRIORITY: &str = "spec.scheduling_priority";
const CONSTRAINTS: &str = "spec.constraints";

impl State {
    /// Changes what a waiting job asks for, or holds it back.
    pub(super) fn update_job(&mut self, context: &mut Context, command: &UpdateJob) -> Applied {
        let wanted = command.job.as_ref().ok_or_else(|| incomplete("job"))?;
        let name = wanted.name.as_str();
        let parsed = parse::<JobName>(name)?;
        let job = self.jobs.lean(name);
        let job = job.ok_or_else(|| Refusal::not_found(name))?;
        alive(name, job.provisioning_state())?;
        check_etag(name, &wanted.etag, &job.etag)?;
        if job.execution_state() != ExecutionState::Queued {
            return Err(Refusal::precondition(
                name,
                format!(
                    "{name} {}; only a job that waits can be changed",
                    does(&job)
                ),
            ));
        }
        let mask = command.update_mask.as_ref();
        let paths = mask.map_or(&[][..], |mask| mask.paths.as_slice());
        let known = [HELD, CLUSTER, PRIORITY, CONSTRAINTS];
        if let Some(path) = paths.iter().find(|path| !known.contains(&path.as_str())) {
            let message = format!("{path} of a job cannot be changed");
            return Err(Refusal::invalid_field(name, "update_mask", message));
        }
        let has = |path: &str| paths.iter().any(|given| given == path);
        let given = wanted.spec.clone().unwrap_or_default();
        let cluster = match has(CLUSTER) {
            // What an attempt holds is counted by its cluster.
            true if self.indexes.runs.contains(name) => {
                return Err(Refusal::precondition(
                    name,
                    format!(
                        "the last attempt of {name} is still being ended on its nodes; change its cluster when that is done"
                    ),
                ));
            }
            true => Some(
                self.usable_cluster(&parsed, given.cluster.as_ref())
                    .map_err(|violation| Refusal::invalid(name, vec![violation]))?,
            ),
            false => None,
        };
        if has(HELD) && job.held && !wanted.held && cluster.is_none() {
            self.check_release(context, &job)?;
        }
        drop(job);
        self.leave_queue(name);
        if let Some(job) = self.jobs.get_mut(name) {
            if has(HELD) {
                job.held = wanted.held;
            }
            let spec = job.spec.get_or_insert_default();
            if cluster.is_some() {
                spec.cluster = cluster;
            }
            if has(PRIORITY) {
                spec.scheduling_priority = given.scheduling_priority;
            }
            if has(CONSTRAINTS) {
                spec.constraints = given.constraints;
            }
        }
        self.job_changed(context, name);
        Ok(self.reply_with(name))
    }

    /// Queues a job again that has failed.
    pub(super) fn retry_job(&mut self, context: &mut Context, command: &RetryJob) -> Applied {
        let meant = command.job.as_ref().ok_or_else(|| incomplete("job"))?;
        let name = meant.name.as_str();
        let parsed = parse::<JobName>(name)?;
        let job = self.jobs.lean(name);
        let same = |job: &Job| meant.uid.is_empty() || meant.uid == job.uid;
        let job = job.filter(|job| same(job));
        let job = job.ok_or_else(|| Refusal::not_found(name))?;
        let refuse = |message: String| Err(Refusal::precondition(name, message));
        alive(name, job.provisioning_state())?;
        self.parent_experiment(&parsed.experiment())?;
        if job.execution_state() != ExecutionState::Failed {
            return refuse(format!(
                "{name} {}; only a job that has failed can be retried",
                does(&job)
            ));
        }
        if !is_over(&job) {
            return refuse(format!(
                "{name} is still being ended on its nodes; retry it when that is done"
            ));
        }
        if self.is_orphan(&job) {
            return refuse(format!(
                "{name} belongs to the deleted user {}; create it again as another user",
                job.user
            ));
        }
        let spec = job.spec.clone().unwrap_or_default();
        if has_secrets(&spec) {
            return refuse(format!(
                "the secrets of {name} were forgotten when it ended; create it again with them"
            ));
        }
        // A shared cluster may have taken the name of a deleted one.
        let cluster = self
            .usable_cluster(&parsed, spec.cluster.as_ref())
            .map_err(|violation| Refusal::invalid(name, vec![violation]))?;
        if let Some(on) = self.missing_dependency(&job) {
            return refuse(format!(
                "{name} depends on {on}, which no longer exists and is not known to have succeeded; create that job again first, or \
                 create this one again without the dependency"
            ));
        }
        let waiting_for = match self.wait_for(&spec.depends_on) {
            Waits::For(jobs) => jobs,
            Waits::InVain(error) => {
                let on = error
                    .details
                    .first()
                    .map_or("a job", |it| it.value.as_str());
                return refuse(format!(
                    "{name} depends on {on}, which did not succeed; retry that one first"
                ));
            }
        };
        self.admit_jobs(name, 1)?;
        drop(job);
        self.reopen_job(name);
        if let Some(job) = self.jobs.get_mut(name) {
            if self.level >= Level::QUARANTINE {
                job.avoided_nodes.clear();
            }
            job.spec.get_or_insert_default().cluster = Some(cluster);
            job.execution_info = None;
            job.retry_count = 0;
            job.held = false;
            job.ended_by.clear();
            job.waiting_for = waiting_for;
            set_state(job, ExecutionState::Queued, context);
        }
        self.job_changed(context, name);
        Ok(self.reply_with(name))
    }

    fn reply_with(&self, name: &str) -> Reply {
        let job = self.jobs.get(name);
        job.map_or(Reply::None, |job| Reply::Job(Box::new(job.into_owned())))
    }
}

/// What a job does that does not do what was expected.
fn does(job: &Job) -> &'static str {
    match job.execution_state() {
        ExecutionState::Queued | ExecutionState::Unspecified => "waits",
        ExecutionState::Running => "runs",
        ExecutionState::Terminating => "is being ended",
        ExecutionState::Succeeded => "has succeeded",
        ExecutionState::Failed => "has failed",
    }
}

/// Whether the job had secrets, which are blank by now.
fn has_secrets(spec: &JobSpec) -> bool {
    let container = spec.container_settings.as_ref();
    let registry = container.and_then(|container| container.image_source_registry.as_ref());
    !spec.secrets.is_empty() || registry.is_some_and(|registry| registry.credentials.is_some())
}
