//! Sends the request of one step. It never forces a deletion.

use std::time::Duration;

use prost_types::FieldMask;
use tonic::Status;
use trainyard_proto::v1::*;
use trainyard_runtime::client::new_request_id;
use trainyard_shared::names::{ClusterName, last_segment};

use super::roles;
use super::steps::{Deleted, Request, Step};
use crate::api::{Api, Query};
use crate::error::Error;
use crate::output::console::Console;
use crate::wait::deletion;

/// How long the steps after the deletion of a cluster wait for its nodes to leave.
const DELETION_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn send(api: &Api, step: &Step) -> Result<(), Error> {
    let name = step.resource.clone();
    let id = last_segment(&name).to_owned();
    let parent = name.split('/').take(2).collect::<Vec<_>>().join("/");
    let request_id = new_request_id();
    let update_mask = Some(FieldMask { paths: paths(step) });
    let is_group = name.starts_with("groups/");
    let sent = match step.request.clone() {
        Request::CreateNodeClass(class) => {
            let request = CreateNodeClassRequest {
                node_class_id: id,
                node_class: Some(NodeClass { name, ..*class }),
                request_id,
            };
            api.create_node_class(request).await.map(drop)
        }
        Request::CreateWorkspace(workspace) => api.add_workspace(&id, *workspace).await.map(drop),
        Request::UpdateWorkspace(workspace) => {
            let workspace = Some(Workspace {
                name,
                etag: String::new(),
                ..*workspace
            });
            let request = UpdateWorkspaceRequest {
                workspace,
                update_mask,
            };
            api.update_workspace(request).await.map(drop)
        }
        Request::CreateFileServer(server) => {
            let request = CreateFileServerRequest {
                parent,
                file_server_id: id,
                file_server: Some(*server),
                request_id,
                validate_only: false,
            };
            api.create_file_server(request).await.map(drop)
        }
        Request::CreateCluster(cluster) => {
            let request = CreateClusterRequest {
                parent,
                cluster_id: id,
                cluster: Some(*cluster),
                request_id,
                validate_only: false,
            };
            api.create_cluster(request).await.map(drop)
        }
        Request::UpdateCluster(cluster) => {
            // A cluster's etag also changes with its nodes.

            let cluster = Some(Cluster {
                name,
                etag: String::new(),
                ..*cluster
            });
            let request = UpdateClusterRequest {
                cluster,
                update_mask,
            };
            api.update_cluster(request).await.map(drop)
        }
        Request::Share { add, remove } => {
            let [add, remove] =
                [add, remove].map(|it| it.iter().map(|id| format!("workspaces/{id}")).collect());
            api.share_cluster(ShareClusterRequest { name, add, remove })
                .await
                .map(drop)
        }
        Request::UpdateQuota(quota) => {
            let quota = Some(Quota {
                name,
                etag: String::new(),
                ..*quota
            });
            api.update_quota(UpdateQuotaRequest { quota, update_mask })
                .await
                .map(drop)
        }
        Request::CreateUser(user) => {
            let request = CreateUserRequest {
                user_id: id,
                user: Some(full_user(name, user)),
                request_id,
            };
            api.create_user(request).await.map(drop)
        }
        Request::UpdateUser(user) => {
            let user = Some(full_user(name, user));
            api.update_user(UpdateUserRequest { user, update_mask })
                .await
                .map(drop)
        }
        Request::Grant(grant) if is_group => api.grant_to_group(&name, grant).await.map(drop),
        Request::Grant(grant) => api.grant_to_user(&name, grant).await.map(drop),
        Request::Revoke(grant) if is_group => api.revoke_from_group(&name, grant).await.map(drop),
        Request::Revoke(grant) => api.revoke_from_user(&name, grant).await.map(drop),
        Request::Trust => api.create_trusted_host(&name).await.map(drop),
        Request::UpdateSlurmConfig(config) => {
            let config = Some(*config);
            api.update_slurm_config(UpdateSlurmConfigRequest { config })
                .await
                .map(drop)
        }
        Request::Delete(kind) => return delete(api, kind, name).await,
    };
    Ok(sent?)
}

fn full_user(name: String, user: SiteUser) -> User {
    User {
        name,
        grants: roles::grants(&user.roles).collect(),
        description: user.description,
        unix_uid: user.unix_uid,
        ..User::default()
    }
}

async fn delete(api: &Api, kind: Deleted, name: String) -> Result<(), Error> {
    let (etag, force) = (String::new(), false);
    match kind {
        Deleted::User => drop(api.delete_user(DeleteUserRequest { name, etag }).await?),
        Deleted::TrustedHost => api.delete_trusted_host(&name).await?,
        Deleted::Cluster => drop(
            api.delete_cluster(DeleteClusterRequest { name, etag, force })
                .await?,
        ),
        Deleted::FileServer => {
            api.delete_file_server(DeleteFileServerRequest { name, etag, force })
                .await?
        }
        Deleted::NodeClass => api.delete_node_class(&name).await?,
        Deleted::Workspace => {
            // The schedulers would delete a job that was submitted since the file was checked.
            if let Some(job) = any_job(api, &name).await? {
                return Err(Error::failure(format!(
                    "it now contains the job {}",
                    job.name
                )));
            }
            api.delete_workspace(&name).await?;
        }
    }
    Ok(())
}

/// Gives clusters time to release their file servers and node classes. If that takes too long, the
/// next deletion says what is in use.
pub(super) async fn wait_for_deletions(api: &Api, clusters: &[String]) -> Result<(), Error> {
    let all = async {
        for name in clusters
            .iter()
            .filter_map(|name| name.parse::<ClusterName>().ok())
        {
            deletion::wait(api, &name, &mut Console::standard()).await?;
        }
        Ok(())
    };
    tokio::time::timeout(DELETION_TIMEOUT, all)
        .await
        .unwrap_or(Ok(()))
}

/// A job of the workspace, in any state.
pub(super) async fn any_job(api: &Api, workspace: &str) -> Result<Option<Job>, Status> {
    let query = Query {
        parent: format!("{workspace}/experiments/-"),
        ..Query::default()
    };
    api.first_job(&query).await
}

/// The update mask for the changes of a step.
pub(super) fn paths(step: &Step) -> Vec<String> {
    let mut paths = Vec::new();
    for change in &step.changes {
        let keys: Vec<&str> = change.key.split('.').collect();
        paths.push(match keys[..] {
            [
                top @ ("jobLimits" | "idleGpuPolicy" | "eachUser" | "users"),
                ..,
                last,
            ] => {
                format!("{}.{}", snake_case(top), snake_case(last))
            }
            _ => snake_case(change.top()),
        });
    }
    paths.sort();
    paths.dedup();
    paths
}

fn snake_case(key: &str) -> String {
    let mut name = String::new();
    for letter in key.replace("GB", "Gb").chars() {
        if letter.is_ascii_uppercase() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}
