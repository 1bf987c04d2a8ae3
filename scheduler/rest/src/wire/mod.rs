//! Pure functions that convert resources to Batch AI's JSON format.
//!
//! Clients read some keys without checking for them, so those keys are always present; other keys
//! must be absent when they are empty. A response must never contain a secret.

mod cluster;
mod job;

use std::collections::BTreeMap;

use serde_json::{Map, Value as Json, json};
use trainyard_proto::v1::{Experiment, FileServer, ProvisioningState, Usage, Workspace};
use trainyard_shared::job::bindings::share_of_url;
use trainyard_shared::names::last_segment;
use trainyard_shared::text::json::to_json;

pub(crate) use cluster::cluster;
pub(crate) use job::job;

/// A JSON object.
pub(crate) type Object = Map<String, Json>;

/// Tag that keeps the resource group of a workspace that was made by REST.
pub(crate) const GROUP_TAG: &str = "batchai:resource-group";
/// Tag that keeps the storage accounts of a workspace's deleted jobs and clusters, separated by
/// commas.
pub(crate) const ACCOUNTS_TAG: &str = "batchai:storage-accounts";
/// Tags that clients neither see nor replace.
pub(crate) const OWN_TAGS: [&str; 2] = [GROUP_TAG, ACCOUNTS_TAG];
/// Storage account of a container that names none. SDKs refuse to send a mount without an account.
pub(crate) const DEFAULT_ACCOUNT: &str = "trainyard";
/// The annotation that stores, as JSON, request fields that Trainyard does not use, so that
/// responses can return them.
pub(crate) const ASKED: &str = "batchai";
/// The default location.
pub(crate) const LOCATION: &str = "local";
/// Output-only keys, which are ignored when requests are compared.
const READ_ONLY: [&str; 15] = [
    "allocationState",
    "allocationStateTransitionTime",
    "creationTime",
    "currentNodeCount",
    "errors",
    "executionInfo",
    "executionState",
    "executionStateTransitionTime",
    "experimentName",
    "jobOutputDirectoryPathSegment",
    "mountSettings",
    "nodeStateCounts",
    "provisioningState",
    "provisioningStateTransitionTime",
    "toolType",
];

/// The Azure subscription and resource group of a resource. Neither has a counterpart in Trainyard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Scope {
    /// Echoed from the request.
    pub(crate) subscription: String,
    /// The workspace's resource group.
    pub(crate) group: String,
}

impl Scope {
    /// The full Azure resource ID, which clients parse and send back.
    pub(crate) fn id(&self, name: &str) -> String {
        format!(
            "/subscriptions/{}/resourceGroups/{}/providers/Microsoft.BatchAI/{name}",
            self.subscription, self.group
        )
    }
}

/// A message as an object, in the keys of Batch AI.
fn object<M: prost::Name>(message: &M) -> Object {
    match to_json(message) {
        Json::Object(object) => object,
        _ => Object::new(),
    }
}

/// `id`, `name` and `type` around the properties.
fn resource(name: &str, scope: &Scope, mut properties: Object) -> Object {
    // Provisioning is instant.
    if let Some(time) = properties.get("creationTime").cloned() {
        default(&mut properties, "provisioningStateTransitionTime", time);
    }
    let collections: Vec<String> = name
        .split('/')
        .step_by(2)
        .map(str::to_ascii_lowercase)
        .collect();
    let mut resource = Object::new();
    resource.insert("id".to_owned(), scope.id(name).into());
    resource.insert("name".to_owned(), last_segment(name).into());
    let kind = format!("Microsoft.BatchAI/{}", collections.join("/"));
    resource.insert("type".to_owned(), kind.into());
    resource.insert("properties".to_owned(), Json::Object(properties));
    resource
}

/// The request fields stored in the [`ASKED`] annotation.
fn asked_for(annotations: &BTreeMap<String, String>) -> Object {
    let asked = annotations.get(ASKED);
    let asked = asked.and_then(|text| serde_json::from_str(text).ok());
    asked.unwrap_or_default()
}

/// Keeps these keys.
fn pick(mut from: Object, keys: &[&str]) -> Object {
    let mut picked = Object::new();
    for key in keys {
        if let Some(value) = from.remove(*key) {
            picked.insert((*key).to_owned(), value);
        }
    }
    picked
}

/// Sets a key that is missing.
fn default(object: &mut Object, key: &str, value: impl Into<Json>) {
    object.entry(key).or_insert_with(|| value.into());
}

pub(crate) fn workspace(workspace: &Workspace, scope: &Scope) -> Json {
    const KEYS: [&str; 2] = ["creationTime", "provisioningState"];
    let properties = pick(object(workspace), &KEYS);
    let mut shown = resource(&workspace.name, scope, properties);
    let location = match workspace.location.as_str() {
        "" => LOCATION,
        location => location,
    };
    shown.insert("location".to_owned(), location.into());
    let tags = workspace
        .tags
        .iter()
        .filter(|(key, _)| !OWN_TAGS.contains(&key.as_str()));
    let tags: Object = tags
        .map(|(key, value)| (key.clone(), value.as_str().into()))
        .collect();
    shown.insert("tags".to_owned(), Json::Object(tags));
    Json::Object(shown)
}

pub(crate) fn experiment(experiment: &Experiment, scope: &Scope) -> Json {
    const KEYS: [&str; 2] = ["creationTime", "provisioningState"];
    let properties = pick(object(experiment), &KEYS);
    Json::Object(resource(&experiment.name, scope, properties))
}

pub(crate) fn file_server(server: &FileServer, scope: &Scope) -> Json {
    const KEYS: [&str; 5] = [
        "creationTime",
        "errors",
        "provisioningState",
        "provisioningStateTransitionTime",
        "mountSettings",
    ];
    let mut shown = object(server);
    let managed = shown.remove("managed");
    let mut properties = pick(shown, &KEYS);
    if let Some(Json::Object(managed)) = managed {
        properties.extend(pick(managed, &["vmSize", "dataDisks"]));
    }
    if server.provisioning_state() == ProvisioningState::Failed {
        properties.insert("provisioningState".to_owned(), "failed".into());
    }
    properties.extend(asked_for(&server.annotations));
    default(&mut properties, "vmSize", "");
    default(&mut properties, "sshConfiguration", json!({}));
    Json::Object(resource(&server.name, scope, properties))
}

/// One limit and what is used of it, in whole numbers.
pub(crate) fn usage(usage: &Usage) -> Json {
    // Means unlimited. Clients would show an absent limit as 0.
    const NO_LIMIT: f64 = 2_147_483_647.0;
    let name = trainyard_shared::text::shorten::capital(&usage.name);
    json!({
        "unit": "Count",
        "currentValue": usage.current_value.round() as i64,
        "limit": usage.limit.unwrap_or(NO_LIMIT).round() as i64,
        "name": {"value": name, "localizedValue": name},
    })
}

/// Mounts as clients expect them: with empty credentials, and ids that can be sent back. `all`:
/// with the empty lists, over which helpers of Batch AI iterate.
fn mounts(mounts: &mut Json, scope: &Scope, all: bool) {
    let Json::Object(lists) = mounts else {
        return;
    };
    for key in ["azureFileShares", "azureBlobFileSystems"] {
        for mount in items(lists, key) {
            mount.insert("credentials".to_owned(), json!({}));
            let url = mount.get("azureFileUrl").and_then(Json::as_str);
            let account = url
                .and_then(share_of_url)
                .map_or(DEFAULT_ACCOUNT, |(account, _)| account);
            let account = account.to_owned();
            default(mount, "accountName", account);
            if key == "azureFileShares" {
                default(mount, "fileMode", "0777");
                default(mount, "directoryMode", "0777");
            }
        }
    }
    for mount in items(lists, "fileServers") {
        if let Some(id) = mount.get_mut("fileServer").and_then(|s| s.get_mut("id")) {
            whole_id(id, scope);
        }
    }
    if all {
        for key in [
            "azureFileShares",
            "azureBlobFileSystems",
            "fileServers",
            "unmanagedFileSystems",
        ] {
            default(lists, key, json!([]));
        }
    }
}

/// The objects in a list; none if there is no such list.
fn items<'a>(object: &'a mut Object, key: &str) -> impl Iterator<Item = &'a mut Object> {
    let list = object.get_mut(key).and_then(Json::as_array_mut);
    list.into_iter().flatten().filter_map(Json::as_object_mut)
}

/// Expands a resource name to a full ID. An ID that a client sent is unchanged.
fn whole_id(id: &mut Json, scope: &Scope) {
    if let Some(name) = id.as_str().filter(|name| name.starts_with("workspaces/")) {
        *id = scope.id(name).into();
    }
}

/// Removes everything but the name from each secret.
fn without_values(object: &mut Object) {
    for secret in items(object, "secrets") {
        secret.retain(|key, _| key == "name");
    }
}

/// Strips output-only fields, so that a resource can be compared with a repeated request.
pub(crate) fn asked(mut shown: Json) -> Json {
    if let Some(Json::Object(properties)) = shown.get_mut("properties") {
        properties.retain(|key, _| !READ_ONLY.contains(&key.as_str()));
    }
    if let Some(Json::Object(task)) = shown.pointer_mut("/properties/nodeSetup/setupTask") {
        task.remove("stdOutErrPathSuffix");
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost_types::Timestamp;
    use trainyard_proto::v1::file_server::Kind;
    use trainyard_proto::v1::{DataDisks, ManagedFileServer, MountSettings};

    pub(super) fn scope() -> Scope {
        Scope {
            subscription: "s".to_owned(),
            group: "g".to_owned(),
        }
    }

    #[test]
    fn workspace_tags_and_location_are_outside_its_properties() {
        let tags = [(GROUP_TAG, "g"), ("team", "blue")];
        let tags = tags.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let made = Workspace {
            name: "workspaces/w".to_owned(),
            tags: tags.into(),
            location: "eastus".to_owned(),
            allow_root: true,
            creation_time: Some(Timestamp {
                seconds: 1_528_353_758,
                nanos: 235_000_000,
            }),
            provisioning_state: ProvisioningState::Succeeded.into(),
            ..Workspace::default()
        };
        assert_eq!(
            workspace(&made, &scope()),
            json!({
                "id": "/subscriptions/s/resourceGroups/g/providers/Microsoft.BatchAI/workspaces/w",
                "name": "w",
                "type": "Microsoft.BatchAI/workspaces",
                "properties": {
                    "creationTime": "2018-06-07T06:42:38.235Z",
                    "provisioningState": "succeeded",
                    "provisioningStateTransitionTime": "2018-06-07T06:42:38.235Z",
                },
                "location": "eastus",
                "tags": {"team": "blue"},
            })
        );
    }

    #[test]
    fn usages_are_whole_numbers() {
        let used = Usage {
            name: "runningJobs".to_owned(),
            unit: "Count".to_owned(),
            current_value: 2.0,
            ..Usage::default()
        };
        let name = json!({"value": "RunningJobs", "localizedValue": "RunningJobs"});
        assert_eq!(
            usage(&used),
            json!({"unit": "Count", "currentValue": 2, "limit": 2_147_483_647, "name": name})
        );
    }

    #[test]
    fn a_file_server_says_how_to_mount_it() {
        let server = FileServer {
            name: "workspaces/w/fileServers/nfs".to_owned(),
            kind: Some(Kind::Managed(ManagedFileServer {
                vm_size: "STANDARD_D2".to_owned(),
                data_disks: Some(DataDisks {
                    disk_size_in_gb: 10,
                    disk_count: 2,
                    ..DataDisks::default()
                }),
                ..ManagedFileServer::default()
            })),
            mount_settings: Some(MountSettings {
                mount_point: "/mnt/data".to_owned(),
                file_server_public_ip: "10.0.0.4".to_owned(),
                file_server_internal_ip: "10.0.0.4".to_owned(),
                ..MountSettings::default()
            }),
            provisioning_state: ProvisioningState::Succeeded.into(),
            ..FileServer::default()
        };
        let shown = file_server(&server, &scope());
        assert_eq!(shown["type"], "Microsoft.BatchAI/workspaces/fileservers");
        assert_eq!(
            shown["properties"],
            json!({
                "provisioningState": "succeeded",
                "mountSettings": {"mountPoint": "/mnt/data", "fileServerPublicIP": "10.0.0.4", "fileServerInternalIP": "10.0.0.4"},
                "vmSize": "STANDARD_D2",
                "dataDisks": {"diskSizeInGB": 10, "diskCount": 2},
                "sshConfiguration": {},
            })
        );
    }
}
