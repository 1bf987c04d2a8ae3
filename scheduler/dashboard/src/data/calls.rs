//! gRPC requests that several pages send as the signed-in user.

use std::collections::BTreeMap;

use prost_types::Timestamp;
use tonic::{Code, Status};
use trainyard_http::Calls;
use trainyard_proto::v1::{
    self, Cluster, ListClustersRequest, ListJobsRequest, ListJobsResponse, ListMembersRequest,
    ListMembersResponse, ListNodesRequest, ListUsagesRequest, ListWorkspacesRequest, Node, Usage,
    Workspace,
};

/// The schedulers' maximum page size.
pub(crate) const MOST: u32 = 1_000;
/// Maximum number of pages to read for one list.
const PAGES: usize = 10;

/// Any experiment of any workspace.
pub(crate) const ANYWHERE: &str = "workspaces/-/experiments/-";

/// Whether a stream broke off and can continue: a scheduler was lost, or leads no more. Anything
/// else is an answer.
pub(crate) fn is_broken(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::Aborted | Code::Cancelled | Code::Unknown | Code::Internal
    )
}

/// All nodes, by name: ten thousand at most.
pub(crate) async fn nodes(calls: &Calls) -> Result<Vec<Node>, Status> {
    let mut client = calls.nodes();
    let mut nodes = Vec::new();
    let mut page_token = String::new();
    for _ in 0..PAGES {
        let request = ListNodesRequest {
            page_size: MOST,
            page_token,
            ..ListNodesRequest::default()
        };
        let page = client.list_nodes(request).await?.into_inner();
        nodes.extend(page.nodes);
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    Ok(nodes)
}

pub(crate) async fn members(calls: &Calls) -> Result<ListMembersResponse, Status> {
    let response = calls.members().list_members(ListMembersRequest {}).await?;
    Ok(response.into_inner())
}

/// The site's current pause. Also `None` if the request fails.
pub(crate) async fn pause(calls: &Calls) -> Option<v1::SitePause> {
    let mut client = calls.nodes();
    let response = client.get_site_pause(v1::GetSitePauseRequest {}).await;
    response.ok()?.into_inner().pause
}

/// All clusters that the visitor may see, by name: a thousand at most.
pub(crate) async fn clusters(calls: &Calls) -> Result<Vec<Cluster>, Status> {
    let request = ListClustersRequest {
        parent: "workspaces/-".to_owned(),
        page_size: MOST,
        ..ListClustersRequest::default()
    };
    let response = calls.clusters().list_clusters(request).await?;
    Ok(response.into_inner().clusters)
}

/// All workspaces that the visitor may see, by name: a thousand at most.
pub(crate) async fn workspaces(calls: &Calls) -> Result<Vec<Workspace>, Status> {
    let request = ListWorkspacesRequest {
        page_size: MOST,
        ..ListWorkspacesRequest::default()
    };
    let response = calls.workspaces().list_workspaces(request).await?;
    Ok(response.into_inner().workspaces)
}

/// One page of jobs.
pub(crate) async fn jobs(
    calls: &Calls,
    request: ListJobsRequest,
) -> Result<ListJobsResponse, Status> {
    Ok(calls.jobs().list_jobs(request).await?.into_inner())
}

/// The length of each queue that is not empty, by cluster.
pub(crate) async fn queue_lengths(calls: &Calls) -> Result<BTreeMap<String, u64>, Status> {
    let request = v1::ListQueueLengthsRequest {};
    let response = calls.summaries().list_queue_lengths(request).await?;
    Ok(response.into_inner().lengths)
}

/// The jobs that finished since `start`, in a workspace or in all that the visitor can read
/// (empty).
pub(crate) async fn finished(
    calls: &Calls,
    parent: &str,
    start: Timestamp,
) -> Result<v1::ListFinishedJobsResponse, Status> {
    let request = v1::ListFinishedJobsRequest {
        parent: parent.to_owned(),
        start_time: Some(start),
    };
    let response = calls.summaries().list_finished_jobs(request).await?;
    Ok(response.into_inner())
}

/// The latest events, from this scheduler's own copy, so that they can be read without a leader.
pub(crate) async fn events(
    calls: &Calls,
    prefix: &str,
    limit: u32,
) -> Result<Vec<v1::RecentEvent>, Status> {
    let prefix = prefix.to_owned();
    let request = trainyard_http::stale(v1::ListRecentEventsRequest { prefix, limit });
    let response = calls.summaries().list_recent_events(request).await?;
    Ok(response.into_inner().events)
}

/// What is used and allowed: of a workspace, of each (`workspaces/-`), or in total (empty).
pub(crate) async fn usages(calls: &Calls, parent: &str) -> Result<Vec<Usage>, Status> {
    let request = ListUsagesRequest {
        parent: parent.to_owned(),
    };
    let response = calls.usage().list_usages(request).await?;
    Ok(response.into_inner().usages)
}
