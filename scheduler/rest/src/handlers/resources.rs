//! Handles requests for workspaces, clusters, file servers, experiments and jobs.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use prost_types::FieldMask;
use serde_json::{Value as Json, json};
use tonic::Code;
use trainyard_proto::v1::*;
use trainyard_shared::job::accessors::{has_ended, held_nodes};
use trainyard_shared::names::{ClusterName, WorkspaceName, last_segment};

use crate::error::{ApiError, elsewhere};
use crate::grpc::kinds::{
    Clusters, Experiments, FileServers, Jobs, Kind, Workspaces, update_workspace,
};
use crate::grpc::retry::{Pauses, once, with_retries};
use crate::handlers::accounts;
use crate::handlers::create::{Creatable, create, exists};
use crate::handlers::operations::{Goal, Pending, json_response, with_pause};
use crate::request::ApiRequest;
use crate::translate::{self, Hosts};
use crate::wire::{self, GROUP_TAG, OWN_TAGS, Scope};

/// How long a request waits for its operation to finish, so that most clients need not poll.
const HOLD: Duration = Duration::from_secs(2);
/// The port in remote login information.
const SSH: u32 = 22;

/// A resource as an answer.
fn shown<K: Kind>(message: &K::Message, scope: &Scope) -> Response {
    let response = json_response(StatusCode::OK, &K::to_wire(message, scope));
    match K::metadata(message).state {
        // Clients poll until the state changes.
        ProvisioningState::Updating | ProvisioningState::Creating | ProvisioningState::Deleting => {
            with_pause(response)
        }
        _ => response,
    }
}

/// The resource group of a workspace.
pub(crate) fn group_of<'a>(req: &'a ApiRequest, workspace: &'a Workspace) -> &'a str {
    let group = workspace.tags.get(GROUP_TAG);
    group.map_or(&req.context.settings.resource_group, |group| group)
}

fn is_in(req: &ApiRequest, workspace: &Workspace, scope: &Scope) -> bool {
    group_of(req, workspace).eq_ignore_ascii_case(&scope.group)
}

/// The workspace that contains a resource. One in another resource group is reported as missing,
/// because clean-up scripts delete whatever they find.
async fn workspace_of(req: &ApiRequest, scope: &Scope, name: &str) -> Result<Workspace, ApiError> {
    let id = name.split('/').nth(1).unwrap_or_default();
    let name = format!("workspaces/{id}");
    let found = with_retries(|| Workspaces::get(req.user.calls(), name.clone())).await?;
    if is_in(req, &found, scope) {
        Ok(found)
    } else {
        Err(ApiError::not_found(&name))
    }
}

/// A resource of the resource group.
pub(crate) async fn find<K: Kind>(
    req: &ApiRequest,
    scope: &Scope,
    name: &str,
) -> Result<K::Message, ApiError> {
    let found = async {
        let found = with_retries(|| K::get(req.user.calls(), name.to_owned())).await;
        found.map_err(ApiError::from)
    };
    let (_, found) = tokio::try_join!(workspace_of(req, scope, name), found)?;
    accounts::remember::<K>(req, &found);
    Ok(found)
}

pub(crate) async fn get<K: Kind>(
    req: &ApiRequest,
    scope: &Scope,
    name: String,
) -> Result<Response, ApiError> {
    Ok(shown::<K>(&find::<K>(req, scope, &name).await?, scope))
}

pub(crate) async fn list<K: Kind>(
    req: &ApiRequest,
    scope: &Scope,
    parent: String,
) -> Result<Response, ApiError> {
    workspace_of(req, scope, &parent).await?;
    page::<K>(req, parent, |message| Some(K::to_wire(message, scope))).await
}

pub(crate) async fn list_jobs(
    req: &ApiRequest,
    scope: &Scope,
    experiment: String,
) -> Result<Response, ApiError> {
    find::<Experiments>(req, scope, &experiment).await?;
    list::<Jobs>(req, scope, experiment).await
}

/// Workspaces of a resource group; of all, if the path names none.
pub(crate) async fn list_workspaces(req: &ApiRequest, scope: &Scope) -> Result<Response, ApiError> {
    let show = |workspace: &Workspace| {
        let own = Scope {
            group: group_of(req, workspace).to_owned(),
            ..scope.clone()
        };
        let wanted = scope.group.is_empty() || is_in(req, workspace, scope);
        wanted.then(|| Workspaces::to_wire(workspace, &own))
    };
    page::<Workspaces>(req, String::new(), show).await
}

/// One page of a list. `show` leaves out what does not belong to it.
async fn page<K: Kind>(
    req: &ApiRequest,
    parent: String,
    show: impl Fn(&K::Message) -> Option<Json>,
) -> Result<Response, ApiError> {
    let most = req.max_results()? as usize;
    let mut token = req.page_token().to_owned();
    let mut items: Vec<Json> = Vec::new();
    loop {
        let size = u32::try_from(most - items.len()).unwrap_or(u32::MAX);
        let call = || K::list(req.user.calls(), parent.clone(), size, token.clone());
        let (found, next) = with_retries(call).await?;
        for message in &found {
            accounts::remember::<K>(req, message);
        }
        let before = items.len();
        items.extend(found.iter().filter_map(&show));
        let all_belong = items.len() - before == found.len();
        token = next;
        // An empty page is allowed, but clients that look at the first one alone would find
        // nothing.
        if token.is_empty() || items.len() >= most || (all_belong && !items.is_empty()) {
            break;
        }
    }
    let mut body = json!({ "value": items });
    // Absent on the last page: clients take an empty one for the first page.
    if !token.is_empty() {
        body["nextLink"] = req.next_link(&token).into();
    }
    Ok(json_response(StatusCode::OK, &body))
}

/// Deletes a resource, and waits for a moment until it is gone.
pub(crate) async fn delete<K: Kind>(
    req: &ApiRequest,
    scope: &Scope,
    name: String,
) -> Result<Response, ApiError> {
    let there = match find::<K>(req, scope, &name).await {
        Ok(there) => there,
        Err(error) if error.is_not_found() => return Ok(StatusCode::NO_CONTENT.into_response()),
        Err(error) => return Err(error),
    };
    accounts::save::<K>(req, &there).await;
    let uid = K::metadata(&there).uid;
    let deleted = with_retries(|| K::delete(req.user.calls(), name.clone(), uid.to_owned())).await;
    match deleted {
        Ok(()) => {}
        Err(status) if status.code() == Code::NotFound => {}
        Err(status) => return Err(status.into()),
    }
    let mut pauses = Pauses::new(HOLD);
    loop {
        match with_retries(|| K::get(req.user.calls(), name.clone())).await {
            Ok(now) if K::metadata(&now).uid == uid => {}
            Ok(_) => return Ok(StatusCode::OK.into_response()),
            Err(status) if status.code() == Code::NotFound => {
                return Ok(StatusCode::OK.into_response());
            }
            Err(status) => return Err(status.into()),
        }
        if !pauses.next().await {
            let pending = Pending::new(Goal::Gone, K::metadata(&there), scope);
            return Ok(pending.accepted(req, scope));
        }
    }
}

/// Cancels a job, and waits briefly for it to stop.
pub(crate) async fn terminate(
    req: &ApiRequest,
    scope: &Scope,
    name: String,
) -> Result<Response, ApiError> {
    let found = find::<Jobs>(req, scope, &name).await?;
    // The etag distinguishes this cancellation from one before a retry of the job.
    let id = format!("{}-{}", found.uid, found.etag);
    let end = || async {
        let request = once(TerminateJobRequest { name: name.clone() }, &id);
        req.user.calls().jobs().terminate_job(request).await
    };
    let mut job = with_retries(end).await?;
    let mut pauses = Pauses::new(HOLD);
    while !has_ended(&job) {
        if !pauses.next().await {
            let pending = Pending::new(Goal::Ended, Jobs::metadata(&job), scope);
            return Ok(pending.accepted(req, scope));
        }
        job = with_retries(|| Jobs::get(req.user.calls(), name.clone())).await?;
    }
    Ok(StatusCode::OK.into_response())
}

async fn made<W: Creatable>(
    req: &ApiRequest,
    scope: &Scope,
    name: &str,
    wanted: &W,
) -> Result<Response, ApiError> {
    let made = create(req, scope, name, wanted).await?;
    Ok(shown::<W::Kind>(&made, scope))
}

pub(crate) async fn put_workspace(
    req: &ApiRequest,
    scope: &Scope,
    name: String,
) -> Result<Response, ApiError> {
    let body = req.json()?;
    let location = match body.get("location") {
        None | Some(Json::Null) => "",
        Some(Json::String(location)) => location,
        Some(_) => return Err(ApiError::field("location", "must be a string")),
    };
    let mut tags = tags(&body)?;
    tags.insert(GROUP_TAG.to_owned(), scope.group.clone());
    let wanted = req.context.settings.furnish(Workspace {
        tags,
        location: location.to_owned(),
        ..Workspace::default()
    });
    let made = create(req, scope, &name, &wanted).await?;
    if !is_in(req, &made, scope) {
        return Err(elsewhere(&name, group_of(req, &made)));
    }
    Ok(shown::<Workspaces>(&made, scope))
}

/// The tags in a body.
fn tags(body: &Json) -> Result<BTreeMap<String, String>, ApiError> {
    let wrong = || ApiError::field("tags", "must be an object of strings");
    let tags = match body.get("tags") {
        None | Some(Json::Null) => return Ok(BTreeMap::new()),
        Some(tags) => tags.as_object().ok_or_else(wrong)?,
    };
    let text = |value: &Json| value.as_str().map(str::to_owned).ok_or_else(wrong);
    tags.iter()
        .map(|(key, value)| Ok((key.clone(), text(value)?)))
        .collect()
}

/// Replaces all tags.
pub(crate) async fn patch_workspace(
    req: &ApiRequest,
    scope: &Scope,
    name: String,
) -> Result<Response, ApiError> {
    let current = workspace_of(req, scope, &name).await?;
    let mut tags = tags(&req.json()?)?;
    let own = current.tags.into_iter();
    tags.extend(own.filter(|(key, _)| OWN_TAGS.contains(&key.as_str())));
    let workspace = Workspace {
        name,
        tags,
        ..Workspace::default()
    };
    Ok(shown::<Workspaces>(
        &update_workspace(&req.user, workspace, "tags").await?,
        scope,
    ))
}

/// Describes the nodes, as far as the caller may see them.
async fn hosts(req: &ApiRequest) -> Hosts {
    let classes = || async {
        let request = ListNodeClassesRequest {
            page_size: 1000,
            ..ListNodeClassesRequest::default()
        };
        req.user.calls().nodes().list_node_classes(request).await
    };
    Hosts {
        nodes: nodes(req, "").await.unwrap_or_default(),
        classes: with_retries(classes)
            .await
            .ok()
            .map(|page| page.node_classes),
    }
}

/// All nodes that match the filter.
async fn nodes(req: &ApiRequest, filter: &str) -> Result<Vec<Node>, ApiError> {
    let mut all = Vec::new();
    let mut token = String::new();
    loop {
        let list = || async {
            let request = ListNodesRequest {
                page_size: 1000,
                page_token: token.clone(),
                filter: filter.to_owned(),
                ..ListNodesRequest::default()
            };
            req.user.calls().nodes().list_nodes(request).await
        };
        let page = with_retries(list).await?;
        all.extend(page.nodes);
        token = page.next_page_token;
        if token.is_empty() {
            return Ok(all);
        }
    }
}

pub(crate) async fn put_cluster(
    req: &ApiRequest,
    scope: &Scope,
    name: String,
) -> Result<Response, ApiError> {
    workspace_of(req, scope, &name).await?;
    match translate::cluster(req.json()?, &req.context.settings, &hosts(req).await) {
        Ok(wanted) => made(req, scope, &name, &wanted).await,
        // If the cluster exists, report the conflict instead of the invalid request.
        Err(_) if find::<Clusters>(req, scope, &name).await.is_ok() => Err(exists(&name)),
        Err(error) => Err(error),
    }
}

/// Changes the number of nodes.
pub(crate) async fn patch_cluster(
    req: &ApiRequest,
    scope: &Scope,
    name: String,
) -> Result<Response, ApiError> {
    workspace_of(req, scope, &name).await?;
    let wanted = translate::scale_settings(req.json()?)?;
    let request = UpdateClusterRequest {
        cluster: Some(Cluster {
            name,
            scale_settings: Some(wanted),
            ..Cluster::default()
        }),
        update_mask: Some(FieldMask {
            paths: vec!["scale_settings".to_owned()],
        }),
    };
    let calls = req.user.calls();
    let update = || async { calls.clusters().update_cluster(request.clone()).await };
    Ok(shown::<Clusters>(&with_retries(update).await?, scope))
}

pub(crate) async fn put_file_server(
    req: &ApiRequest,
    scope: &Scope,
    name: String,
) -> Result<Response, ApiError> {
    workspace_of(req, scope, &name).await?;
    let wanted = translate::file_server(req.json()?, &req.context.settings, &hosts(req).await)?;
    let made = create(req, scope, &name, &wanted).await?;
    if made.provisioning_state() == ProvisioningState::Succeeded {
        return Ok(shown::<FileServers>(&made, scope));
    }
    let pending = Pending::new(Goal::Ready, FileServers::metadata(&made), scope);
    Ok(pending.accepted(req, scope))
}

pub(crate) async fn put_experiment(
    req: &ApiRequest,
    scope: &Scope,
    name: String,
) -> Result<Response, ApiError> {
    workspace_of(req, scope, &name).await?;
    made(req, scope, &name, &Experiment::default()).await
}

pub(crate) async fn put_job(
    req: &ApiRequest,
    scope: &Scope,
    name: String,
) -> Result<Response, ApiError> {
    let workspace = workspace_of(req, scope, &name).await?;
    let mut wanted = translate::job(req.json()?)?;
    if let Some(cluster) = &mut wanted.cluster {
        // Normalise the name as the schedulers do, so that a repeated request compares equal.
        let of: Result<WorkspaceName, _> = workspace.name.parse();
        let resolved = of.and_then(|of| ClusterName::resolve(&of, &cluster.id));
        let resolved =
            resolved.map_err(|error| ApiError::field("cluster.id", error.to_string()))?;
        cluster.id = resolved.to_string();
    }
    made(req, scope, &name, &wanted).await
}

/// A node's remote login information.
fn login(node: &str, address: &str) -> Json {
    let node = last_segment(node);
    let address = if address.is_empty() { node } else { address };
    json!({"nodeId": node, "ipAddress": address, "port": SSH})
}

pub(crate) async fn nodes_of_cluster(
    req: &ApiRequest,
    scope: &Scope,
    name: String,
) -> Result<Response, ApiError> {
    let cluster = find::<Clusters>(req, scope, &name).await?;
    // A user who may not list nodes still gets one entry for each.
    let known = nodes(req, &format!("cluster = {name:?}")).await;
    let known = known.unwrap_or_default();
    let logins = cluster.nodes.iter().map(|name| {
        let node = known.iter().find(|node| node.name == *name);
        let host = node.and_then(|node| node.inventory.as_ref());
        login(name, host.map_or("", |host| &host.address))
    });
    let logins: Vec<Json> = logins.collect();
    Ok(json_response(StatusCode::OK, &json!({ "value": logins })))
}

pub(crate) async fn nodes_of_job(
    req: &ApiRequest,
    scope: &Scope,
    name: String,
) -> Result<Response, ApiError> {
    let job = find::<Jobs>(req, scope, &name).await?;
    let nodes = job.attempts.last().map(held_nodes);
    let logins: Vec<Json> = nodes
        .into_iter()
        .flatten()
        .map(|node| login(&node.node, &node.address))
        .collect();
    Ok(json_response(StatusCode::OK, &json!({ "value": logins })))
}

/// The site's usage and limits.
pub(crate) async fn usages(req: &ApiRequest) -> Result<Response, ApiError> {
    let list = || async {
        let request = ListUsagesRequest::default();
        req.user.calls().usage().list_usages(request).await
    };
    let usages = with_retries(list).await?.usages;
    let counts = usages.iter().filter(|usage| usage.unit == "Count");
    let shown: Vec<Json> = counts.map(wire::usage).collect();
    Ok(json_response(StatusCode::OK, &json!({ "value": shown })))
}
