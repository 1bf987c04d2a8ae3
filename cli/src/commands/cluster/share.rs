//! `trainyard cluster share` and `unshare`, and finding a shared cluster by its short name.

use clap::Args;
use tonic::Code;
use trainyard_proto::v1::{Cluster, ListWorkspacesRequest, ShareClusterRequest, Workspace};
use trainyard_shared::job::default_cluster::preferred;
use trainyard_shared::names::ClusterName;

use super::name::NameArg;
use crate::api::Api;
use crate::args::scope::workspace_name;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::note;
use crate::output::text::{id_list, ids, last_segment};

#[derive(Debug, Args)]
pub(crate) struct ShareArgs {
    #[command(flatten)]
    name: NameArg,
    /// Comma-separated names of workspaces
    #[arg(
        long,
        alias = "from",
        value_name = "WORKSPACES",
        value_delimiter = ',',
        required = true
    )]
    with: Vec<String>,
}

impl ShareArgs {
    fn request(&self, name: &ClusterName) -> Result<ShareClusterRequest, Error> {
        let workspaces = self
            .with
            .iter()
            .map(|it| Ok(workspace_name(it)?.to_string()));
        Ok(ShareClusterRequest {
            name: name.to_string(),
            add: workspaces.collect::<Result<_, Error>>()?,
            remove: Vec::new(),
        })
    }
}

/// Adds workspaces to those that the cluster is shared with.
pub(super) async fn share(context: &Context, args: &ShareArgs) -> Result<(), Error> {
    let name = args.name.find(context).await?;
    let cluster = context.api()?.share_cluster(args.request(&name)?).await?;
    context.output().done("shared", &cluster)
}

/// Removes workspaces from those that the cluster is shared with.
pub(super) async fn unshare(context: &Context, args: &ShareArgs) -> Result<(), Error> {
    let name = args.name.find(context).await?;
    let mut request = args.request(&name)?;
    request.remove = std::mem::take(&mut request.add);
    let api = context.api()?;
    // A guest that leaves knows the cluster by its short name.
    if request.remove == [name.workspace().as_str()] {
        request.name = find(&api, &name).await?.name;
    }
    let users = defaults_to(&api, &request.name).await;
    let cluster = api.share_cluster(request).await?;
    name_new_defaults(&api, &users).await;
    if !cluster.unshared_from.is_empty() {
        let workspaces = id_list(&cluster.unshared_from, ",");
        note(&format!(
            "running jobs of {workspaces} continue until they finish"
        ));
    }
    context.output().done("unshared", &cluster)
}

/// The workspaces whose default cluster this is, as far as the caller can see them.
pub(super) async fn defaults_to(api: &Api, cluster: &str) -> Vec<Workspace> {
    let mut workspaces = api
        .list(ListWorkspacesRequest::default())
        .await
        .unwrap_or_default();
    workspaces.retain(|workspace| workspace.default_cluster() == cluster);
    workspaces
}

/// Says where the jobs of these workspaces now go, if that has changed.
pub(super) async fn name_new_defaults(api: &Api, workspaces: &[Workspace]) {
    for before in workspaces {
        let now = api.get_workspace(&before.name).await.unwrap_or_default();
        if !["", before.default_cluster()].contains(&now.default_cluster()) {
            let (id, cluster) = (last_segment(&now.name), ids(now.default_cluster()));
            note(&format!(
                "the default cluster of {id} is now {cluster}; choose another with `trainyard workspace update {id} --default-cluster`"
            ));
        }
    }
}

/// The cluster with this name or, if its workspace has none, the cluster with the same short name
/// that was shared with it first.
pub(super) async fn find(api: &Api, name: &ClusterName) -> Result<Cluster, Error> {
    let missing = match api.get_cluster(name.as_str()).await {
        Err(status) if status.code() == Code::NotFound => status,
        found => return Ok(found?),
    };
    let listed = api.all_clusters(name.workspace().as_str()).await;
    let named = listed.iter().flatten();
    let named = named.filter(|cluster| last_segment(&cluster.name) == name.id());
    let mut shared = preferred(named, name.workspace().as_str()).into_iter();
    match (shared.next(), shared.next()) {
        (Some(only), None) => Ok(only.clone()),
        (Some(one), Some(other)) => Err(Error::usage(format!(
            "the cluster name is ambiguous: both {} and {} are shared with {}; pass one of these names",
            ids(&one.name),
            ids(&other.name),
            name.workspace().id()
        ))),
        (None, _) => Err(missing.into()),
    }
}
