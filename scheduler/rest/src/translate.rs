//! Pure functions that convert Batch AI request bodies to the messages of the gRPC services.
//!
//! Every SDK sends fields that have no meaning on your own machines, and programs cannot omit them.
//! Dropped fields are logged at debug level. A field whose effect a program would miss is rejected
//! instead.

use serde_json::{Map, Value as Json, json};
use trainyard_proto::v1::{
    Cluster, FileServer, ImageReference, JobSpec, Node, NodeClass, ScaleSettings,
    UserAccountSettings, VirtualMachineConfiguration,
};
use trainyard_shared::file::{self, Format};
use trainyard_shared::names::last_segment;

use crate::error::ApiError;
use crate::settings::Settings;
use crate::wire::ASKED;

/// The file name that the parser gets for a request body. Clients see only field paths.
const BODY: &str = "body";
/// Where Batch AI mounted the volumes of clusters. Some programs name it, and not the variable.
const MOUNTS: &str = "/mnt/batch/tasks/shared/LS_root/mounts";
/// Most classes that are named in an error.
const MAX_NAMED: usize = 10;

/// The site's nodes and classes, as far as the caller may see them.
#[derive(Debug, Default)]
pub(crate) struct Hosts {
    pub(crate) nodes: Vec<Node>,
    /// `None`: not known.
    pub(crate) classes: Option<Vec<NodeClass>>,
}

/// A job, as its body describes it.
pub(crate) fn job(mut body: Json) -> Result<JobSpec, ApiError> {
    if let Some(properties) = properties(&mut body) {
        if let Some(volumes) = properties.get_mut("mountVolumes") {
            clean_mounts(volumes);
        }
        if properties.contains_key(file::SWEEP) {
            let text = "this API creates one job at a time; use `trainyard job create` for sweeps";
            return Err(ApiError::field(file::SWEEP, text));
        }
    }
    let text = body.to_string().replace(MOUNTS, "$AZ_BATCHAI_MOUNT_ROOT");
    let spec = file::job_file(BODY, &text, Format::Json)?.message;
    if spec.cluster.is_none() {
        let text = "required; write the ID of a cluster";
        return Err(ApiError::field("cluster.id", text));
    }
    Ok(spec)
}

/// Converts a cluster request. The original values are kept in an annotation, so that responses can
/// return them.
pub(crate) fn cluster(
    mut body: Json,
    settings: &Settings,
    hosts: &Hosts,
) -> Result<Cluster, ApiError> {
    let mut asked = Map::new();
    if let Some(properties) = properties(&mut body) {
        for key in [
            "vmSize",
            "userAccountSettings",
            "virtualMachineConfiguration",
            "subnet",
        ] {
            let value = properties.remove(key).filter(|value| !value.is_null());
            asked.extend(value.map(|value| (key.to_owned(), value)));
        }
        if let Some(Json::Object(setup)) = properties.get_mut("nodeSetup") {
            drop_keys(setup, &["performanceCountersSettings"]);
            if let Some(volumes) = setup.get_mut("mountVolumes") {
                clean_mounts(volumes);
            }
        }
    }
    let mut cluster = file::cluster_file(BODY, &body.to_string(), Format::Json)?.message;
    cluster.vm_size = size(text(asked.get("vmSize"), "vmSize")?, settings, hosts)?;
    if let Some(account) = asked.get_mut("userAccountSettings") {
        let name = text(
            account.get("adminUserName"),
            "userAccountSettings.adminUserName",
        )?;
        cluster.user_account_settings =
            user(name, settings, hosts).map(|name| UserAccountSettings {
                admin_user_name: name,
                ..UserAccountSettings::default()
            });
        // Passwords and keys are dropped.
        *account = json!({ "adminUserName": name });
    }
    let reference = asked
        .get("virtualMachineConfiguration")
        .and_then(|configuration| configuration.get("imageReference"));
    if let Some(reference) = reference {
        cluster.virtual_machine_configuration =
            image(reference, hosts).map(|image| VirtualMachineConfiguration {
                image_reference: Some(image),
            });
    }
    let asked = Json::Object(asked).to_string();
    cluster.annotations.insert(ASKED.to_owned(), asked);
    Ok(cluster)
}

/// Converts the body of a resize request.
pub(crate) fn scale_settings(body: Json) -> Result<ScaleSettings, ApiError> {
    let settings = body.pointer("/properties/scaleSettings");
    let settings = settings.cloned().unwrap_or_default();
    let body = json!({ "scaleSettings": settings }).to_string();
    let cluster = file::cluster_file(BODY, &body, Format::Json)?.message;
    cluster.scale_settings.ok_or_else(|| {
        let text = "required; only the scale settings of a cluster can be changed";
        ApiError::field("scaleSettings", text)
    })
}

/// A file server, as its body describes it: always a managed one.
pub(crate) fn file_server(
    mut body: Json,
    settings: &Settings,
    hosts: &Hosts,
) -> Result<FileServer, ApiError> {
    let mut asked = Map::new();
    if let Some(properties) = properties(&mut body) {
        drop_keys(properties, &["subnet"]);
        if let Some(ssh) = properties.remove("sshConfiguration") {
            let name = ssh.pointer("/userAccountSettings/adminUserName");
            let account = json!({"userAccountSettings": {"adminUserName": name}});
            asked.insert("sshConfiguration".to_owned(), account);
        }
        let named = properties.get("vmSize").cloned();
        asked.extend(named.map(|named| ("vmSize".to_owned(), named)));
        if let Some(Json::Object(disks)) = properties.get_mut("dataDisks") {
            drop_keys(disks, &["storageAccountType", "cachingType"]);
        }
        let class = size(text(properties.get("vmSize"), "vmSize")?, settings, hosts)?;
        properties.insert("vmSize".to_owned(), class.into());
    }
    let mut server = file::file_server_file(BODY, &body.to_string(), Format::Json)?.message;
    let asked = Json::Object(asked).to_string();
    server.annotations.insert(ASKED.to_owned(), asked);
    Ok(server)
}

fn properties(body: &mut Json) -> Option<&mut Map<String, Json>> {
    body.get_mut("properties")?.as_object_mut()
}

fn drop_keys(object: &mut Map<String, Json>, keys: &[&str]) {
    for key in keys {
        if object.remove(*key).is_some() {
            tracing::debug!("ignoring the request field {key}, which has no meaning in Trainyard");
        }
    }
}

/// Keys of storage accounts are dropped by the reader of files already.
fn clean_mounts(volumes: &mut Json) {
    for (list, keys) in [
        ("azureFileShares", ["fileMode", "directoryMode"].as_slice()),
        ("azureBlobFileSystems", &["mountOptions"]),
    ] {
        let mounts = volumes.get_mut(list).and_then(Json::as_array_mut);
        for mount in mounts.into_iter().flatten() {
            if let Some(mount) = mount.as_object_mut() {
                drop_keys(mount, keys);
            }
        }
    }
}

/// An optional string field. Missing or null gives an empty string.
fn text<'a>(value: Option<&'a Json>, field: &str) -> Result<&'a str, ApiError> {
    match value {
        None | Some(Json::Null) => Ok(""),
        Some(Json::String(text)) => Ok(text),
        Some(_) => Err(ApiError::field(field, "must be a string")),
    }
}

/// Maps a VM size to a node class. An unknown size is rejected, because its cluster would never get
/// nodes.
fn size(asked: &str, settings: &Settings, hosts: &Hosts) -> Result<String, ApiError> {
    if let Some(class) = settings.size(asked) {
        return Ok(class.to_owned());
    }
    let Some(classes) = hosts.classes.as_ref().filter(|_| !asked.is_empty()) else {
        return Ok(asked.to_owned());
    };
    let names = |class: &NodeClass| {
        let aliases = class.aliases.iter().map(String::as_str);
        aliases
            .chain([last_segment(&class.name)])
            .any(|name| name.eq_ignore_ascii_case(asked))
    };
    if classes.iter().any(names) {
        return Ok(asked.to_owned());
    }
    if let Some(class) = settings.any_size() {
        return Ok(class.to_owned());
    }
    let known: Vec<&str> = classes
        .iter()
        .take(MAX_NAMED)
        .map(|class| last_segment(&class.name))
        .collect();
    let known = if known.is_empty() {
        "no nodes yet".to_owned()
    } else {
        format!("nodes of {}", known.join(", "))
    };
    Err(ApiError::field(
        "vmSize",
        format!(
            "no node has the size {asked}; there are {known}. An administrator can add this size as an alias of a node class, or map \
             it to a class in batchai.sizes"
        ),
    ))
}

/// The user that jobs run as, where the nodes have one for this name.
fn user(asked: &str, settings: &Settings, hosts: &Hosts) -> Option<String> {
    if let Some(user) = settings.user(asked) {
        return Some(user.to_owned()).filter(|user| !user.is_empty());
    }
    let mut users = hosts
        .nodes
        .iter()
        .filter_map(|node| node.inventory.as_ref());
    let is_known = users.any(|host| host.task_users.iter().any(|user| user == asked));
    is_known.then(|| asked.to_owned())
}

/// The image that nodes must have, where some node has it.
fn image(reference: &Json, hosts: &Hosts) -> Option<ImageReference> {
    let field = |key: &str| reference[key].as_str().unwrap_or_default();
    let asked = ImageReference {
        publisher: field("publisher").to_owned(),
        offer: field("offer").to_owned(),
        sku: field("sku").to_owned(),
        version: field("version").to_owned(),
        virtual_machine_image_id: field("virtualMachineImageId").to_owned(),
    };
    let fits = |image: &ImageReference| {
        let same = |asked: &str, has: &str| asked.is_empty() || asked.eq_ignore_ascii_case(has);
        same(&asked.publisher, &image.publisher)
            && same(&asked.offer, &image.offer)
            && same(&asked.sku, &image.sku)
            && (asked.version == "latest" || same(&asked.version, &image.version))
            && same(
                &asked.virtual_machine_image_id,
                &image.virtual_machine_image_id,
            )
    };
    let mut images = hosts
        .nodes
        .iter()
        .filter_map(|node| node.inventory.as_ref()?.image.as_ref());
    images.any(fits).then_some(asked)
}

#[cfg(test)]
mod tests {
    use super::*;
    use trainyard_proto::v1::Inventory;

    fn hosts() -> Hosts {
        let inventory = Inventory {
            task_users: vec!["trainyard".to_owned(), "alice".to_owned()],
            image: Some(ImageReference {
                publisher: "Debian".to_owned(),
                offer: "Debian".to_owned(),
                sku: "12".to_owned(),
                version: "12.5".to_owned(),
                ..ImageReference::default()
            }),
            ..Inventory::default()
        };
        Hosts {
            nodes: vec![Node {
                inventory: Some(inventory),
                ..Node::default()
            }],
            classes: Some(vec![NodeClass {
                name: "nodeClasses/gpu-4".to_owned(),
                aliases: vec!["STANDARD_NC24".to_owned()],
                ..NodeClass::default()
            }]),
        }
    }

    /// As the SDK sends it.
    fn body(size: &str, user: &str) -> Json {
        json!({"properties": {
            "vmSize": size, "vmPriority": "dedicated",
            "scaleSettings": {"manual": {"targetNodeCount": 1, "nodeDeallocationOption": "requeue"}},
            "virtualMachineConfiguration": {"imageReference": {"publisher": "Canonical", "offer": "UbuntuServer", "sku": "16.04-LTS", "version": "latest"}},
            "nodeSetup": {"mountVolumes": {"azureFileShares": [{
                "accountName": "a", "azureFileUrl": "https://a.file.core.windows.net/s", "credentials": {"accountKey": "secret"},
                "relativeMountPath": "afs", "fileMode": "0777", "directoryMode": "0777"}],
                "azureBlobFileSystems": [{"accountName": "a", "containerName": "c", "credentials": {"accountKey": "secret"},
                "relativeMountPath": "bfs", "mountOptions": "--file-cache-timeout-in-seconds=120"}]}},
            "subnet": {"id": "/subscriptions/s/x"},
            "userAccountSettings": {"adminUserName": user, "adminUserPassword": "secret", "adminUserSshPublicKey": "ssh-rsa AAAA"},
        }})
    }

    #[test]
    fn a_typical_sdk_request_gives_a_cluster_that_gets_nodes() {
        let made = cluster(
            body("standard_nc24", "demoUser"),
            &Settings::default(),
            &hosts(),
        );
        let made = made.unwrap();
        assert_eq!(made.vm_size, "standard_nc24");
        // No node has such a user or image.
        assert_eq!(made.user_account_settings, None);
        assert_eq!(made.virtual_machine_configuration, None);
        assert_eq!(made.subnet, None);
        let asked = &made.annotations[ASKED];
        assert!(
            asked.contains("demoUser") && asked.contains("UbuntuServer"),
            "{asked}"
        );
        assert!(!format!("{made:?}").contains("secret"));
        assert!(trainyard_shared::validate::cluster(&made).is_empty());
    }

    #[test]
    fn a_user_and_image_that_nodes_have_are_kept() {
        let mut body = body("gpu-4", "alice");
        body["properties"]["virtualMachineConfiguration"]["imageReference"] =
            json!({"publisher": "debian", "offer": "debian", "sku": "12", "version": "latest"});
        let made = cluster(body, &Settings::default(), &hosts()).unwrap();
        let user = made.user_account_settings.unwrap();
        assert_eq!(user.admin_user_name, "alice");
        assert!(made.virtual_machine_configuration.is_some());
    }

    #[test]
    fn a_size_is_known_or_mapped_or_refused() {
        let mut settings = Settings::default();
        let size = |name: &str, settings: &Settings| size(name, settings, &hosts());
        let error = size("STANDARD_D1", &settings).unwrap_err().to_json();
        assert_eq!(error["error"]["target"], "vmSize");
        assert!(error.to_string().contains("gpu-4"), "{error}");
        settings
            .sizes
            .insert("STANDARD_NC6".to_owned(), "gpu-1".to_owned());
        assert_eq!(size("standard_nc6", &settings).unwrap(), "gpu-1");
        assert!(size("STANDARD_D1", &settings).is_err());
        settings.sizes.insert("*".to_owned(), String::new());
        assert_eq!(size("STANDARD_D1", &settings).unwrap(), "");
        assert_eq!(size("gpu-4", &settings).unwrap(), "gpu-4");
    }

    #[test]
    fn a_job_keeps_what_it_needs() {
        let body = json!({"properties": {
            "cluster": {"id": "/subscriptions/s/resourceGroups/g/providers/Microsoft.BatchAI/workspaces/w/clusters/c"},
            "nodeCount": 1, "schedulingPriority": "normal", "stdOutErrPathPrefix": "$AZ_BATCHAI_JOB_MOUNT_ROOT/afs", "toolType": "custom",
            "customToolkitSettings": {"commandLine": "true"}, "constraints": {"maxWallClockTime": "PT600S"},
            "mountVolumes": body("", "")["properties"]["nodeSetup"]["mountVolumes"],
        }});
        let spec = job(body.clone()).unwrap();
        assert_eq!(
            spec.constraints
                .unwrap()
                .max_wall_clock_time
                .unwrap()
                .seconds,
            600
        );
        assert!(!format!("{:?}", spec.mount_volumes).contains("secret"));
        let mut fixed = body.clone();
        fixed["properties"]["stdOutErrPathPrefix"] =
            "/mnt/batch/tasks/shared/LS_root/mounts/bfs".into();
        assert_eq!(
            job(fixed).unwrap().std_out_err_path_prefix,
            "$AZ_BATCHAI_MOUNT_ROOT/bfs"
        );
        let mut without = body.clone();
        without["properties"]["cluster"] = Json::Null;
        let error = job(without).unwrap_err().to_json();
        assert_eq!(error["error"]["target"], "cluster.id");
        let mut vault = body;
        vault["properties"]["secrets"] = json!([{"name": "S", "valueSecretReference": {"sourceVault": {"id": "v"}, "secretUrl": "https://v"}}]);
        assert!(job(vault).is_err());
    }

    #[test]
    fn a_file_server_is_a_directory_of_a_node() {
        let body = json!({"properties": {
            "vmSize": "STANDARD_NC24",
            "sshConfiguration": {"userAccountSettings": {"adminUserName": "u", "adminUserPassword": "secret"}},
            "dataDisks": {"diskSizeInGB": 10, "diskCount": 2, "storageAccountType": "Standard_LRS", "cachingType": "none"},
            "subnet": {"id": "x"},
        }});
        let server = file_server(body, &Settings::default(), &hosts()).unwrap();
        assert!(format!("{server:?}").contains("disk_count: 2"));
        assert!(!format!("{server:?}").contains("secret"));
        assert!(server.annotations[ASKED].contains("STANDARD_NC24"));
    }
}
