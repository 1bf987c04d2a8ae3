//! The kinds of resource in a site file: their names, their checks, and the form in which they are
//! compared and exported.

use prost::{Message, Name};
use serde_json::{Map, Value};
use trainyard_proto::v1::{
    Cluster, FileServer, IdleExemption, IdleGpuPolicy, NodeClass, Quota, SchedulingPolicy,
    SetupTask, SiteGroup, SiteUser, UserLimits, VmPriority, Workspace, file_server,
};
use trainyard_shared::job::remote_storage;
use trainyard_shared::names::{
    GroupName, NameError, NodeClassName, UserName, WorkspaceName, check_id, last_segment,
};
use trainyard_shared::text::json::to_json;
use trainyard_shared::validate::{self, FieldViolation, violation};

use super::roles;

/// Longest description of a user, in bytes.
const MAX_DESCRIPTION: usize = 1_000;

/// An entry of one of the file's lists.
pub(super) trait Kind: Message + Name + Default + Clone {
    /// Key of the list.
    const LIST: &'static str;
    /// Keys that keep their value when the file omits them, even with `--prune`. Immutable keys
    /// always do.
    const KEPT: &'static [&'static str] = &[];

    /// Whether the key can be changed after the creation.
    fn is_mutable(_key: &str) -> bool {
        true
    }
    /// The short name.
    fn id(&self) -> &str;
    /// The resource name.
    fn resource(&self) -> String {
        format!("{}/{}", Self::LIST, self.id())
    }
    /// Shortens the entry's name and its references. Fails if the name is not valid.
    fn shorten(&mut self) -> Result<(), String>;
    /// Takes from the existing resource what a file cannot say or need not say.
    fn complete(&mut self, _current: &Self) {}
    /// What is wrong with the entry, apart from its name and references.
    fn violations(&self, is_new: bool) -> Vec<FieldViolation>;
    /// The settings alone, without secrets and runtime state. Equal for entries that mean the same.
    fn canonical(&self) -> Self;

    /// The canonical form as a file has it.
    fn json(&self) -> Map<String, Value> {
        let mut json = to_json(&self.canonical());
        // A file must have these keys even if they are 0.
        for (object, key) in [
            ("/scaleSettings/manual", "targetNodeCount"),
            ("/scaleSettings/autoScale", "minimumNodeCount"),
        ] {
            if let Some(Value::Object(object)) = json.pointer_mut(object) {
                object.entry(key).or_insert(0.into());
            }
        }
        match json {
            Value::Object(map) => map,
            _ => Map::new(),
        }
    }
}

/// The entry with this short name.
pub(super) fn find<'a, K: Kind>(list: &'a [K], id: &str) -> Option<&'a K> {
    list.iter().find(|it| it.id() == id)
}

/// The workspace in a short name such as `vision/gpu`.
pub(super) fn workspace_of(id: &str) -> &str {
    id.split('/').next().unwrap_or(id)
}

/// Whether the exemption is for one job. Those end with their job, so they are runtime state.
pub(super) fn is_for_job(exemption: &IdleExemption) -> bool {
    exemption.name.contains("/jobs/")
}

pub(super) fn setup_task(cluster: &mut Cluster) -> Option<&mut SetupTask> {
    cluster.node_setup.as_mut()?.setup_task.as_mut()
}

fn strip(name: &mut String, collection: &str) {
    if let Some(id) = name.strip_prefix(collection) {
        *name = id.to_owned();
    }
}

fn checked<T>(id: &str, new: impl Fn(&str) -> Result<T, NameError>) -> Result<(), String> {
    match id {
        "" => Err("required; give the entry a name".to_owned()),
        id => new(id).map(drop).map_err(|error| error.to_string()),
    }
}

/// Shortens the name of a resource in a workspace to `WORKSPACE/NAME`.
fn shorten_child(name: &mut String, collection: &str, kind: &'static str) -> Result<(), String> {
    let parts: Vec<&str> = name.split('/').collect();
    let (workspace, id) = match parts[..] {
        [workspace, id] => (workspace, id),
        ["workspaces", workspace, middle, id] if middle == collection => (workspace, id),
        _ => return Err("write the name as WORKSPACE/NAME, such as vision/main".to_owned()),
    };
    checked(workspace, WorkspaceName::new)?;
    checked(id, |id| check_id(kind, id))?;
    *name = format!("{workspace}/{id}");
    Ok(())
}

fn child(id: &str, collection: &str) -> String {
    let (workspace, id) = (workspace_of(id), last_segment(id));
    format!("workspaces/{workspace}/{collection}/{id}")
}

/// `None` for a message that sets nothing.
fn non_empty<M: Default + PartialEq>(message: Option<M>) -> Option<M> {
    message.filter(|it| *it != M::default())
}

fn sorted(list: &[String]) -> Vec<String> {
    let mut list = list.to_vec();
    list.sort();
    list.dedup();
    list
}

/// The entries of a list that repeat an earlier one.
pub(super) fn repeated(key: &str, list: &[String]) -> Vec<FieldViolation> {
    let entries = list.iter().enumerate();
    entries
        .filter(|(index, it)| list[..*index].contains(it))
        .map(|(index, it)| {
            let message = format!("{it} is listed twice; keep one of the two");
            violation(format!("{key}[{index}]"), message)
        })
        .collect()
}

fn role_violations(list: &[String]) -> Vec<FieldViolation> {
    let mut found = repeated("roles", list);
    for (index, role) in list.iter().enumerate() {
        if let Err(message) = roles::parse(role) {
            found.push(violation(format!("roles[{index}]"), message));
        }
    }
    found
}

impl Kind for NodeClass {
    const LIST: &'static str = "nodeClasses";

    fn is_mutable(_key: &str) -> bool {
        false
    }
    fn id(&self) -> &str {
        &self.name
    }
    fn shorten(&mut self) -> Result<(), String> {
        strip(&mut self.name, "nodeClasses/");
        checked(&self.name, NodeClassName::new)
    }
    fn violations(&self, _is_new: bool) -> Vec<FieldViolation> {
        validate::node_class(self)
    }
    fn canonical(&self) -> Self {
        Self {
            name: self.name.clone(),
            aliases: sorted(&self.aliases),
            r#match: self.r#match.clone(),
            ..Self::default()
        }
    }
}

impl Kind for Workspace {
    const LIST: &'static str = "workspaces";
    // The schedulers choose their defaults.
    const KEPT: &'static [&'static str] = &["retention", "defaultStorage", "defaultCluster"];

    fn is_mutable(key: &str) -> bool {
        key != "location"
    }
    fn id(&self) -> &str {
        &self.name
    }
    fn shorten(&mut self) -> Result<(), String> {
        strip(&mut self.name, "workspaces/");
        checked(&self.name, WorkspaceName::new)?;
        let Some(cluster) = self.default_cluster.as_mut().filter(|it| !it.is_empty()) else {
            return Ok(());
        };
        if !cluster.contains('/') {
            *cluster = format!("{}/{cluster}", self.name);
        }
        shorten_child(cluster, "clusters", "cluster")
            .map_err(|why| format!("defaultCluster: {why}"))
    }
    fn violations(&self, _is_new: bool) -> Vec<FieldViolation> {
        validate::workspace(self)
    }
    fn canonical(&self) -> Self {
        let mut it = Self {
            name: self.name.clone(),
            tags: self.tags.clone(),
            location: self.location.clone(),
            storage_bindings: self.storage_bindings.clone(),
            image_bindings: self.image_bindings.clone(),
            default_storage: self.default_storage.clone().filter(|name| !name.is_empty()),
            default_cluster: self.default_cluster.clone().filter(|name| !name.is_empty()),
            allow_root: self.allow_root,
            retention: self.retention,
            weight: self.weight,
            guaranteed_nodes: self.guaranteed_nodes,
            ..Self::default()
        };
        for (_, remote) in remote_storage::in_bindings(&mut it.storage_bindings) {
            remote.credentials = None;
        }
        it.storage_bindings.sort_by(|a, b| a.share.cmp(&b.share));
        it.image_bindings.sort_by(|a, b| a.image.cmp(&b.image));
        it
    }
}

impl Kind for FileServer {
    const LIST: &'static str = "fileServers";

    fn is_mutable(_key: &str) -> bool {
        false
    }
    fn id(&self) -> &str {
        &self.name
    }
    fn resource(&self) -> String {
        child(&self.name, "fileServers")
    }
    fn shorten(&mut self) -> Result<(), String> {
        if let Some(file_server::Kind::Managed(managed)) = &mut self.kind {
            strip(&mut managed.node, "nodes/");
        }
        shorten_child(&mut self.name, "fileServers", "file server")
    }
    fn complete(&mut self, current: &Self) {
        // The scheduler chose the node.
        if let Some(file_server::Kind::Managed(wanted)) = &mut self.kind
            && let Some(file_server::Kind::Managed(current)) = &current.kind
            && wanted.node.is_empty()
        {
            wanted.node.clone_from(&current.node);
        }
    }
    fn violations(&self, _is_new: bool) -> Vec<FieldViolation> {
        validate::file_server(self)
    }
    fn canonical(&self) -> Self {
        Self {
            name: self.name.clone(),
            kind: self.kind.clone(),
            annotations: self.annotations.clone(),
            ..Self::default()
        }
    }
}

impl Kind for Cluster {
    const LIST: &'static str = "clusters";
    // Its default of no nodes would stop the cluster's jobs.
    const KEPT: &'static [&'static str] = &["scaleSettings"];

    fn is_mutable(key: &str) -> bool {
        matches!(
            key,
            "scaleSettings" | "schedulingPolicy" | "jobLimits" | "idleGpuPolicy" | "sharedWith"
        )
    }
    fn id(&self) -> &str {
        &self.name
    }
    fn resource(&self) -> String {
        child(&self.name, "clusters")
    }
    fn shorten(&mut self) -> Result<(), String> {
        for guest in &mut self.shared_with {
            strip(guest, "workspaces/");
        }
        shorten_child(&mut self.name, "clusters", "cluster")
    }
    fn complete(&mut self, current: &Self) {
        if self.vm_size.eq_ignore_ascii_case(&current.vm_size) {
            self.vm_size.clone_from(&current.vm_size);
        }
    }
    fn violations(&self, is_new: bool) -> Vec<FieldViolation> {
        let mut found = validate::cluster(self);
        let variable = |field: &str| {
            let index = field.strip_prefix("nodeSetup.setupTask.secrets[")?;
            let index: usize = index.strip_suffix("].value")?.parse().ok()?;
            let task = self.node_setup.as_ref()?.setup_task.as_ref()?;
            let secret = task.secrets.get(index).filter(|it| it.value.is_empty())?;
            Some(secret_variable(&secret.name))
        };
        found.retain_mut(|it| {
            let Some(variable) = variable(&it.field) else {
                return true;
            };
            it.message =
                format!("required to create the cluster; set the environment variable {variable}");
            is_new
        });
        found.extend(repeated("sharedWith", &self.shared_with));
        found
    }
    fn canonical(&self) -> Self {
        let mut idle_gpu_policy = self.idle_gpu_policy.clone();
        if let Some(IdleGpuPolicy { exemptions, .. }) = &mut idle_gpu_policy {
            exemptions.retain(|it| !is_for_job(it));
            exemptions.iter_mut().for_each(|it| it.uid.clear());
            exemptions.sort_by(|a, b| a.name.cmp(&b.name));
            exemptions.dedup();
        }
        let mut it = Self {
            name: self.name.clone(),
            vm_size: self.vm_size.clone(),
            vm_priority: self.vm_priority,
            scale_settings: self.scale_settings,
            virtual_machine_configuration: non_empty(self.virtual_machine_configuration.clone()),
            node_setup: non_empty(self.node_setup.clone()),
            user_account_settings: non_empty(self.user_account_settings.clone()),
            subnet: self.subnet.clone(),
            interconnect: non_empty(self.interconnect.clone()),
            scheduling_policy: non_empty(self.scheduling_policy.map(|policy| SchedulingPolicy {
                preemption: non_empty(policy.preemption),
                ..policy
            })),
            job_limits: non_empty(self.job_limits),
            idle_gpu_policy: non_empty(idle_gpu_policy),
            annotations: self.annotations.clone(),
            shared_with: sorted(&self.shared_with),
            ..Self::default()
        };
        if it.vm_priority() == VmPriority::Dedicated {
            it.set_vm_priority(VmPriority::Unspecified);
        }
        if let Some(task) = setup_task(&mut it) {
            task.std_out_err_path_suffix.clear();
            task.secrets.iter_mut().for_each(|it| it.value.clear());
        }
        it
    }
}

/// The environment variable that provides the value of a setup task's secret.
pub(super) fn secret_variable(secret: &str) -> String {
    format!("TRAINYARD_SECRET_{secret}")
}

/// A quota has the name of its workspace. The site's quota has an empty name.
impl Kind for Quota {
    const LIST: &'static str = "quotas";

    fn id(&self) -> &str {
        &self.name
    }
    fn resource(&self) -> String {
        match self.name.as_str() {
            "" => "quota".to_owned(),
            workspace => format!("workspaces/{workspace}/quota"),
        }
    }
    fn shorten(&mut self) -> Result<(), String> {
        strip(&mut self.name, "workspaces/");
        if let Some(workspace) = self.name.strip_suffix("/quota") {
            self.name = workspace.to_owned();
        }
        match self.name.as_str() {
            "" => Err("required; write the name of a workspace, or use siteQuota".to_owned()),
            name => checked(name, WorkspaceName::new),
        }
    }
    fn violations(&self, _is_new: bool) -> Vec<FieldViolation> {
        validate::quota(self)
    }
    fn canonical(&self) -> Self {
        let mut it = self.clone();
        it.etag.clear();
        it.each_user = non_empty(it.each_user);
        it.users.retain(|_, it| *it != UserLimits::default());
        it
    }
}

impl Kind for SiteUser {
    const LIST: &'static str = "users";
    // The first sign-in sets it.
    const KEPT: &'static [&'static str] = &["unixUid"];

    fn id(&self) -> &str {
        &self.name
    }
    fn shorten(&mut self) -> Result<(), String> {
        roles::shorten(&mut self.roles);
        strip(&mut self.name, "users/");
        checked(&self.name, UserName::new)
    }
    fn violations(&self, _is_new: bool) -> Vec<FieldViolation> {
        let mut found = role_violations(&self.roles);
        if self.description.len() > MAX_DESCRIPTION {
            let message = format!("is too long; write at most {MAX_DESCRIPTION} bytes");
            found.push(violation("description", message));
        }
        found
    }
    fn canonical(&self) -> Self {
        Self {
            roles: sorted(&self.roles),
            ..self.clone()
        }
    }
}

impl Kind for SiteGroup {
    const LIST: &'static str = "groups";

    fn id(&self) -> &str {
        &self.name
    }
    fn shorten(&mut self) -> Result<(), String> {
        roles::shorten(&mut self.roles);
        strip(&mut self.name, "groups/");
        checked(&self.name, GroupName::new)
    }
    fn violations(&self, _is_new: bool) -> Vec<FieldViolation> {
        role_violations(&self.roles)
    }
    fn canonical(&self) -> Self {
        Self {
            roles: sorted(&self.roles),
            ..self.clone()
        }
    }
}
