//! Changes queued jobs, and retries failed jobs.
//!
//! Only the time limit and the retries of a running job can change: see [`super::running`]. A
//! retried job keeps its name, its parameters and the history of its attempts, and its count of
//! automatic retries starts again.

use std::sync::Arc;

use prost_types::FieldMask;
use trainyard_proto::v1::{ExecutionState, Job, JobConstraints, JobSpec, SetPhase};
use trainyard_shared::job::accessors::{has_ended, set_clusters};
use trainyard_shared::job::set;
use trainyard_shared::limits::DEFAULT_WALL_CLOCK_S;
use trainyard_shared::names::JobName;
use trainyard_store::v1::{JobReference, RetryJob, UpdateJob};

use crate::apply::context::{
    Applied, Context, alive, check_etag, parse, paths_of, required, set_state,
};
use crate::apply::jobs::dependencies::{CONDITION, Waits};
use crate::apply::jobs::running::check_update;
use crate::model::job::{COMMENT, DISPLAY_NAME};
use crate::model::job::{
    has_secrets, is_batch_job, is_early, is_over, keys_of, limit_s, order_key,
};
use crate::model::levels::Feature;
use crate::model::outcome::{Refusal, Reply};
use crate::model::sets::is_service;
use crate::rules::job_admission::Request;
use crate::state::State;
use crate::state::index::user_totals::Amount;
use crate::state::scripts::KEPT_DAYS;

/// What [`UpdateJob`] can change.
pub(in crate::apply) const HELD: &str = "held";
pub(in crate::apply) const CLUSTER: &str = "spec.cluster";
pub(in crate::apply) const PRIORITY: &str = "spec.scheduling_priority";
pub(in crate::apply) const CONSTRAINTS: &str = "spec.constraints";
pub(in crate::apply) const CLUSTERS: &str = "spec.clusters";

impl State {
    /// Changes what a waiting job asks for, or holds it back.
    pub(in crate::apply) fn update_job(
        &mut self,
        context: &mut Context,
        command: &UpdateJob,
    ) -> Applied {
        self.apply_update(context, command)?;
        Ok(self.reply_with(command.job.as_ref().map_or("", |job| &job.name)))
    }

    /// [`State::update_job`] without the reply.
    pub(in crate::apply) fn apply_update(
        &mut self,
        context: &mut Context,
        command: &UpdateJob,
    ) -> Result<(), Refusal> {
        let wanted = required(&command.job, "job")?;
        let name = wanted.name.as_str();
        let parsed = parse::<JobName>(name)?;
        let job = Refusal::if_missing(self.jobs.lean(name), name)?;
        alive(name, job.provisioning_state())?;
        check_etag(name, &wanted.etag, &job.etag)?;
        if job.execution_state() == ExecutionState::Running && self.level.has(Feature::BULK_CHANGES)
        {
            check_update(&job, command)?;
        } else if job.execution_state() != ExecutionState::Queued {
            let text = format!(
                "{name} {}; only a queued job can be changed",
                does(job.execution_state())
            );
            return Err(Refusal::precondition(name, text));
        }
        let paths = paths_of(&command.update_mask);
        let known = [
            HELD,
            CLUSTER,
            CLUSTERS,
            PRIORITY,
            CONSTRAINTS,
            DISPLAY_NAME,
            COMMENT,
        ];
        if let Some(path) = paths.iter().find(|path| !known.contains(&path.as_str())) {
            let message = format!("{path} of a job cannot be changed");
            return Err(Refusal::invalid_field(name, "update_mask", message));
        }
        let has = |path: &str| paths.iter().any(|given| given == path);
        let mut given = wanted.spec.clone().unwrap_or_default();
        if !has(CLUSTERS) {
            given.clusters.clear();
        }
        let clusters = if has(CLUSTER) || has(CLUSTERS) {
            // What an attempt holds is counted by its cluster.
            if self.indexes.runs.contains(name) {
                let text = format!(
                    "the last attempt of {name} is still stopping on its nodes; change its cluster after it has stopped"
                );
                return Err(Refusal::precondition(name, text));
            }
            Some(
                self.usable_clusters(&parsed, &given)
                    .map_err(|violation| Refusal::invalid(name, vec![violation]))?,
            )
        } else {
            None
        };
        if has(HELD) && !wanted.held {
            self.check_may_start(&job)?;
        }
        if has(HELD) && job.held && !wanted.held && clusters.is_none() {
            self.check_release(context, &job)?;
        }
        let before = job.spec.clone().unwrap_or_default();
        let mut spec = before.clone();
        if let Some(clusters) = clusters {
            set_clusters(&mut spec, clusters);
        }
        if has(PRIORITY) {
            spec.scheduling_priority = given.scheduling_priority;
        }
        if has(CONSTRAINTS) {
            spec.constraints = given.constraints;
        }
        self.reapply_job_limits(&before, &mut spec)
            .map_err(|violation| Refusal::invalid(name, vec![violation]))?;
        self.check_extension(context, name, &spec)?;
        let is_renamed = has(DISPLAY_NAME) && given.display_name != before.display_name;
        if is_renamed && before.singleton && given.display_name.is_empty() {
            let message = "must not be empty for a singleton; write a name";
            return Err(Refusal::invalid_field(name, "displayName", message));
        }
        if is_renamed {
            spec.display_name = given.display_name;
        }
        if has(COMMENT) {
            spec.comment = given.comment;
        }
        let request = Request::change(&job, &spec, None).holding(has(HELD).then_some(wanted.held));
        self.admit_job(&context.user, &job, request)?;
        let services = self.extended_services(&job, &spec);
        drop(job);
        for service in services {
            self.apply_update(context, &service)?;
        }
        self.leave_queue(name);
        self.record_admission(&context.user, name, request);
        let mut sequence = 0;
        if let Some(job) = self.jobs.get_mut(name) {
            sequence = job.sequence;
            if is_renamed {
                self.indexes.singletons.remove(job, order_key(job));
            }
            if has(HELD) {
                (job.held, job.held_by_suspension) = (wanted.held, false);
                if !job.held {
                    job.hold_reason.clear();
                }
            }
            let stored = job.spec.get_or_insert_default();
            (stored.display_name, stored.comment) = (spec.display_name, spec.comment);
            // The names that the user gave no longer describe the job.
            if let Some(settings) = &mut stored.slurm_settings {
                if (&stored.cluster, &stored.clusters) != (&spec.cluster, &spec.clusters) {
                    settings.partition.clear();
                }
                if stored.scheduling_priority != spec.scheduling_priority {
                    settings.qos.clear();
                }
            }
            stored.cluster = spec.cluster;
            stored.scheduling_priority = spec.scheduling_priority;
            stored.constraints = spec.constraints;
            stored.resources_per_node = spec.resources_per_node;
            stored.clusters = spec.clusters;
            stored.shapes = spec.shapes;
            job.awaits_begin_time = is_early(job, &context.now);
        }
        if is_renamed {
            self.renew_singleton_wait(name, true);
        }
        self.job_changed(context, name);
        if is_renamed {
            for released in self.release_singletons(name, sequence) {
                self.job_changed(context, &released);
            }
        }
        Ok(())
    }

    /// The updates that keep the services of a job's set running for as long as the job, if its
    /// time limit grows to that of `wanted`.
    fn extended_services(&self, job: &Job, wanted: &JobSpec) -> Vec<UpdateJob> {
        let limit = (wanted.constraints.as_ref()).and_then(|it| it.max_wall_clock_time);
        let limit_now = limit_s(job);
        let later = limit
            .map_or(DEFAULT_WALL_CLOCK_S, |it| it.seconds)
            .unsigned_abs();
        let services = self.open_jobs_of_set(job).filter(|other| {
            is_service(other)
                && !is_service(job)
                && !has_ended(other)
                && (limit_now..later).contains(&limit_s(other))
        });
        let update = |service: &Job| {
            let mut spec = service.spec.clone().unwrap_or_default();
            spec.constraints.get_or_insert_default().max_wall_clock_time = limit;
            UpdateJob {
                job: Some(Job {
                    name: service.name.clone(),
                    spec: Some(spec),
                    ..Job::default()
                }),
                update_mask: Some(FieldMask {
                    paths: vec![CONSTRAINTS.to_owned()],
                }),
            }
        };
        services.map(update).collect()
    }

    /// Queues a job again that has failed.
    pub(in crate::apply) fn retry_job(
        &mut self,
        context: &mut Context,
        command: &RetryJob,
    ) -> Applied {
        let meant = required(&command.job, "job")?;
        self.apply_retry(context, meant, None, false, &Arc::default())?;
        Ok(self.reply_with(&meant.name))
    }

    /// [`State::retry_job`] without the reply. `constraints` replace those of the job. `hold`: the
    /// job is queued on hold. `secrets`: its sealed values, if the user has given them again.
    pub(in crate::apply) fn apply_retry(
        &mut self,
        context: &mut Context,
        meant: &JobReference,
        constraints: Option<Box<JobConstraints>>,
        hold: bool,
        secrets: &Arc<[u8]>,
    ) -> Result<(), Refusal> {
        let name = meant.name.as_str();
        let parsed = parse::<JobName>(name)?;
        let job = self.jobs.lean(name);
        let same = |job: &Job| meant.uid.is_empty() || meant.uid == job.uid;
        let job = Refusal::if_missing(job.filter(|job| same(job)), name)?;
        let refuse = |message: String| Err(Refusal::precondition(name, message));
        alive(name, job.provisioning_state())?;
        self.parent_experiment(&parsed.experiment())?;
        if job.execution_state() != ExecutionState::Failed {
            return refuse(format!(
                "{name} {}; only a failed job can be retried",
                does(job.execution_state())
            ));
        }
        if !is_over(&job) {
            let whose = set::name(&job).unwrap_or(name);
            return refuse(format!(
                "{whose} is still stopping on its nodes; retry it after it has stopped"
            ));
        }
        if let Some((set, array)) = set::name(&job).zip(job.array.as_ref())
            && self.indexes.sets.jobs(set).count() < array.size as usize
        {
            return refuse(format!(
                "jobs of the set {set} were deleted; create the set again with --continue"
            ));
        }
        if let Some(later) = self.continued_by(&job) {
            return refuse(format!(
                "{name} was continued by {later}, which has its files now; retry that job, or continue it"
            ));
        }
        if let Some(why) = self.lost_files(&job) {
            return refuse(format!("{why}; pass --continue to run it again"));
        }
        self.check_may_start(&job)?;
        if self.is_orphan(&job) {
            return refuse(format!(
                "{name} belongs to the deleted user {}; create it again as another user",
                job.user
            ));
        }
        let mut spec = job.spec.clone().unwrap_or_default();
        spec.constraints = constraints.or(spec.constraints);
        if spec.slurm_settings.is_some() && !self.level.has(Feature::SLURM_RETRIES) {
            return refuse(format!(
                "{name} has finished, and its script and environment were deleted; submit it again"
            ));
        }
        if has_secrets(&spec) && secrets.is_empty() {
            let way_out = if self.has_feature(Feature::CONTINUATION) {
                "pass them again, as in `trainyard job retry --secret NAME`"
            } else {
                "create the job again with its secrets"
            };
            return refuse(format!(
                "the secrets of {name} were deleted when it finished; {way_out}"
            ));
        }
        if spec.slurm_settings.is_some() && !is_batch_job(&job) {
            return refuse(format!(
                "{name} was an allocation, which has no script; run salloc or srun again"
            ));
        }
        if (spec.slurm_settings.is_some() || spec.inherit_environment)
            && self.sealed_secrets(name).is_none()
            && secrets.is_empty()
        {
            return refuse(format!(
                "the script and environment of {name} were deleted, because they are kept for at most {KEPT_DAYS} days; submit it again"
            ));
        }
        // A shared cluster may have taken the name of a deleted one.
        let clusters = self
            .remaining_clusters(&parsed, &spec)
            .map_err(|violation| Refusal::invalid(name, vec![violation]))?;
        set_clusters(&mut spec, clusters);
        self.apply_job_limits(&mut spec)
            .map_err(|violation| Refusal::invalid(name, vec![violation]))?;
        let inputs = self.rebind_dependencies(&job, &mut spec.depends_on);
        let has_started = !job.attempts.is_empty();
        if let Some(on) = self
            .missing_dependency(context, &spec)
            .filter(|_| !has_started)
        {
            return refuse(format!(
                "{name} depends on {on}, which no longer exists, so its result is unknown; create that job again first, or \
                 create this one again without the dependency"
            ));
        }
        let mut waiting_for = match self.wait_for(context, &spec.depends_on) {
            Waits::For(jobs) => jobs,
            Waits::InVain(error) => {
                let on = error
                    .details
                    .first()
                    .map_or("a job", |it| it.value.as_str());
                if error.details.iter().any(|detail| detail.name == CONDITION) {
                    return refuse(format!(
                        "{name} runs only after a failure of {on}, which has succeeded; create it again without the dependency"
                    ));
                }
                return refuse(format!(
                    "{name} depends on {on}, which did not succeed; retry that job first"
                ));
            }
        };
        self.check_no_reader(keys_of(&job), &job, &waiting_for)?;
        let counted = Amount::stored(job.size, self.jobs.model(name).is_none());
        let request = Request::change(&job, &spec, None)
            .adding(Amount::submitted(1, job.size).minus(counted))
            .holding(Some(hold));
        self.admit_job(&context.user, &job, request)?;
        waiting_for.extend(self.singleton_wait(&job, true));
        let has_number = job.number > 0;
        if self.level.has(Feature::SUCCESSORS) {
            context.rewrites.add(&job, false);
            context.rewrites.writers.push(name.to_owned());
        }
        drop(job);
        let number = (!has_number).then(|| self.take_numbers(1));
        self.reopen_job(name);
        self.keep_secrets(name, secrets);
        self.record_admission(&context.user, name, request);
        if let Some(job) = self.jobs.get_mut(name) {
            job.inputs = inputs;
            job.number = number.unwrap_or(job.number);
            if self.level.has(Feature::QUARANTINE) {
                job.avoided_nodes.clear();
            }
            job.spec = Some(spec);
            job.execution_info = None;
            job.retry_count = 0;
            (job.held, job.held_by_suspension) = (hold, false);
            job.ended_by.clear();
            job.hold_reason.clear();
            if set::name(job).is_some() {
                job.set_set_phase(SetPhase::Waiting);
            }
            job.waiting_for = waiting_for;
            set_state(job, ExecutionState::Queued, context);
        }
        self.job_changed(context, name);
        Ok(())
    }

    pub(super) fn reply_with(&self, name: &str) -> Reply {
        let job = self.jobs.get(name);
        job.map_or(Reply::None, |job| Reply::Job(Box::new(job.into_owned())))
    }
}

/// What a job does that does not do what was expected.
pub(in crate::apply) fn does(state: ExecutionState) -> &'static str {
    match state {
        ExecutionState::Queued | ExecutionState::Unspecified => "waits",
        ExecutionState::Running => "runs",
        ExecutionState::Terminating => "is being ended",
        ExecutionState::Succeeded => "has succeeded",
        ExecutionState::Failed => "has failed",
    }
}
