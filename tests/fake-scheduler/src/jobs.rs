//! Serves the jobs of the fake scheduler.

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use trainyard_grpc::job_service_server::JobService;
use trainyard_proto::v1::*;
use trainyard_shared::job::accessors::has_ended;
use trainyard_shared::names::last_segment;

use crate::script::{Messages, stream_of, take_first};
use crate::{FakeScheduler, state_name, unimplemented};

/// Small, so that lists have several pages.
const PAGE: usize = 2;

/// Supports only comparisons of `state` and `name`, joined by AND.
fn matches(filter: &str, job: &Job) -> Result<bool, Status> {
    let mut all = true;
    for term in filter.split(" AND ").filter(|term| !term.is_empty()) {
        let words: Vec<&str> = term.split_whitespace().collect();
        let state = state_name(job);
        all &= match words[..] {
            ["state", "=", wanted] => state == wanted,
            ["state", "!=", wanted] => state != wanted,
            ["name", "=", wanted] => last_segment(&job.name) == wanted.trim_matches('"'),
            ["name", ">=", first] => last_segment(&job.name) >= first.trim_matches('"'),
            ["name", "<=", last] => last_segment(&job.name) <= last.trim_matches('"'),
            ["name", "<", end] => last_segment(&job.name) < end.trim_matches('"'),
            ["name", ":", part] => last_segment(&job.name).contains(part.trim_matches('"')),
            _ => return Err(Status::invalid_argument(format!("{term:?} is not known"))),
        };
    }
    Ok(all)
}

impl FakeScheduler {
    fn job(&self, name: &str) -> Result<Job, Status> {
        let state = self.state.lock().unwrap();
        let job = state.jobs.get(name).cloned();
        job.ok_or_else(|| Status::not_found(format!("there is no {name}")))
    }

    fn terminate(&self, mut job: Job) -> Job {
        job.set_execution_state(ExecutionState::Terminating);
        self.put_job(job.clone());
        job
    }
}

#[tonic::async_trait]
impl JobService for FakeScheduler {
    async fn create_job(
        &self,
        request: Request<CreateJobRequest>,
    ) -> Result<Response<Job>, Status> {
        let request = request.into_inner();
        let job = Job {
            name: format!("{}/jobs/{}", request.parent, request.job_id),
            execution_state: ExecutionState::Queued.into(),
            ..request.job.unwrap()
        };
        if self.names().contains(&job.name) {
            let message = format!("{} exists already", job.name);
            return Err(Status::already_exists(message));
        }
        if !request.validate_only {
            self.put_job(job.clone());
        }
        Ok(Response::new(job))
    }

    async fn create_job_array(
        &self,
        request: Request<CreateJobArrayRequest>,
    ) -> Result<Response<CreateJobArrayResponse>, Status> {
        let request = request.into_inner();
        let size = trainyard_shared::job::sweep::size(&request.sweep.unwrap()).unwrap();
        let jobs: Vec<String> = (0..size)
            .map(|index| format!("{}/jobs/{}-{index}", request.parent, request.job_id))
            .collect();
        for name in jobs.iter().filter(|_| !request.validate_only) {
            self.put_job(Job {
                name: name.clone(),
                execution_state: ExecutionState::Queued.into(),
                ..Job::default()
            });
        }
        Ok(Response::new(CreateJobArrayResponse {
            uid: "array-1".into(),
            size,
            jobs,
            ..Default::default()
        }))
    }

    async fn get_job(&self, request: Request<GetJobRequest>) -> Result<Response<Job>, Status> {
        self.job(&request.into_inner().name).map(Response::new)
    }

    async fn search_jobs(
        &self,
        _: Request<SearchJobsRequest>,
    ) -> Result<Response<SearchJobsResponse>, Status> {
        unimplemented()
    }

    async fn create_job_set(
        &self,
        _: Request<trainyard_proto::v1::CreateJobSetRequest>,
    ) -> Result<Response<CreateJobArrayResponse>, Status> {
        unimplemented()
    }

    async fn read_job_file(
        &self,
        _: Request<ReadJobFileRequest>,
    ) -> Result<Response<JobFile>, Status> {
        unimplemented()
    }

    async fn find_job(
        &self,
        _: Request<trainyard_proto::v1::FindJobRequest>,
    ) -> Result<Response<trainyard_proto::v1::FindJobResponse>, Status> {
        unimplemented()
    }

    async fn preview_job(
        &self,
        _: Request<PreviewJobRequest>,
    ) -> Result<Response<JobPreview>, Status> {
        unimplemented()
    }

    async fn list_jobs(
        &self,
        request: Request<ListJobsRequest>,
    ) -> Result<Response<ListJobsResponse>, Status> {
        let request = request.into_inner();
        let state = self.state.lock().unwrap();
        let mut jobs = Vec::new();
        for job in state.jobs.values() {
            if job.name > request.page_token && matches(&request.filter, job)? {
                jobs.push(job.clone());
            }
        }
        let more = jobs.len() > PAGE;
        jobs.truncate(PAGE);
        let next_page_token = if more {
            jobs.last().unwrap().name.clone()
        } else {
            String::new()
        };
        Ok(Response::new(ListJobsResponse {
            jobs,
            next_page_token,
            revision: state.events.revision(),
        }))
    }

    /// Only starts to cancel an unfinished job. The test decides when it disappears.
    async fn delete_job(&self, request: Request<DeleteJobRequest>) -> Result<Response<()>, Status> {
        self.script.admit().await?;
        let job = self.job(&request.into_inner().name)?;
        if has_ended(&job) {
            self.change(|state| state.remove(&job.name));
        } else {
            self.terminate(job);
        }
        Ok(Response::new(()))
    }

    async fn terminate_job(
        &self,
        request: Request<TerminateJobRequest>,
    ) -> Result<Response<Job>, Status> {
        let mut job = self.job(&request.into_inner().name)?;
        if !has_ended(&job) {
            job = self.terminate(job);
        }
        Ok(Response::new(job))
    }

    async fn terminate_jobs(
        &self,
        request: Request<TerminateJobsRequest>,
    ) -> Result<Response<TerminateJobsResponse>, Status> {
        self.script.admit().await?;
        let request = request.into_inner();
        let jobs: Vec<Job> = self.state.lock().unwrap().jobs.values().cloned().collect();
        let mut terminated = 0;
        for job in jobs {
            if !has_ended(&job) && matches(&request.filter, &job)? {
                self.terminate(job);
                terminated += 1;
            }
        }
        Ok(Response::new(TerminateJobsResponse { terminated }))
    }

    async fn update_job(
        &self,
        request: Request<UpdateJobRequest>,
    ) -> Result<Response<Job>, Status> {
        let wanted = request.into_inner().job.unwrap_or_default();
        self.job(&wanted.name).map(Response::new)
    }

    async fn retry_job(&self, request: Request<RetryJobRequest>) -> Result<Response<Job>, Status> {
        let mut job = self.job(&request.into_inner().name)?;
        job.set_execution_state(ExecutionState::Queued);
        self.put_job(job.clone());
        Ok(Response::new(job))
    }

    /// Can only terminate jobs.
    async fn change_jobs(
        &self,
        request: Request<ChangeJobsRequest>,
    ) -> Result<Response<ChangeJobsResponse>, Status> {
        self.script.admit().await?;
        let request = request.into_inner();
        let mut response = ChangeJobsResponse::default();
        let mut names = request.names;
        if names.is_empty() {
            for job in self.state.lock().unwrap().jobs.values() {
                names.extend(matches(&request.filter, job)?.then(|| job.name.clone()));
            }
        }
        for name in names {
            let job = match self.job(&name) {
                Ok(job) => job,
                Err(status) => {
                    response.skipped.push(SkippedJobs {
                        count: 1,
                        reason: status.message().to_owned(),
                        refused: true,
                    });
                    continue;
                }
            };
            if request.change.as_ref().unwrap().action() != JobAction::Terminate {
                return unimplemented();
            }
            if !has_ended(&job) {
                self.terminate(job);
            }
            response.jobs.push(name);
            response.changed += 1;
        }
        Ok(Response::new(response))
    }

    async fn explain_job(
        &self,
        _: Request<ExplainJobRequest>,
    ) -> Result<Response<JobExplanation>, Status> {
        let state = self.state.lock().unwrap();
        Ok(Response::new(state.explanation.clone()))
    }

    type WatchJobStream = Messages<Job>;

    async fn watch_job(
        &self,
        request: Request<WatchJobRequest>,
    ) -> Result<Response<Self::WatchJobStream>, Status> {
        if let Some(jobs) = take_first(&self.script.watches) {
            return Ok(stream_of(jobs));
        }
        let name = request.into_inner().name;
        self.job(&name)?;
        let scheduler = self.clone();
        let mut changed = self.changed.subscribe();
        let (sender, receiver) = mpsc::channel(4);
        tokio::spawn(async move {
            let mut shown = None;
            loop {
                let job = scheduler.job(&name);
                let is_last = job.as_ref().map_or(true, has_ended);
                let etag = job.as_ref().map(|job| job.etag.clone()).ok();
                if shown.as_ref() != Some(&etag) {
                    shown = Some(etag);
                    if sender.send(job).await.is_err() || is_last {
                        return;
                    }
                }
                tokio::select! {
                    _ = changed.changed() => {}
                    () = sender.closed() => return,
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn list_job_files(
        &self,
        request: Request<ListJobFilesRequest>,
    ) -> Result<Response<ListJobFilesResponse>, Status> {
        let files = self.logs.list(request.into_inner().attempt);
        Ok(Response::new(ListJobFilesResponse {
            files,
            ..Default::default()
        }))
    }

    type CopyJobFilesStream = Messages<FileBatch>;

    async fn copy_job_files(
        &self,
        _: Request<CopyJobFilesRequest>,
    ) -> Result<Response<Self::CopyJobFilesStream>, Status> {
        Err(Status::unimplemented("only logs are served"))
    }

    type StreamLogsStream = Messages<StreamLogsResponse>;

    async fn stream_logs(
        &self,
        request: Request<StreamLogsRequest>,
    ) -> Result<Response<Self::StreamLogsStream>, Status> {
        let mut request = request.into_inner();
        let script = &self.script;
        script.log_requests.lock().unwrap().push(request.clone());
        request.offset = request.offset.saturating_sub(script.overlap) + script.gap;
        self.logs.stream(request).map(Response::new)
    }
}
