//! Prepares an empty site for its first job, as `trainyard run` does.

use tonic::{Code, Status};
use trainyard_proto::v1::{Cluster, CreateClusterRequest, CreateWorkspaceRequest};
use trainyard_shared::job::first_run::{self, DEFAULT, WORKSPACE};

use crate::auth::visitor::Visitor;
use crate::data::calls;

/// An extension of every request: the setting `http.first_storage`.
#[derive(Debug, Clone, Default)]
pub struct FirstStorage(pub Option<String>);

/// Whether the site lacks its first workspace or that one's cluster, and the visitor may add them.
pub(super) async fn is_needed(visitor: &Visitor) -> bool {
    let calls = visitor.calls();
    visitor.rights().operate()
        && (calls::workspaces(&calls).await)
            .is_ok_and(|all| all.iter().all(|it| it.name == WORKSPACE))
        && calls::clusters(&calls)
            .await
            .is_ok_and(|all| all.is_empty())
}

/// Each step accepts that someone else has done it.
pub(super) async fn prepare(visitor: &Visitor, storage: &FirstStorage) -> Result<(), Status> {
    let calls = visitor.calls();
    let settle = |error: Option<Status>| {
        error
            .filter(|it| it.code() != Code::AlreadyExists)
            .map_or(Ok(()), Err)
    };
    let request = CreateWorkspaceRequest {
        workspace_id: DEFAULT.to_owned(),
        workspace: Some(first_run::workspace(storage.0.as_deref())),
        ..CreateWorkspaceRequest::default()
    };
    settle(calls.workspaces().create_workspace(request).await.err())?;
    let cluster = Cluster {
        scale_settings: Some(first_run::scale(calls::nodes(&calls).await?.len())),
        ..Cluster::default()
    };
    let request = CreateClusterRequest {
        parent: WORKSPACE.to_owned(),
        cluster_id: DEFAULT.to_owned(),
        cluster: Some(cluster),
        ..CreateClusterRequest::default()
    };
    settle(calls.clusters().create_cluster(request).await.err())
}
