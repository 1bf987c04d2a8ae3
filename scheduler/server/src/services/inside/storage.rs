//! `StorageService`: access to files on a workspace's storage, through a node that has mounted it.

use std::sync::Arc;

use tonic::{Request, Response, Status, Streaming};
use trainyard_core::StoragePlace;
use trainyard_core::access::Need;
use trainyard_grpc::node_inside_service_client::NodeInsideServiceClient;
use trainyard_grpc::storage_service_server::StorageService;
use trainyard_proto::v1::{
    FileAttributes, NodeStorageRequest, Role, SharedDirectory, StorageRequest, StorageResponse,
    StorageStart, StorageWrite, storage_request, storage_start::Operation,
};
use trainyard_runtime::rpc::overload::is_refused_for;
use trainyard_shared::job::storage::archive_path;
use trainyard_shared::names::WorkspaceName;
use trainyard_shared::rpc::reason::{NODE_UNREACHABLE, STORAGE_NOT_MOUNTED};

use super::locate::{Target, full};
use super::{Inside, Relayed, first, no_start};
use crate::agents::storage;
use crate::auth::open_streams;
use crate::context::Context;
use crate::router::client_name;
use crate::rpc::status;
use crate::{auth, peers};

/// Implements `StorageService`.
#[derive(Debug, Clone)]
pub struct Storages(pub Arc<Context>);

#[tonic::async_trait]
impl StorageService for Storages {
    type ReadStorageStream = Relayed<StorageResponse>;
    type ChangeStorageStream = Relayed<StorageResponse>;

    async fn read_storage(
        &self,
        request: Request<Streaming<StorageRequest>>,
    ) -> Result<Response<Self::ReadStorageStream>, Status> {
        self.relay(request, reads, Role::Reader).await
    }

    async fn change_storage(
        &self,
        request: Request<Streaming<StorageRequest>>,
    ) -> Result<Response<Self::ChangeStorageStream>, Status> {
        self.relay(request, |operation| !reads(operation), Role::Contributor)
            .await
    }
}

impl Storages {
    async fn relay(
        &self,
        request: Request<Streaming<StorageRequest>>,
        may: fn(&Operation) -> bool,
        needs: Role,
    ) -> Result<Response<Relayed<StorageResponse>>, Status> {
        let user = client_name(&request);
        let (metadata, _, mut messages) = request.into_parts();
        let mut first = first(&mut messages).await?;
        let Some(storage_request::Kind::Start(start)) = &mut first.kind else {
            return Err(no_start());
        };
        let is_context = place_context(start, &user, self.0.clock.now().seconds);
        let StorageStart {
            workspace,
            storage,
            path,
            ..
        } = &*start;
        let mut resource = format!("{workspace}/storages/{storage}/{path}");
        if let Some(name) = start.operation.as_ref().and_then(only_entry) {
            resource = format!("{}/{name}", resource.trim_end_matches('/'));
        }
        auth::audit::set_resource(&resource, start.operation.as_ref().map_or("", name_of));
        if !start.operation.as_ref().is_some_and(may) {
            let text = "does not match the method: ReadStorage lists and reads, ChangeStorage writes and deletes";
            return Err(status::invalid_field("start.operation", text));
        }
        peers::catch_up_unless_stale(&self.0, &metadata).await?;
        open_streams::require(&self.0, Need::Role(needs), &start.workspace)?;
        if is_context {
            let state = self.0.state();
            let workspace = state
                .workspace(&start.workspace)
                .ok_or_else(|| status::not_found(&start.workspace))?;
            let found = state.find_storage(workspace, &start.storage);
            (start.storage, _) = found.map_err(|text| status::invalid_field("context", text))?;
        }
        let (place, directory, others) = self.find(start)?;
        let node = place.node.clone();
        let first = NodeStorageRequest {
            place: Some(SharedDirectory {
                user: user.clone(),
                as_nobody: !auth::acts_as_account(&self.0),
                ..directory
            }),
            request: Some(first),
        };
        let wrap = |request| NodeStorageRequest {
            place: None,
            request: Some(request),
        };
        let call = |channel, messages| async move {
            let mut agent = NodeInsideServiceClient::new(channel);
            agent.store_here(messages).await
        };
        let inside = Inside(Arc::clone(&self.0));
        match inside.relay(place, first, messages, wrap, call).await {
            Err(error)
                if is_refused_for(&error, STORAGE_NOT_MOUNTED)
                    && storage::prefer_mounted(&self.0, &node, &others, &user).await =>
            {
                // The client's messages are spent, so it must repeat the request.
                Err(status::unavailable(NODE_UNREACHABLE, error.message()))
            }
            result => result,
        }
    }

    /// The requested node, or else the first that has the storage. Nodes that were silent recently
    /// come last, so that an interrupted copy resumes through another. Also returns the nodes that
    /// could serve instead.
    fn find(
        &self,
        start: &StorageStart,
    ) -> Result<(Target, SharedDirectory, Vec<StoragePlace>), Status> {
        let workspace: WorkspaceName = start
            .workspace
            .parse()
            .map_err(|error| status::name("start.workspace", &error))?;
        if start.storage.is_empty() {
            return Err(status::invalid_field("start.storage", "is missing"));
        }
        let everywhere = auth::require(&self.0, Need::Role(Role::Operator), "").is_ok();
        let places = storage::places(&self.0, workspace.as_ref(), &start.storage, everywhere)?;
        let nodes: Vec<String> = places.iter().map(|place| place.node.clone()).collect();
        let asked = full(&start.node);
        let mut allowed =
            (places.into_iter()).filter(|place| start.node.is_empty() || place.node == asked);
        let chosen = allowed.next().ok_or_else(|| {
            let text = format!(
                "{asked} does not have {}; it is available on {}",
                start.storage,
                nodes.join(", ")
            );
            status::invalid_field("start.node", text)
        })?;
        let place = Target {
            node: chosen.node,
            address: chosen.agent_address,
            may_repeat: true,
            ..Target::default()
        };
        let directory = self.0.secrets.unlock(chosen.directory, &self.0.state());
        Ok((place, directory, allowed.collect()))
    }
}

/// The relative path of the entry, if a request for many has only one.
fn only_entry(operation: &Operation) -> Option<&String> {
    let name = match operation {
        Operation::ReadFiles(read) if read.files.len() == 1 => read.files.first(),
        Operation::WriteFiles(write) if write.entries.len() == 1 => {
            write.entries.first().map(|entry| &entry.name)
        }
        _ => None,
    };
    name.filter(|name| !name.is_empty())
}

fn reads(operation: &Operation) -> bool {
    matches!(
        operation,
        Operation::List(_) | Operation::Read(_) | Operation::ReadFiles(_)
    )
}

/// If the request uploads a context, gives it its path. Housekeeping counts from its time.
fn place_context(start: &mut StorageStart, user: &str, now_s: i64) -> bool {
    let Some(Operation::Write(write @ StorageWrite { context: true, .. })) = &mut start.operation
    else {
        return false;
    };
    start.path = archive_path(
        user,
        &hex::encode(write.sha256.get(..32).unwrap_or_default()),
    );
    write.attributes = Some(FileAttributes {
        mode: 0o600,
        modified_seconds: now_s,
        ..FileAttributes::default()
    });
    true
}

/// The operation, for the audit trail.
fn name_of(operation: &Operation) -> &'static str {
    match operation {
        Operation::List(_) => "list",
        Operation::ReadFiles(read) if read.files.is_empty() => "list",
        Operation::Read(_) | Operation::ReadFiles(_) => "read",
        Operation::Write(_) | Operation::Join(_) | Operation::WriteFiles(_) => "write",
        Operation::RemoveContext(_) => "remove context",
        Operation::RemoveJob(_) => "remove job",
        Operation::Delete(_) => "delete",
        Operation::Expire(_) => "delete if old",
        Operation::Make(_) | Operation::Directory(_) => "create directory",
        Operation::Link(_) => "create link",
        Operation::Blank(_) => "create empty file",
        Operation::Patch(_) => "write range",
        Operation::Block(_) => "write block",
    }
}
