//! One interface to the gRPC services for all kinds of resources that both Batch AI and Trainyard
//! have.

use prost_types::FieldMask;
use serde_json::Value as Json;
use tonic::{Response, Status};
use trainyard_http::{Calls, User};
use trainyard_proto::v1::*;

use crate::error::ApiError;
use crate::grpc::retry::{once, with_retries};
use crate::wire::{self, Scope};

/// The result of a gRPC call.
pub(crate) type CallResult<T> = Result<Response<T>, Status>;

/// A page of a list, and the token of the next; empty: it is the last.
pub(crate) type Page<T> = (Vec<T>, String);

/// Fields that every resource has.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Metadata<'a> {
    pub(crate) name: &'a str,
    pub(crate) uid: &'a str,
    pub(crate) state: ProvisioningState,
}

/// A kind of resource.
pub(crate) trait Kind {
    /// The protocol message for this kind.
    type Message: Clone + Send + Sync;

    fn get(calls: Calls, name: String) -> impl Future<Output = CallResult<Self::Message>> + Send;
    fn delete(
        calls: Calls,
        name: String,
        uid: String,
    ) -> impl Future<Output = CallResult<()>> + Send;
    fn list(
        calls: Calls,
        parent: String,
        page_size: u32,
        page_token: String,
    ) -> impl Future<Output = CallResult<Page<Self::Message>>> + Send;
    fn metadata(message: &Self::Message) -> Metadata<'_>;
    /// The resource in the JSON format of Batch AI.
    fn to_wire(message: &Self::Message, scope: &Scope) -> Json;
    /// What it mounts.
    fn volumes(_: &Self::Message) -> Option<&MountVolumes> {
        None
    }
    /// Why it could not be provisioned, first cause first.
    fn errors(_: &Self::Message) -> &[BatchAiError] {
        &[]
    }
}

/// Defines a [`Kind`] from the names of its message, client, methods and requests. Further items go
/// into the `impl` unchanged.
macro_rules! kind {
    (
        $kind:ident: $message:ident, $client:ident, $to_wire:path;
        $get:ident($get_request:ident);
        $delete:ident($delete_request:ident);
        $list:ident($list_request:ident $(, $parent:ident)?) -> $items:ident;
        $($rest:tt)*
    ) => {
        #[doc = concat!("The [`Kind`] of [`", stringify!($message), "`].")]
        pub(crate) struct $kind;

        #[allow(clippy::needless_update, reason = "only some kinds have further fields in their requests")]
        impl Kind for $kind {
            type Message = $message;

            async fn get(calls: Calls, name: String) -> CallResult<$message> {
                calls.$client().$get($get_request { name }).await
            }

            async fn delete(calls: Calls, name: String, uid: String) -> CallResult<()> {
                let request = $delete_request { name, ..Default::default() };
                let response = calls.$client().$delete(once(request, &uid)).await?;
                Ok(response.map(|_| ()))
            }

            async fn list(calls: Calls, _parent: String, page_size: u32, page_token: String) -> CallResult<Page<$message>> {
                let request = $list_request { $($parent: _parent,)? page_size, page_token, ..Default::default() };
                let response = calls.$client().$list(request).await?;
                Ok(response.map(|page| (page.$items, page.next_page_token)))
            }

            fn metadata(message: &$message) -> Metadata<'_> {
                Metadata { name: &message.name, uid: &message.uid, state: message.provisioning_state() }
            }

            fn to_wire(message: &$message, scope: &Scope) -> Json {
                $to_wire(message, scope)
            }

            $($rest)*
        }
    };
}

kind! {
    Workspaces: Workspace, workspaces, wire::workspace;
    get_workspace(GetWorkspaceRequest);
    delete_workspace(DeleteWorkspaceRequest);
    list_workspaces(ListWorkspacesRequest) -> workspaces;
}

kind! {
    Clusters: Cluster, clusters, wire::cluster;
    get_cluster(GetClusterRequest);
    delete_cluster(DeleteClusterRequest);
    list_clusters(ListClustersRequest, parent) -> clusters;

    fn volumes(message: &Cluster) -> Option<&MountVolumes> {
        message.node_setup.as_ref()?.mount_volumes.as_ref()
    }
}

kind! {
    FileServers: FileServer, file_servers, wire::file_server;
    get_file_server(GetFileServerRequest);
    delete_file_server(DeleteFileServerRequest);
    list_file_servers(ListFileServersRequest, parent) -> file_servers;

    fn errors(message: &FileServer) -> &[BatchAiError] {
        &message.errors
    }
}

kind! {
    Experiments: Experiment, experiments, wire::experiment;
    get_experiment(GetExperimentRequest);
    delete_experiment(DeleteExperimentRequest);
    list_experiments(ListExperimentsRequest, parent) -> experiments;
}

kind! {
    Jobs: Job, jobs, wire::job;
    get_job(GetJobRequest);
    delete_job(DeleteJobRequest);
    list_jobs(ListJobsRequest, parent) -> jobs;

    fn volumes(message: &Job) -> Option<&MountVolumes> {
        message.spec.as_ref()?.mount_volumes.as_ref()
    }
}

/// All workspaces that the user can read.
pub(crate) async fn all_workspaces(user: &User) -> Result<Vec<Workspace>, ApiError> {
    all::<Workspaces>(user, "").await
}

/// All pages of a list.
pub(crate) async fn all<K: Kind>(user: &User, parent: &str) -> Result<Vec<K::Message>, ApiError> {
    let mut all = Vec::new();
    let mut token = String::new();
    loop {
        let list = || K::list(user.calls(), parent.to_owned(), 1000, token.clone());
        let (page, next) = with_retries(list).await?;
        all.extend(page);
        token = next;
        if token.is_empty() {
            return Ok(all);
        }
    }
}

/// Updates one field of a workspace.
pub(crate) async fn update_workspace(
    user: &User,
    workspace: Workspace,
    field: &str,
) -> Result<Workspace, Status> {
    let update = || async {
        let request = UpdateWorkspaceRequest {
            workspace: Some(workspace.clone()),
            update_mask: Some(FieldMask {
                paths: vec![field.to_owned()],
            }),
        };
        user.calls().workspaces().update_workspace(request).await
    };
    with_retries(update).await
}
