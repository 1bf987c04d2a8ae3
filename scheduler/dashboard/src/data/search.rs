//! Searches jobs as the signed-in user.

use tonic::Status;
use trainyard_http::Calls;
use trainyard_proto::v1::{SearchJobsRequest, SearchJobsResponse};

/// One page of rows, with the numbers of all matching jobs.
pub(crate) async fn jobs(
    calls: &Calls,
    request: SearchJobsRequest,
) -> Result<SearchJobsResponse, Status> {
    Ok(calls.jobs().search_jobs(request).await?.into_inner())
}
