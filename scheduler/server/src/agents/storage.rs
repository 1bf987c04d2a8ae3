//! The scheduler's own operations on a workspace's storage, through an agent.

use std::time::Duration;

use tonic::{Code, Status};
use trainyard_core::StoragePlace;
use trainyard_grpc::node_inside_service_client::NodeInsideServiceClient;
use trainyard_proto::v1::storage_start::Operation;
use trainyard_proto::v1::{
    FileInfo, NodeStorageRequest, SharedDirectory, StorageDelete, StorageEnd, StorageList,
    StorageRequest, StorageStart, StorageWrite, storage_request, storage_response,
};
use trainyard_shared::job::storage::CONTEXTS;

use crate::context::{Context, new_uid};
use crate::rpc::status;

/// How long a storage may take to store an empty file.
const CHECK_WAIT: Duration = Duration::from_secs(5);
/// Most entries of one directory that are listed.
const MAX_ENTRIES: usize = 200_000;

/// The nodes that have a storage. Those that recently did not respond come last.
pub(crate) fn places(
    context: &Context,
    workspace: &str,
    storage: &str,
    everywhere: bool,
) -> Result<Vec<StoragePlace>, Status> {
    let (now, state) = (context.clock.now(), context.state());
    let places = state.storage_places(workspace, storage, everywhere, &now);
    drop(state);
    let mut places = places.map_err(|refusal| status::refusal(&refusal))?;
    places.sort_by_key(|place| context.channels.last_silence(&place.node));
    Ok(places)
}

/// After `node` has lacked the mount of a storage: whether one of the `others` has it. If so,
/// [`places`] puts that one before `node`. An empty directory does not count, because it may be the
/// bare mount point on a node that has never seen the mount.
pub(crate) async fn prefer_mounted(
    context: &Context,
    node: &str,
    others: &[StoragePlace],
    user: &str,
) -> bool {
    let search = async {
        for place in others {
            let list = Operation::List(StorageList::default());
            let listed = call(context, place, user, "", list, CHECK_WAIT).await;
            if listed.is_ok_and(|(files, _)| !files.is_empty()) {
                context.channels.note_silence(node);
                return true;
            }
            context.channels.note_silence(&place.node);
        }
        false
    };
    let found = tokio::time::timeout(2 * CHECK_WAIT, search).await;
    found.unwrap_or(false)
}

/// Why the user cannot write to a storage. An agent tries that under the same rules as for a job's
/// directory. A node that is busy, silent or powered off proves nothing about the storage.
pub async fn write_problem(
    context: &Context,
    workspace: &str,
    storage: &str,
    user: &str,
) -> Option<String> {
    let places = places(context, workspace, storage, false).ok()?;
    let place = places.first()?;
    let path = format!("{CONTEXTS}/{user}/check-{}", new_uid());
    let write = StorageWrite {
        sha256: ring::digest::digest(&ring::digest::SHA256, b"")
            .as_ref()
            .to_vec(),
        ..StorageWrite::default()
    };
    for operation in [
        Operation::Write(write),
        Operation::Delete(StorageDelete::default()),
    ] {
        if let Err(error) = call(context, place, user, &path, operation, CHECK_WAIT).await {
            return (!is_outage(&error)).then(|| format!("{}: {}", place.node, error.message()));
        }
    }
    None
}

/// Performs one operation as this user. Returns the files that it lists, and its last message.
pub async fn call(
    context: &Context,
    place: &StoragePlace,
    user: &str,
    path: &str,
    operation: Operation,
    wait: Duration,
) -> Result<(Vec<FileInfo>, StorageEnd), Status> {
    let start = StorageStart {
        path: path.to_owned(),
        operation: Some(operation),
        ..StorageStart::default()
    };
    let directory = context
        .secrets
        .unlock(place.directory.clone(), &context.state());
    let request = NodeStorageRequest {
        place: Some(SharedDirectory {
            user: user.to_owned(),
            ..directory
        }),
        request: Some(StorageRequest {
            kind: Some(storage_request::Kind::Start(start)),
        }),
    };
    let channel = context.channels.agent(&place.node, &place.agent_address)?;
    let call = async move {
        let mut agent = NodeInsideServiceClient::new(channel);
        let mut responses = agent
            .store_here(tokio_stream::once(request))
            .await?
            .into_inner();
        let mut files = Vec::new();
        while let Some(response) = responses.message().await? {
            match response.kind {
                Some(storage_response::Kind::End(end)) => return Ok((files, end)),
                Some(storage_response::Kind::Files(part)) if files.len() < MAX_ENTRIES => {
                    files.extend(part.files);
                }
                _ => {}
            }
        }
        Err(Status::unavailable("the agent ended the operation early"))
    };
    let result = tokio::time::timeout(wait, call).await;
    result.unwrap_or_else(|_| Err(Status::deadline_exceeded("the agent did not respond")))
}

/// Whether the error concerns the node or the storage, and not one path.
pub fn is_outage(error: &Status) -> bool {
    use Code::{Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable, Unknown};
    matches!(
        error.code(),
        Cancelled | DeadlineExceeded | ResourceExhausted | Unavailable | Unknown
    )
}
