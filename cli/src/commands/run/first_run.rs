//! Prepares an empty site for its first `trainyard run`: creates a workspace and an auto-scaling
//! cluster, both named `default`.
//!
//! Several runs may do this at once. Each step accepts that another run has already done it, and a
//! run that finds the workspace without its cluster finishes the work.

use tonic::{Code, Status};
use trainyard_proto::v1::{ListWorkspacesRequest, Workspace};
use trainyard_shared::job::first_run::{self, DEFAULT, STORAGE, WORKSPACE};

use super::args::RunArgs;
use super::scope;
use crate::api::Api;
use crate::args::scope::selected_workspace;
use crate::args::{defaults, dev_site};
use crate::error::Error;
use crate::output::console::note;
use crate::output::text::count;

/// Creates what the site lacks. Does nothing if the user has selected another workspace or cluster,
/// or if the site has another workspace.
pub(super) async fn prepare(api: &Api, args: &RunArgs) -> Result<(), Error> {
    let workspace = selected_workspace(&args.experiment.workspace)?;
    let clusters = scope::known_clusters(args)?;
    if workspace.is_some_and(|it| it != DEFAULT) || clusters.iter().any(|it| it.id != DEFAULT) {
        return Ok(());
    }
    let workspaces: Vec<Workspace> = api.list(ListWorkspacesRequest::default()).await?;
    let is_empty = workspaces.is_empty();
    let is_default = |workspace: &Workspace| workspace.name == WORKSPACE;
    if !workspaces.iter().all(is_default)
        || !is_empty && !api.all_clusters(WORKSPACE).await?.is_empty()
    {
        return Ok(());
    }
    if !scope::may_create_clusters(api).await {
        return if is_empty {
            Err(Error::failure(
                "you have access to no workspace; ask an administrator to create one if necessary, and to give you the contributor role \
                 in it: trainyard user update -n USER --grant contributor:WORKSPACE",
            ))
        } else {
            Ok(())
        };
    }
    if is_empty {
        create_workspace(api).await?;
    }
    create_cluster(api).await
}

async fn create_workspace(api: &Api) -> Result<(), Error> {
    let storage = defaults::path().and_then(dev_site::storage);
    let workspace = first_run::workspace(storage.as_deref());
    if is_new(api.add_workspace(DEFAULT, workspace).await)? {
        let storage = storage.map(|directory| format!(" with the storage {STORAGE} ({directory})"));
        note(&format!(
            "trainyard: the site had no workspace; created the workspace {DEFAULT}{}",
            storage.unwrap_or_default()
        ));
    }
    Ok(())
}

async fn create_cluster(api: &Api) -> Result<(), Error> {
    let scale = first_run::scale(api.all_nodes("").await?.len());
    let nodes = scale.auto_scale.map_or(0, |it| it.maximum_node_count);
    if is_new(api.add_cluster(WORKSPACE, DEFAULT, scale).await)? {
        note(&format!(
            "trainyard: created the cluster {DEFAULT}, which auto-scales up to {}",
            count(nodes.into(), "node")
        ));
    }
    Ok(())
}

/// Whether this request created the resource, rather than another run.
fn is_new<T>(response: Result<T, Status>) -> Result<bool, Status> {
    match response {
        Ok(_) => Ok(true),
        Err(status) if status.code() == Code::AlreadyExists => Ok(false),
        Err(status) => Err(status),
    }
}
