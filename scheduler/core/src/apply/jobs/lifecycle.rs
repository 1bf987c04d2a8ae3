//! Creates, terminates and deletes jobs, and updates a job when its attempt ends.
//!
//! | the job | event | result |
//! |---|---|---|
//! | is running | a node's fault prevents it from running | queued again for another node, `retryCount` unchanged: see `verdicts` |
//! | is running | a GPU fails | the same, unless this happens immediately wherever it runs |
//! | is running | fails for a cause in `retryOn`, with retries left | queued again once its nodes are clean, `retryCount` + 1 |
//! | is a running Slurm job without `noRequeue` | stalls | the same, up to three times |
//! | is running | fails for another cause, or with no retry left | `failed` with the error of the last attempt |
//! | is running | a node is lost, or leaves its cluster | queued again, `retryCount` unchanged, any number of times |
//! | is running | a user requeues it | queued again, `retryCount` unchanged |
//! | is running with `noRequeue` | would be queued again without a retry | `failed`, unless its tasks could not start |
//! | is stopping after a failure | a node that had not finished is lost | treated as a lost node: `retryCount` unchanged |
//! | is stopping after a failure | terminate or delete | `failed` with `JobTerminated`, never retried |
//! | is queued again | terminate or delete | `failed` with `JobTerminated`, immediately or when its nodes are clean |
//! | is running | reaches `maxWallClockTime` | `failed`; queued again with a fresh limit only if `retryOn` names `wallclock` |
//! | is stopping at its time limit | terminate or delete | `failed` with `JobTerminated`, never retried |
//! | is stopping at its time limit | a node is lost | treated as reaching the time limit |
//! | is running or queued | its cluster is deleted, or shrinks with `terminate` | `failed` with that code, never retried |
//! | is running | the idle-GPU policy stops it | `failed` with `GpusIdle`, never retried |
//! | is queued, or would be queued again | its user was deleted | `failed` with `UserDeleted`, never retried |
//! | is queued, or is queued again | its user is no longer a contributor, or its cluster is no longer shared with it | held |
//! | has not started | its array reaches `maxFailedJobs` | `failed` with `TooManyFailures`: see [`super::failure_limit`] |
//! | belongs to a set | another job of the set changes | see [`crate::model::sets`] |
//! | belongs to a node test | would be queued again | `failed` |
//! | has succeeded on every node and is being cleaned up | any of these | `succeeded` |

use std::collections::VecDeque;

use trainyard_proto::v1::{
    AttemptPhase, BatchAiError, ExecutionState, Job, JobSpec, ProvisioningState, ResourceId,
};
use trainyard_shared::job::accessors::{all_parts, array_of, has_ended, is_final, set_clusters};
use trainyard_shared::job::toolkit::Toolkit;
use trainyard_shared::job::{set, shapes};
use trainyard_shared::names::{ExperimentName, JobName};
use trainyard_shared::validate::{FieldViolation, violation};
use trainyard_store::v1::{
    CreateJob, Delete, NodeRelease, TerminateCause, TerminateJob, TerminateJobs,
};

use crate::apply::context::{
    Applied, Context, Prepared, alive, check_etag, fail_unstarted, parse, required, set_state,
};
use crate::apply::jobs::continuation::continuation_of;
use crate::apply::jobs::dependencies::Waits;
use crate::apply::jobs::failure_limit;
use crate::model::job::{cluster_of, is_early, is_over, is_queued, keys_of, open_attempt};
use crate::model::levels::Feature;
use crate::model::outcome::{Change, Refusal, Reply};
use crate::model::replay::wording;
use crate::model::{attempt, goodput, stops};
use crate::rules::job_admission::Request;
use crate::rules::job_names::reuses_name;
use crate::rules::scaling::is_deleting;
use crate::rules::{job_limits, resolve};
use crate::state::State;
use crate::state::jobs::shared_job::SharedJob;
use crate::state::jobs::variables::Variables;

pub(super) const REUSE_HINT: &str = ". To use the name again, pass --continue, which keeps the files of your \
    last job with that name, or --new, which starts with empty directories (ifExists in a job file)";

/// A job that can be created, and the one that it continues.
pub(in crate::apply) struct NewJob {
    pub(in crate::apply) job: Job,
    earlier: Option<Job>,
}

impl State {
    /// The checking half of [`State::create_job`]; changes nothing.
    pub(in crate::apply) fn prepare_job(
        &self,
        context: &Context,
        command: &CreateJob,
    ) -> Result<Prepared<NewJob>, Refusal> {
        let wanted = required(&command.job, "job")?;
        let parsed = parse::<JobName>(&wanted.name)?;
        let spec = wanted.spec.clone().unwrap_or_default();
        let may_append = command.append_number || reuses_name(&spec);
        let name = self.name_of_request(&command.request_id, &parsed, may_append);
        let find = |s: &Self, n: &str| {
            s.jobs
                .get(n)
                .map(|j| (j.uid.clone(), Reply::Job(Box::new(j.into_owned()))))
        };
        if let Some(reply) = self.replay(&command.request_id, &name, find) {
            return reply.map(|made| Prepared::Made(Box::new(made)));
        }
        self.parent_experiment(&parsed.experiment())?;
        let earlier = self.earlier_job(wanted)?;
        let size = self.job_size(&spec, &command.secrets, &[]);
        let stem = self.name_after(earlier.as_ref())?;
        let appends = command.append_number
            || stem.is_some()
            || may_append && self.is_name_taken(parsed.as_str());
        let (parsed, number) = self.numbered(stem.unwrap_or(parsed), 1, appends)?;
        let job = self.new_job(context, &parsed, wanted.uid.clone(), spec, wanted)?;
        self.admit_job(&context.user, &job, Request::create(1, size))?;
        self.check_no_reader(earlier.iter().flat_map(keys_of), &job, &job.waiting_for)?;
        let job = Job {
            number,
            size,
            continuation: earlier.as_ref().map(continuation_of),
            array: earlier.as_ref().and_then(|job| self.place_after(job)),
            ..job
        };
        Ok(Prepared::New(Box::new(NewJob { job, earlier })))
    }

    pub(in crate::apply) fn create_job(
        &mut self,
        context: &mut Context,
        command: &CreateJob,
    ) -> Applied {
        let NewJob { job, earlier } = match self.prepare_job(context, command)? {
            Prepared::Made(reply) => return Ok(*reply),
            Prepared::New(new) => *new,
        };
        self.requests
            .remember(&command.request_id, &job.name, &job.uid);
        self.use_numbers(job.number, 1);
        self.keep_secrets(&job.name, &command.secrets.as_slice().into());
        let mut stored = job.clone();
        let variables = Variables::take(&mut stored);
        self.insert_job(context, stored.into(), variables);
        self.hand_over(context, earlier.as_slice(), std::slice::from_ref(&job.name));
        Ok(Reply::Job(Box::new(job)))
    }

    /// The experiment that is to hold a new job.
    pub(in crate::apply) fn parent_experiment(&self, name: &ExperimentName) -> Result<(), Refusal> {
        let workspace = name.workspace();
        let name = name.to_string();
        let experiment = Refusal::if_missing(self.experiments.get(&name), &name)?;
        self.parent_workspace(&workspace)?;
        alive(&name, experiment.provisioning_state())
    }

    /// A job as it is created, or why it cannot be. Its parents have been checked. `wanted` gives
    /// its user, and whether it is held.
    pub(in crate::apply) fn new_job(
        &self,
        context: &Context,
        parsed: &JobName,
        uid: String,
        spec: JobSpec,
        wanted: &Job,
    ) -> Result<Job, Refusal> {
        let name = parsed.to_string();
        if let Some(existing) = self.jobs.lean(&name) {
            alive(&name, existing.provisioning_state())?;
            let mut refusal = Refusal::already_exists(&name);
            if self.has_feature(Feature::CONTINUATION) {
                refusal.message.push_str(REUSE_HINT);
            }
            return Err(refusal);
        }
        let written = spec.depends_on.clone();
        let (spec, tool_type) = self.resolve_spec(context, (parsed, &wanted.user), spec)?;
        let inputs = self.inputs_of(&written, &spec.depends_on);
        let waits = self.wait_for(context, &spec.depends_on);
        let mut job = Job {
            job_output_directory_path_segment: format!("{name}/{uid}"),
            name,
            uid,
            spec: Some(spec),
            creation_time: Some(context.now),
            provisioning_state: ProvisioningState::Succeeded.into(),
            execution_state: ExecutionState::Queued.into(),
            execution_state_transition_time: Some(context.now),
            tool_type,
            etag: context.etag(),
            sequence: context.index,
            user: wanted.user.clone(),
            only_workspace: wanted.only_workspace,
            inputs,
            ..Job::default()
        };
        match waits {
            Waits::For(mut jobs) => {
                jobs.extend(self.singleton_wait(&job, false));
                job.waiting_for = jobs;
                job.awaits_begin_time = is_early(&job, &context.now);
                job.held = wanted.held && self.level.has(Feature::SLURM);
            }
            Waits::InVain(error) => fail_unstarted(&mut job, error, context),
        }
        Ok(job)
    }

    /// Adds a job without its variables: see [`Variables::take`].
    pub(in crate::apply) fn insert_job(
        &mut self,
        context: &mut Context,
        job: SharedJob,
        variables: Variables,
    ) {
        let name = job.name().to_owned();
        self.add_job(job, variables);
        context.changed(Change::Job(name));
        context.changed(Change::Placement);
    }

    /// Fills in full names and checks everything that the job refers to.
    fn resolve_spec(
        &self,
        context: &Context,
        (name, user): (&JobName, &str),
        mut spec: JobSpec,
    ) -> Result<(JobSpec, String), Refusal> {
        let job = name.to_string();
        let mut violations = Vec::new();
        let owner = name.workspace().to_string();
        let workspace = Refusal::if_missing(self.workspaces.get(&owner), &owner)?;
        match self.usable_clusters(name, &spec) {
            Ok(clusters) => set_clusters(&mut spec, clusters),
            Err(violation) => violations.push(violation),
        }
        violations.extend(self.apply_job_limits(&mut spec).err());
        if let Some(mounts) = spec.mount_volumes.as_ref()
            && let Err(more) = resolve::volumes(self, workspace, mounts, "mountVolumes")
        {
            violations.extend(more);
        }
        if !self.has_feature(Feature::JOB_FIELDS) && resolve::image(workspace, &spec).is_some() {
            let message = "containers need all schedulers to be upgraded; until then bind the image to the host";
            violations.push(violation(
                "containerSettings.imageSourceRegistry.image",
                message,
            ));
        }
        violations.extend(self.resolve_dependencies(context, (name, user), &mut spec.depends_on));
        let tool_type = match Toolkit::of(&spec) {
            Ok(toolkit) => toolkit.tool_type().to_owned(),
            Err(error) => {
                violations.push(violation("", error.to_string()));
                String::new()
            }
        };
        if violations.is_empty() {
            Ok((spec, tool_type))
        } else {
            Err(Refusal::invalid(&job, violations))
        }
    }

    /// The cluster by its full name, if the job can be queued there.
    pub(in crate::apply) fn usable_cluster(
        &self,
        job: &JobName,
        wanted: Option<&ResourceId>,
    ) -> Result<ResourceId, FieldViolation> {
        let id = wanted.map_or("", |cluster| cluster.id.as_str());
        let id = self.cluster_meant(&job.workspace(), id)?;
        let problem = match self.clusters.get(&id) {
            None => "does not exist; check the name with `trainyard cluster list`",
            Some(cluster) if is_deleting(cluster) => "is being deleted; use another cluster",
            Some(_) => return Ok(ResourceId { id }),
        };
        let message = format!("{id} {problem}");
        Err(violation("cluster.id", message))
    }

    pub(in crate::apply) fn terminate_job(
        &mut self,
        context: &mut Context,
        command: &TerminateJob,
    ) -> Applied {
        let job = Refusal::if_missing(self.jobs.get(&command.name), &command.name)?;
        if !command.uid.is_empty() && command.uid != job.uid {
            return Err(Refusal::not_found(&command.name));
        }
        if command.cause() != TerminateCause::WallClock || !job_limits::is_extended(&job) {
            self.end_job(context, &command.name, command.cause());
        }
        Ok(self.reply_with(&command.name))
    }

    /// Ends those of the jobs that are still the ones that were meant.
    pub(in crate::apply) fn terminate_jobs(
        &mut self,
        context: &mut Context,
        command: &TerminateJobs,
    ) -> Applied {
        let mut ended = 0;
        for meant in &command.jobs {
            let same = self
                .jobs
                .lean(&meant.name)
                .is_some_and(|job| meant.uid.is_empty() || meant.uid == job.uid);
            if same && self.end_job(context, &meant.name, meant.cause()) {
                ended += 1;
            }
        }
        Ok(Reply::Count(ended))
    }

    pub(in crate::apply) fn delete_job(
        &mut self,
        context: &mut Context,
        command: &Delete,
    ) -> Applied {
        let job = Refusal::if_missing(self.jobs.get(&command.name), &command.name)?;
        if job.provisioning_state() == ProvisioningState::Deleting {
            return Ok(Reply::None);
        }
        check_etag(&command.name, &command.etag, &job.etag)?;
        self.begin_deleting_job(context, &command.name);
        Ok(Reply::None)
    }

    /// Terminates the job if it has not ended; it vanishes once its nodes are done with it.
    pub(in crate::apply) fn begin_deleting_job(&mut self, context: &mut Context, name: &str) {
        let Some(job) = self.jobs.get_mut(name) else {
            // Nothing will happen to it any more.
            context
                .sets
                .extend(self.indexes.sets.of(name).map(str::to_owned));
            self.remove_job(name);
            context.changed(Change::Job(name.to_owned()));
            return;
        };
        job.set_provisioning_state(ProvisioningState::Deleting);
        if !self.end_job(context, name, TerminateCause::Requested) {
            self.job_changed(context, name);
        }
    }

    /// Ends a job for this cause. Returns whether anything changed.
    pub(in crate::apply) fn end_job(
        &mut self,
        context: &mut Context,
        name: &str,
        cause: TerminateCause,
    ) -> bool {
        let mut error = stops::terminated(cause);
        error.message = wording::stored(error.message, self.level);
        self.end_job_with(context, name, cause, error)
    }

    /// As [`State::end_job`], with an error that says more.
    pub(in crate::apply) fn end_job_with(
        &mut self,
        context: &mut Context,
        name: &str,
        cause: TerminateCause,
        error: BatchAiError,
    ) -> bool {
        let Some(job) = self.jobs.get_mut(name) else {
            return false;
        };
        let changed = terminate(job, cause, error, context);
        if changed {
            self.stop_waiting(name);
            self.job_changed(context, name);
        }
        changed
    }

    /// Takes a running job's nodes away because one of them leaves its cluster, and queues it
    /// again. Returns whether anything changed.
    pub(in crate::apply) fn requeue_job(
        &mut self,
        context: &mut Context,
        name: &str,
        release: &NodeRelease,
    ) -> bool {
        let Some(attempt) = self.jobs.attempt_mut(name) else {
            return false;
        };
        let changed = stops::preempt(attempt, release);
        if changed {
            self.job_changed(context, name);
        }
        changed
    }

    /// Call after any change of a job or its latest attempt. Concludes the job if the attempt has
    /// ended, updates the indexes, publishes the change, and handles the jobs that depend on it.
    pub(in crate::apply) fn job_changed(&mut self, context: &mut Context, name: &str) {
        let mut changed = VecDeque::from([name.to_owned()]);
        let has_failure_limit = self.jobs.model(name).is_some_and(failure_limit::applies);
        while let Some(name) = changed.pop_front() {
            let was_queued = self.jobs.model(&name).is_some_and(is_queued);
            let job = self.jobs.model(&name);
            let array = job.and_then(array_of).map(str::to_owned);
            context
                .sets
                .extend(job.and_then(set::name).map(str::to_owned));
            let sequence = job.map_or(0, |job| job.sequence);
            context.arrays.forget(self.array_of(&name));
            if let Some(state) = self.settle_job(context, &name) {
                // First, because the dependents of the job itself may be members too, and fail
                // before the array is told.
                if let Some(array) = &array {
                    changed.extend(self.release_array_dependents(context, array, state));
                    changed.extend(self.release_at_array_start(context, array));
                }
                if self
                    .jobs
                    .model(&name)
                    .is_none_or(|job| self.has_result(job))
                {
                    changed.extend(self.release_dependents(context, &name, state));
                }
                changed.extend(self.release_singletons(&name, sequence));
            } else if !was_queued {
                self.check_requeued(context, &name);
            }
        }
        if has_failure_limit && let Some((rest, error)) = self.cancelled_by_failure(name) {
            for member in rest {
                self.end_job_with(context, &member, TerminateCause::Dependency, error.clone());
            }
        }
    }

    /// The state of the job if it has ended.
    fn settle_job(&mut self, context: &mut Context, name: &str) -> Option<ExecutionState> {
        self.hide_preemptor(name);
        let last = self.jobs.attempt(name);
        if last.is_some_and(|attempt| attempt.elastic.is_some()) {
            self.record_allocation(name, &context.now);
        }
        if self.level.has(Feature::VERDICTS) {
            self.conclude(context, name);
        } else {
            self.conclude_before_20(context, name);
        }
        let is_measured = self.level.has(Feature::GOODPUT) && self.indexes.runs.contains(name);
        let (state, nodes, gone, cluster) = self.jobs.edit(name, |job| {
            if is_measured {
                goodput::settle(job, &context.now);
            }
            let holds_nodes = open_attempt(job).is_some();
            if is_queued(job) && !holds_nodes {
                job.spec.iter_mut().for_each(shapes::select_smallest);
            }
            job.etag = context.etag();
            let parts = job.attempts.last().into_iter().flat_map(all_parts);
            let taken = parts.filter(|node| !attempt::is_vacant(node));
            let nodes: Vec<String> = taken.map(|node| node.node.clone()).collect();
            let gone = job.provisioning_state() == ProvisioningState::Deleting && is_over(job);
            let cluster = cluster_of(job).to_owned();
            (job.execution_state(), nodes, gone, cluster)
        })?;
        self.count_faults(context, name);
        if gone {
            self.remove_job(name);
        } else {
            self.index_job(name);
        }
        context.changed(Change::Job(name.to_owned()));
        context.changed(Change::Placement);
        for node in nodes {
            self.node_use_changed(context, &node);
        }
        self.settle_guest(context, name, &cluster);
        if self.clusters.get(&cluster).is_some_and(is_deleting) {
            self.settle_cluster(context, &cluster);
        }
        is_final(state).then_some(state)
    }
}

/// Ends a job on request. Returns whether anything changed.
fn terminate(job: &mut Job, cause: TerminateCause, error: BatchAiError, context: &Context) -> bool {
    if has_ended(job) {
        return false;
    }
    let live = job
        .attempts
        .last_mut()
        .filter(|a| a.phase() != AttemptPhase::Ended);
    match live {
        Some(attempt) => {
            if !stops::terminate(attempt, cause, error) {
                return false;
            }
            set_state(job, ExecutionState::Terminating, context);
        }
        None => fail_unstarted(job, error, context),
    }
    if matches!(
        cause,
        TerminateCause::Requested | TerminateCause::Unspecified
    ) {
        // Empty in what older releases wrote.
        job.ended_by.clone_from(&context.user);
    }
    true
}
