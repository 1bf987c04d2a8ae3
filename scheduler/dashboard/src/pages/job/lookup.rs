//! Finds the job that a URL refers to.

use tonic::Status;
use trainyard_http::Calls;
use trainyard_proto::v1::{GetJobRequest, Job};
use trainyard_shared::job::accessors::has_ended;
use trainyard_shared::names::JobName;

use crate::failure::Failure;

/// Workspace, experiment and job in an address.
pub(crate) type Ids = (String, String, String);

/// The job's resource name. Invalid IDs give a 404.
pub(crate) fn name((workspace, experiment, job): &Ids) -> Result<String, Failure> {
    let name = format!("workspaces/{workspace}/experiments/{experiment}/jobs/{job}");
    match name.parse::<JobName>() {
        Ok(_) => Ok(name),
        Err(_) => Err(Failure::no_page()),
    }
}

/// Reads one job.
pub(crate) async fn get(calls: &Calls, name: &str) -> Result<Job, Status> {
    let name = name.to_owned();
    let response = calls.jobs().get_job(GetJobRequest { name }).await?;
    Ok(response.into_inner())
}

/// Whether its latest attempt still writes.
pub(super) fn is_live(job: &Job) -> bool {
    !has_ended(job)
}

/// The IDs of a job's workspace and experiment.
pub(super) fn place(job: &Job) -> (&str, &str) {
    let id = |index| job.name.split('/').nth(index).unwrap_or_default();
    (id(1), id(3))
}
