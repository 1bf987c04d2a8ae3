//! `JobService`: creates and changes jobs, explains why they wait, and serves their progress and
//! their files.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use trainyard_core::access::Need;
use trainyard_core::filter::Kind as FilterKind;
use trainyard_core::{JobsQuery, remarks};
use trainyard_grpc::job_service_server::JobService;
use trainyard_proto::v1::{
    ChangeJobsRequest, ChangeJobsResponse, CreateJobArrayRequest, CreateJobArrayResponse,
    CreateJobRequest, CreateJobSetRequest, DeleteJobRequest, ExecutionState, ExplainJobRequest,
    FindJobRequest, FindJobResponse, GetJobRequest, Job, JobExplanation, JobFile, JobPreview,
    JobSpec, ListJobFilesRequest, ListJobFilesResponse, ListJobsRequest, ListJobsResponse,
    PreviewJobRequest, ReadJobFileRequest, RetryJobRequest, Role, SearchJobsRequest,
    SearchJobsResponse, StreamLogsRequest, TerminateJobRequest, TerminateJobsRequest,
    TerminateJobsResponse, UpdateJobRequest, WatchJobRequest,
};
use trainyard_shared::file::SWEEP;
use trainyard_shared::job::toolkit::Toolkit;
use trainyard_shared::limits::MAX_PATH_BYTES;
use trainyard_shared::names::{ExperimentName, JobName};
use trainyard_shared::validate;
use trainyard_store::v1::{self as store, command::Kind};

use super::fields::{check, check_etag, jobs_parent, name, required};
use super::new_job::{check_cluster, check_priority, check_retry};
use super::reply::FromReply;
use super::{
    dependents, job_changes, job_search, new_job, new_set, resource, retries, update_mask,
};
use crate::agents::logs;
use crate::auth;
use crate::context::Context;
use crate::monitoring::traces::Submission;
use crate::router::client_name;
use crate::rpc::status;
use crate::services::{create_and_start, watch};

/// Jobs that one command ends: the log must not be held up by one client.
const TERMINATE_BATCH: usize = 500;
/// Jobs that are looked up at a time: what has ended by then need not be passed over for each
/// command.
const TERMINATE_LOOK: usize = 20 * TERMINATE_BATCH;

/// What `UpdateJob` can change.
const MUTABLE: [&str; 7] = [
    "held",
    "spec.cluster",
    "spec.clusters",
    "spec.scheduling_priority",
    "spec.constraints",
    "spec.display_name",
    "spec.comment",
];

/// Implements `JobService`.
#[derive(Debug, Clone)]
pub struct Jobs(pub Arc<Context>);

impl Jobs {
    /// Has a command carried out whose answer is the job.
    async fn change(&self, command: Kind) -> Result<Response<Job>, Status> {
        let job = Job::from_reply(self.0.propose(command).await?)?;
        Ok(self.with_warnings(job))
    }

    /// Adds to a queued job why it can never start.
    fn with_warnings(&self, mut job: Job) -> Response<Job> {
        if job.execution_state() == ExecutionState::Queued {
            job.warnings = self.0.state().warnings(&job);
        }
        Response::new(self.visible(job))
    }

    /// `with_dependents`: present if the array or set continues another.
    async fn after_group(
        &self,
        user: &str,
        mut group: CreateJobArrayResponse,
        with_dependents: Option<bool>,
    ) -> Response<CreateJobArrayResponse> {
        if let Some(with_dependents) = with_dependents {
            let done = dependents::after_continuation(&self.0, user, &group.jobs, with_dependents);
            let (retried, warnings) = done.await;
            group.retried_dependents = retried;
            group.warnings.extend(warnings);
        }
        Response::new(group)
    }

    /// Refuses to give a later job's files as those of the job `name`.
    fn check_own_files(&self, name: &str, directory_id: &str) -> Result<(), Status> {
        let is_log = directory_id.is_empty() || directory_id.eq_ignore_ascii_case(logs::STDOUTERR);
        let why = (!is_log).then(|| self.0.state().taken_over(name, directory_id));
        (why.flatten()).map_or(Ok(()), |why| {
            Err(status::precondition("CONTINUED", name, why))
        })
    }

    fn visible(&self, job: Job) -> Job {
        auth::Reader::current().view_of(&self.0, job)
    }
}

#[tonic::async_trait]
impl JobService for Jobs {
    type WatchJobStream = watch::job::JobStream;
    type StreamLogsStream = logs::LogStream;
    type CopyJobFilesStream = logs::Batches;

    async fn create_job(
        &self,
        request: Request<CreateJobRequest>,
    ) -> Result<Response<Job>, Status> {
        let user = client_name(&request);
        let submission = Submission::begin(&self.0.traces, request.metadata());
        let request = request.into_inner();
        let with_dependents = request.with_dependents;
        let single = CreateJobArrayRequest {
            with_dependents,
            parent: request.parent,
            job_id: request.job_id,
            job: request.job,
            job_file: request.job_file,
            sweep: None,
            request_id: request.request_id.clone(),
            validate_only: request.validate_only,
            append_number: request.append_number,
            hold: request.hold,
            registry_logins: request.registry_logins,
        };
        let new = new_job::prepare(&self.0, user.clone(), (single, &request.step_image)).await?;
        let mut slurm = new.job.spec.iter().flat_map(|spec| &spec.slurm_settings);
        if new.sweep.is_some() || slurm.any(|settings| !settings.array_indexes.is_empty()) {
            let field = new.sweep.map_or("slurmSettings.arrayIndexes", |_| SWEEP);
            return Err(status::invalid_field(
                field,
                "applies only to an array; call CreateJobArray",
            ));
        }
        let command = store::CreateJob {
            secrets: new.secrets,
            job: Some(new.job),
            append_number: new.append_number,
            request_id: request.request_id,
        };
        let job = Job::from_reply(
            create_and_start::create_job(&self.0, command, request.validate_only).await?,
        )?;
        submission.created_job(&job, request.validate_only);
        let continuing = job.continuation.as_ref().filter(|_| !request.validate_only);
        let continuing = Vec::from_iter(continuing.map(|_| job.name.clone()));
        let (retried, more) =
            dependents::after_continuation(&self.0, &user, &continuing, with_dependents).await;
        let mut response = self.with_warnings(job);
        response.get_mut().retried_dependents = retried;
        (response.get_mut().warnings).extend(new.warnings.into_iter().chain(more));
        Ok(response)
    }

    async fn create_job_array(
        &self,
        request: Request<CreateJobArrayRequest>,
    ) -> Result<Response<CreateJobArrayResponse>, Status> {
        let user = client_name(&request);
        let submission = Submission::begin(&self.0.traces, request.metadata());
        let request = request.into_inner();
        let (request_id, validate_only) = (request.request_id.clone(), request.validate_only);
        let with_dependents = request.with_dependents;
        let new = new_job::prepare(&self.0, user.clone(), (request, "")).await?;
        let continues = new.job.continuation.is_some() && !validate_only;
        let is_slurm = new
            .job
            .spec
            .iter()
            .any(|spec| spec.slurm_settings.is_some());
        let warnings = [self.0.state().warnings(&new.job), new.warnings].concat();
        let command = Kind::CreateJobArray(store::CreateJobArray {
            secrets: new.secrets,
            job: Some(new.job),
            sweep: Some(required("sweep", new.sweep)?),
            own_number: is_slurm,
            append_number: new.append_number,
            request_id,
        });
        let array = FromReply::from_reply(self.0.create(command, validate_only).await?)?;
        submission.created_array(&array, validate_only);
        let array = CreateJobArrayResponse { warnings, ..array };
        Ok(self
            .after_group(&user, array, continues.then_some(with_dependents))
            .await)
    }

    async fn create_job_set(
        &self,
        request: Request<CreateJobSetRequest>,
    ) -> Result<Response<CreateJobArrayResponse>, Status> {
        let user = client_name(&request);
        let submission = Submission::begin(&self.0.traces, request.metadata());
        let validate_only = request.get_ref().validate_only;
        let with_dependents = request.get_ref().with_dependents;
        let prepared = new_set::prepare(&self.0, user.clone(), request.into_inner());
        let (command, warnings) = prepared.await?;
        let continues = command.job.iter().any(|job| job.continuation.is_some()) && !validate_only;
        let created = self.0.create(Kind::CreateJobSet(command), validate_only);
        let set = FromReply::from_reply(created.await?)?;
        submission.created_array(&set, validate_only);
        let set = CreateJobArrayResponse { warnings, ..set };
        Ok(self
            .after_group(&user, set, continues.then_some(with_dependents))
            .await)
    }

    async fn read_job_file(
        &self,
        request: Request<ReadJobFileRequest>,
    ) -> Result<Response<JobFile>, Status> {
        let request = request.into_inner();
        new_job::read_file(
            request.file_name.chars().take(MAX_PATH_BYTES).collect(),
            request.text,
        )
        .await
        .map(Response::new)
    }

    async fn get_job(&self, request: Request<GetJobRequest>) -> Result<Response<Job>, Status> {
        let (metadata, _, request) = request.into_parts();
        let found =
            resource::get::<JobName, _>(&self.0, &metadata, &request.name, |state, name| {
                state.job(name).map(std::borrow::Cow::into_owned)
            });
        Ok(found.await?.map(|job| self.visible(job)))
    }

    async fn list_jobs(
        &self,
        request: Request<ListJobsRequest>,
    ) -> Result<Response<ListJobsResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        jobs_parent(&request.parent)?;
        let query = JobsQuery {
            parent: request.parent.clone(),
            filter: resource::filter(FilterKind::Job, &request.filter)?,
            order: resource::order(FilterKind::Job, &request.order_by)?,
        };
        let listing = resource::listing!("jobs", &request.parent, request, filtered);
        let page = resource::list(&self.0, &metadata, listing, |state, after, limit| {
            state.list_jobs(&query, after, limit, resource::SCAN_BUDGET)
        })
        .await?;
        Ok(Response::new(ListJobsResponse {
            jobs: (page.items.into_iter())
                .map(|job| self.visible(job))
                .collect(),
            next_page_token: page.next_page_token,
            revision: page.revision,
        }))
    }

    async fn search_jobs(
        &self,
        request: Request<SearchJobsRequest>,
    ) -> Result<Response<SearchJobsResponse>, Status> {
        job_search::search(&self.0, request)
            .await
            .map(Response::new)
    }

    async fn find_job(
        &self,
        request: Request<FindJobRequest>,
    ) -> Result<Response<FindJobResponse>, Status> {
        job_search::find(&self.0, request).await.map(Response::new)
    }

    async fn preview_job(
        &self,
        request: Request<PreviewJobRequest>,
    ) -> Result<Response<JobPreview>, Status> {
        job_search::preview(&self.0, request)
            .await
            .map(Response::new)
    }

    async fn delete_job(&self, request: Request<DeleteJobRequest>) -> Result<Response<()>, Status> {
        let request = request.into_inner();
        let command = resource::deletion(request.name, request.etag);
        resource::delete::<JobName>(&self.0, command, Kind::DeleteJob).await?;
        Ok(Response::new(()))
    }

    async fn terminate_jobs(
        &self,
        request: Request<TerminateJobsRequest>,
    ) -> Result<Response<TerminateJobsResponse>, Status> {
        // What was acknowledged before must be ended as well.
        self.0
            .catch_up(&tonic::metadata::MetadataMap::new())
            .await?;
        let request = request.into_inner();
        let parent: ExperimentName = name("parent", &request.parent)?;
        let mut filter = resource::filter(FilterKind::Job, &request.filter)?;
        let owner = Need::Role(Role::Owner);
        if let Some(caller) = auth::caller()
            && auth::require(&self.0, owner, parent.as_str()).is_err()
        {
            let user = &caller.user;
            // Jobs of others are left alone. Comparisons are joined by AND only, so that nothing in
            // the caller's can widen this one.
            let own = match request.filter.trim() {
                "" => format!("user = \"{user}\""),
                more => format!("user = \"{user}\" AND {more}"),
            };
            filter = resource::filter(FilterKind::Job, &own)?;
        }
        if self.0.state().experiment(parent.as_str()).is_none() {
            return Err(status::not_found(parent.as_str()));
        }
        let mut terminated = 0;
        loop {
            let jobs = self
                .0
                .state()
                .terminable(parent.as_str(), &filter, TERMINATE_LOOK);
            let before = terminated;
            for batch in jobs.chunks(TERMINATE_BATCH) {
                let jobs = batch.to_vec();
                let command = Kind::TerminateJobs(store::TerminateJobs { jobs });
                terminated += u64::from_reply(self.0.propose(command).await?)?;
            }
            // No effect means that another request is cancelling the same jobs.
            if jobs.len() < TERMINATE_LOOK || terminated == before {
                break;
            }
        }
        Ok(Response::new(TerminateJobsResponse { terminated }))
    }

    async fn terminate_job(
        &self,
        request: Request<TerminateJobRequest>,
    ) -> Result<Response<Job>, Status> {
        let request = request.into_inner();
        let _: JobName = name("name", &request.name)?;
        let cancel = |name| {
            Kind::TerminateJob(store::TerminateJob {
                name,
                cause: store::TerminateCause::Requested.into(),
                uid: String::new(),
            })
        };
        let peer = self.0.state().peer_to_cancel(&request.name);
        if let Some(peer) = peer {
            self.0.propose(cancel(peer)).await?;
        }
        self.change(cancel(request.name)).await
    }

    async fn update_job(
        &self,
        request: Request<UpdateJobRequest>,
    ) -> Result<Response<Job>, Status> {
        let request = request.into_inner();
        let given = required("job", request.job)?;
        let name: JobName = name("job.name", &given.name)?;
        check_etag(&given.etag)?;
        let mask = request.update_mask.as_ref();
        // `*` is merged too, because most fields of a running job must stay as they are.
        let is_all = mask.is_some_and(|mask| mask.paths == ["*"]);
        let (paths, mask) = match update_mask::named(mask, &MUTABLE) {
            Some(named) if !is_all => named,
            all => {
                let mask = all.as_ref().map(|(_, mask)| mask).or(mask);
                let stored = || self.0.job(&given.name).map(|job| self.visible(job));
                let update = |job, update_mask| {
                    self.update_job(Request::new(UpdateJobRequest { job, update_mask }))
                };
                return update_mask::merge(
                    (&given, &given.name, &given.etag),
                    mask,
                    &MUTABLE,
                    stored,
                    update,
                )
                .await;
            }
        };
        // What the mask leaves out is not looked at, so it can be anything.
        let asked = given.spec.unwrap_or_default();
        let mut spec = JobSpec::default();
        if paths.contains("spec.clusters") && !asked.clusters.is_empty() {
            spec.clusters = asked.clusters;
            check_cluster(&self.0, &name.workspace(), &spec)?;
        } else if paths.contains("spec.cluster") || paths.contains("spec.clusters") {
            spec.cluster = Some(required("job.spec.cluster", asked.cluster)?);
            check_cluster(&self.0, &name.workspace(), &spec)?;
        }
        if paths.contains("spec.scheduling_priority") {
            spec.scheduling_priority = asked.scheduling_priority;
            check_priority(&self.0, &name, &spec)?;
        }
        if paths.contains("spec.constraints") {
            spec.constraints = asked.constraints;
        }
        if paths.contains("spec.display_name") {
            spec.display_name = asked.display_name;
        }
        if paths.contains("spec.comment") {
            spec.comment = asked.comment;
        }
        // Slurm jobs have other rules for signals.
        let stored = self
            .0
            .state()
            .job(name.as_str())
            .map(|job| job.tool_type.clone());
        let is_slurm = stored.is_some_and(|it| it == Toolkit::Slurm.tool_type());
        spec.slurm_settings = is_slurm.then(Box::default);
        check(&name, &validate::job_changes(&spec))?;
        spec.slurm_settings = None;
        let command = store::UpdateJob {
            job: Some(Job {
                name: given.name,
                etag: given.etag,
                held: given.held,
                spec: Some(spec),
                ..Job::default()
            }),
            update_mask: Some(mask),
        };
        self.change(Kind::UpdateJob(command)).await
    }

    async fn retry_job(&self, request: Request<RetryJobRequest>) -> Result<Response<Job>, Status> {
        let request = request.into_inner();
        let name: JobName = name("name", &request.name)?;
        check_retry(&self.0, &name)?;
        retries::check_kept(&self.0, name.as_str())?;
        let meant = store::JobReference {
            name: request.name,
            uid: String::new(),
        };
        let command = store::RetryJob { job: Some(meant) };
        self.change(Kind::RetryJob(command)).await
    }

    async fn change_jobs(
        &self,
        request: Request<ChangeJobsRequest>,
    ) -> Result<Response<ChangeJobsResponse>, Status> {
        job_changes::run(&self.0, &client_name(&request), request.into_inner())
            .await
            .map(Response::new)
    }

    async fn explain_job(
        &self,
        request: Request<ExplainJobRequest>,
    ) -> Result<Response<JobExplanation>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let request = request.into_inner();
        let _: JobName = name("name", &request.name)?;
        let leadership = self.0.leadership.borrow().clone();
        let state = self.0.state();
        // Only the leader hears heartbeats; a stale answer of another member knows of no silent
        // node.
        let unresponsive = self.0.unresponsive(&state);
        let now = self.0.clock.now();
        let mut explanation = state
            .explain(&request.name, &unresponsive, &now)
            .ok_or_else(|| status::not_found(&request.name))?;
        let job = state.job(&request.name);
        explanation.progress = leadership
            .as_ref()
            .zip(job)
            .and_then(|(leader, job)| leader.stalls().progress(&job));
        let remark = |node: &str| leadership.as_ref()?.remark(&state, node);
        remarks::add_silent_nodes(&state, &mut explanation, remark, &now);
        trainyard_core::problems::add_to(&mut explanation, &state, remark, &now);
        let rights = auth::current_rights(&self.0, &state);
        state.limit_explanation(rights, &mut explanation);
        Ok(Response::new(explanation))
    }

    async fn watch_job(
        &self,
        request: Request<WatchJobRequest>,
    ) -> Result<Response<Self::WatchJobStream>, Status> {
        let leadership = self.0.leading_unless_stale(request.metadata())?;
        self.0.catch_up(request.metadata()).await?;
        let request = request.into_inner();
        let _: JobName = name("name", &request.name)?;
        watch::job::start(Arc::clone(&self.0), leadership, &request.name).map(Response::new)
    }

    async fn list_job_files(
        &self,
        request: Request<ListJobFilesRequest>,
    ) -> Result<Response<ListJobFilesResponse>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let request = request.into_inner();
        let _: JobName = name("name", &request.name)?;
        self.check_own_files(&request.name, &request.output_directory_id)?;
        logs::list(&self.0, &request).await.map(Response::new)
    }

    async fn copy_job_files(
        &self,
        request: Request<trainyard_proto::v1::CopyJobFilesRequest>,
    ) -> Result<Response<Self::CopyJobFilesStream>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let request = request.into_inner();
        let _: JobName = name("name", &request.name)?;
        self.check_own_files(&request.name, &request.output_directory_id)?;
        logs::read_tree(&self.0, request).await.map(Response::new)
    }

    async fn stream_logs(
        &self,
        request: Request<StreamLogsRequest>,
    ) -> Result<Response<Self::StreamLogsStream>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let request = request.into_inner();
        let _: JobName = name("name", &request.name)?;
        self.check_own_files(&request.name, &request.output_directory_id)?;
        logs::stream(Arc::clone(&self.0), &request).map(Response::new)
    }
}
