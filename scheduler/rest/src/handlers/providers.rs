//! Other Azure providers that Batch AI clients use: subscriptions, resource groups and storage
//! accounts.
//!
//! Trainyard has no equivalent of these. Every subscription and every resource group is reported to
//! exist, and a resource group contains the workspaces that were created in it.

use std::collections::BTreeMap;

use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use serde_json::{Value as Json, json};
use trainyard_http::User;
use trainyard_proto::v1::{ProvisioningState, Workspace};

use crate::context::recent::Topic;
use crate::error::ApiError;
use crate::grpc::kinds::{Clusters, FileServers, Jobs, Kind, Workspaces, all_workspaces};
use crate::grpc::retry::with_retries;
use crate::handlers::accounts;
use crate::handlers::operations::json_response;
use crate::handlers::resources::{self, group_of};
use crate::request::ApiRequest;
use crate::wire::{GROUP_TAG, LOCATION, Scope};

/// The default subscription ID.
const SUBSCRIPTION: &str = "00000000-0000-0000-0000-000000000000";
/// The tenant that `az login` is given.
const TENANT: &str = "adfs";
/// The resource group of storage accounts.
pub(crate) const STORAGE_GROUP: &str = "storage";

/// Handles requests outside the Batch AI provider.
pub(crate) async fn answer(req: &ApiRequest) -> Result<Response, ApiError> {
    let lower: Vec<String> = req
        .segments
        .iter()
        .map(|part| part.to_ascii_lowercase())
        .collect();
    let lower: Vec<&str> = lower.iter().map(String::as_str).collect();
    let own = |index: usize| req.segments.get(index).map_or("", String::as_str);
    let ok = |body: &Json| Ok(json_response(StatusCode::OK, body));
    match lower.as_slice() {
        ["tenants"] => ok(&json!({"value": [{"id": "/tenants/adfs", "tenantId": TENANT}]})),
        ["subscriptions"] => ok(&json!({"value": [subscription(SUBSCRIPTION)]})),
        ["subscriptions", _] => ok(&subscription(own(1))),
        ["subscriptions", _, "locations"] => {
            let id = format!("/subscriptions/{}/locations/{LOCATION}", own(1));
            ok(&json!({"value": [{"id": id, "name": LOCATION, "displayName": "Trainyard"}]}))
        }
        ["subscriptions", _, "resourcegroups"] => {
            let workspaces = all_workspaces(&req.user).await?;
            let recent = req.context.recent.keys(req.user.name(), Topic::Group);
            let names = recent.iter().chain([&req.context.settings.resource_group]);
            let names = names
                .map(String::as_str)
                .chain(workspaces.iter().map(|w| group_of(req, w)));
            let names: BTreeMap<String, &str> = names
                .filter(|name| !name.is_empty())
                .map(|name| (name.to_ascii_lowercase(), name))
                .collect();
            let show = |name: &str| group(own(1), name, &location(req, name, &workspaces));
            let groups: Vec<Json> = names.into_values().map(show).collect();
            ok(&json!({ "value": groups }))
        }
        ["subscriptions", _, "resourcegroups", _] => resource_group(req, own(1), own(3)).await,
        ["subscriptions", _, "providers"] => ok(&json!({"value": [provider("Microsoft.BatchAI")]})),
        ["subscriptions", _, "providers", _] | ["subscriptions", _, "providers", _, "register"] => {
            ok(&provider(own(3)))
        }
        [.., "providers", "microsoft.storage", "storageaccounts"] => {
            let accounts = accounts::list(req).await?;
            let accounts = accounts.iter().map(|name| account(own(1), name));
            ok(&json!({"value": accounts.collect::<Vec<_>>()}))
        }
        [
            ..,
            "providers",
            "microsoft.storage",
            "storageaccounts",
            _,
            "listkeys",
        ] => {
            // Storage is bound by its name. No key is needed, and any will do.
            let key = json!({"keyName": "key1", "value": "bm9uZQ==", "permissions": "FULL"});
            ok(&json!({ "keys": [key] }))
        }
        _ => Err(ApiError::missing(
            "InvalidResourceType",
            "Trainyard supports only the resource provider Microsoft.BatchAI",
        )),
    }
}

fn subscription(id: &str) -> Json {
    json!({
        "id": format!("/subscriptions/{id}"),
        "subscriptionId": id,
        "displayName": "Trainyard",
        "state": "Enabled",
        "tenantId": TENANT,
    })
}

/// Always registered: clients would register it and wait.
fn provider(name: &str) -> Json {
    json!({"namespace": name, "registrationState": "Registered", "resourceTypes": []})
}

/// The location that the user last gave a group, else that of its first workspace that has one.
fn location(req: &ApiRequest, group: &str, workspaces: &[Workspace]) -> String {
    let given = req.context.recent.get(req.user.name(), Topic::Group, group);
    given.unwrap_or_else(|| {
        let inside = workspaces
            .iter()
            .filter(|w| group_of(req, w).eq_ignore_ascii_case(group));
        let mut locations = inside.map(|w| w.location.as_str());
        let found = locations.find(|location| !["", LOCATION].contains(location));
        found.unwrap_or(LOCATION).to_owned()
    })
}

fn group(subscription: &str, name: &str, location: &str) -> Json {
    json!({
        "id": format!("/subscriptions/{subscription}/resourceGroups/{name}"),
        "name": name,
        "type": "Microsoft.Resources/resourceGroups",
        "location": location,
        "properties": {"provisioningState": "Succeeded"},
    })
}

async fn resource_group(
    req: &ApiRequest,
    subscription: &str,
    name: &str,
) -> Result<Response, ApiError> {
    let (recent, user) = (&req.context.recent, req.user.name());
    match req.method {
        Method::HEAD => Ok(StatusCode::NO_CONTENT.into_response()),
        Method::GET | Method::PUT | Method::PATCH => {
            let body = if req.method == Method::GET {
                Json::Null
            } else {
                req.json()?
            };
            let location = match body.get("location").and_then(Json::as_str) {
                Some(given) if !given.is_empty() => {
                    recent.set(user, Topic::Group, name, given);
                    given.to_owned()
                }
                // A user without any role may list no workspaces, and the group exists for them
                // too.
                _ => location(
                    req,
                    name,
                    &all_workspaces(&req.user).await.unwrap_or_default(),
                ),
            };
            Ok(json_response(
                StatusCode::OK,
                &group(subscription, name, &location),
            ))
        }
        Method::DELETE => {
            let response = delete_group(req, subscription, name).await?;
            recent.remove(user, Topic::Group, name);
            Ok(response)
        }
        _ => Err(ApiError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "MethodNotAllowed",
            "a resource group can only be created, read and deleted",
        )),
    }
}

/// Deletes the workspaces that programs made in this group, if none of them holds anything any
/// more.
async fn delete_group(
    req: &ApiRequest,
    subscription: &str,
    name: &str,
) -> Result<Response, ApiError> {
    let mut inside = all_workspaces(&req.user).await?;
    inside.retain(|w| group_of(req, w).eq_ignore_ascii_case(name));
    for workspace in &inside {
        let held = match workspace.tags.get(GROUP_TAG) {
            Some(_) => content(&req.user, &workspace.name).await?,
            // The workspace was created outside this API, so do not delete it.
            None => Some(workspace.name.clone()),
        };
        if let Some(held) = held {
            return Err(ApiError::conflict(format!(
                "the resource group {name} still contains {held}; delete that resource first"
            )));
        }
    }
    let scope = Scope {
        subscription: subscription.to_owned(),
        group: name.to_owned(),
    };
    for workspace in inside {
        resources::delete::<Workspaces>(req, &scope, workspace.name).await?;
    }
    Ok(StatusCode::OK.into_response())
}

/// A cluster, file server or job of a workspace. What is being deleted counts as gone.
async fn content(user: &User, workspace: &str) -> Result<Option<String>, ApiError> {
    let jobs = format!("{workspace}/experiments/-");
    Ok(match first::<Clusters>(user, workspace).await? {
        None => match first::<FileServers>(user, workspace).await? {
            None => first::<Jobs>(user, &jobs).await?,
            server => server,
        },
        cluster => cluster,
    })
}

async fn first<K: Kind>(user: &User, parent: &str) -> Result<Option<String>, ApiError> {
    let list = || K::list(user.calls(), parent.to_owned(), 1000, String::new());
    let (page, next) = with_retries(list).await?;
    let mut there = page.iter().map(K::metadata);
    let held = there.find(|metadata| metadata.state != ProvisioningState::Deleting);
    let held = held.map(|metadata| metadata.name.to_owned());
    Ok(held.or_else(|| (!next.is_empty()).then(|| parent.to_owned())))
}

fn account(subscription: &str, name: &str) -> Json {
    let group = format!("/subscriptions/{subscription}/resourceGroups/{STORAGE_GROUP}");
    json!({
        "id": format!("{group}/providers/Microsoft.Storage/storageAccounts/{name}"),
        "name": name,
        "type": "Microsoft.Storage/storageAccounts",
        "location": LOCATION,
        "properties": {},
    })
}
