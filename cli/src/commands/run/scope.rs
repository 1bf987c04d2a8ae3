//! Chooses the workspace, cluster and experiment for `trainyard run`: from the flags, from
//! `trainyard config`, or because only one exists.

use trainyard_proto::v1::{
    CreateExperimentRequest, Experiment, ListWorkspacesRequest, ResourceId, Role, WhoAmIRequest,
    Workspace,
};
use trainyard_runtime::client::new_request_id;
use trainyard_shared::names::{ExperimentName, WorkspaceName};

use super::args::RunArgs;
use crate::api::Api;
use crate::api::errors::missing_reader;
use crate::args::WorkspaceArg;
use crate::args::defaults::{self, Key};
use crate::args::scope::{
    DEFAULT_EXPERIMENT, cluster_name, experiment_name, selected_workspace, workspace_name,
};
use crate::error::Error;
use crate::output::text::last_segment;

/// How many candidates an error lists.
const MAX_NAMES: usize = 8;

/// The clusters as far as they are known without a scheduler.
pub(super) fn known_clusters(args: &RunArgs) -> Result<Vec<ResourceId>, Error> {
    let named = match &args.cluster {
        Some(cluster) => Some(cluster.clone()),
        None => defaults::get(Key::Cluster)?,
    };
    let ids = named.iter().flat_map(|list| list.split(','));
    Ok(ids.map(|id| ResourceId { id: id.to_owned() }).collect())
}

/// `run` reads before it submits, so a user without a role is first denied the role reader. That
/// role would not be enough.
pub(super) fn ask_for_contributor(error: Error) -> Error {
    let Error::Remote(status) = &error else {
        return error;
    };
    let Some((user, workspace)) = missing_reader(status) else {
        return error;
    };
    let (place, id) = match workspace.as_str() {
        "" => ("any workspace", "WORKSPACE"),
        name => (name, last_segment(name)),
    };
    Error::failure(format!(
        "{user} does not have the role contributor in {place}; an owner of the workspace or an administrator can grant it with \
         `trainyard user update -n {user} --grant contributor:{id}`"
    ))
}

pub(super) async fn workspace(api: &Api, arg: &WorkspaceArg) -> Result<WorkspaceName, Error> {
    if let Some(name) = selected_workspace(arg)? {
        return workspace_name(&name);
    }
    let all: Vec<Workspace> = api.list(ListWorkspacesRequest::default()).await?;
    let names: Vec<&str> = all
        .iter()
        .take(MAX_NAMES)
        .map(|workspace| last_segment(&workspace.name))
        .collect();
    match names[..] {
        [only] => workspace_name(only),
        [] => Err(Error::failure(
            "there is no workspace yet; create one with: trainyard workspace create -n NAME",
        )),
        [first, ..] => Err(Error::usage(format!(
            "no workspace is selected, and there are several: {}{}. Pass `-w`, or set a default with `trainyard config set workspace {first}`",
            names.join(", "),
            if all.len() > MAX_NAMES { ", ..." } else { "" }
        ))),
    }
}

/// The clusters that the user has named, by their full names.
pub(super) fn clusters(
    args: &RunArgs,
    workspace: &WorkspaceName,
) -> Result<Vec<ResourceId>, Error> {
    let within = WorkspaceArg {
        workspace: Some(workspace.id().to_owned()),
    };
    let mut known = known_clusters(args)?;
    for cluster in &mut known {
        cluster.id = cluster_name(&within, &cluster.id)?.to_string();
    }
    Ok(known)
}

/// Whether the caller is an operator. True if the schedulers do not answer.
pub(super) async fn may_create_clusters(api: &Api) -> bool {
    api.who_am_i(WhoAmIRequest {}).await.ok().is_none_or(|me| {
        let mut grants = me.user.iter().flat_map(|user| &user.grants);
        me.unrestricted || grants.any(|grant| grant.role() >= Role::Operator)
    })
}

/// Selects the job's experiment, and creates it if necessary.
pub(super) async fn experiment(
    api: &Api,
    args: &RunArgs,
    workspace: &WorkspaceName,
) -> Result<ExperimentName, Error> {
    let within = WorkspaceArg {
        workspace: Some(workspace.id().to_owned()),
    };
    let named = match &args.experiment.experiment {
        Some(name) => Some(name.clone()),
        None => defaults::experiment(Some(workspace.id()))?,
    };
    let name = experiment_name(&within, named.as_deref().unwrap_or(DEFAULT_EXPERIMENT))?;
    // One that exists is left as it is.
    let request = CreateExperimentRequest {
        parent: name.parent().to_string(),
        experiment_id: name.id().to_owned(),
        experiment: Some(Experiment::default()),
        request_id: new_request_id(),
    };
    api.create_experiment(request).await?;
    Ok(name)
}
