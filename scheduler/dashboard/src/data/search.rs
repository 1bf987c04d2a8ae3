//! Searches jobs as the signed-in user.

use tonic::{Code, Status};
use trainyard_http::Calls;
use trainyard_proto::v1::{SearchJobsRequest, SearchJobsResponse};

/// One page of rows, with the numbers of all matching jobs.
///
/// During an upgrade the leader may not have the method yet. The scheduler that serves the page
/// then searches its own state.
pub(crate) async fn jobs(
    calls: &Calls,
    request: SearchJobsRequest,
) -> Result<SearchJobsResponse, Status> {
    let mut client = calls.jobs();
    let response = match client.search_jobs(request.clone()).await {
        Err(status) if status.code() == Code::Unimplemented => {
            client.search_jobs(trainyard_http::stale(request)).await
        }
        response => response,
    };
    Ok(response?.into_inner())
}
