//! Checks that the resources of a site fit together after the file is applied: references, unique
//! names, and quotas for clusters.

use std::collections::BTreeMap;

use trainyard_proto::v1::{
    Cluster, MountVolumes, Node, NodeClass, Quota, Role, SiteFile, Workspace, file_server,
    storage_binding,
};
use trainyard_shared::job::bindings;
use trainyard_shared::names::{ids, last_segment};

use super::current::Current;
use super::kinds::{Kind, find, workspace_of};
use super::merge::Merged;
use super::{roles, slurm};

/// A reference that leads nowhere.
#[derive(Debug, PartialEq)]
struct Broken {
    resource: String,
    field: String,
    /// Resource name of what is missing.
    missing: String,
    message: String,
}

/// Reports broken references. One that is already broken matters only in a workspace that changes:
/// the schedulers check its bindings again.
pub(super) fn check(merged: &mut Merged, current: &Current, is_changed: impl Fn(&str) -> bool) {
    let known = broken(&merged.before);
    for it in broken(&merged.after) {
        let is_known = |old: &Broken| old.resource == it.resource && old.message == it.message;
        let is_checked_again = it.field.starts_with("storageBindings") && is_changed(&it.resource);
        if known.iter().any(is_known) && !is_checked_again {
            continue;
        }
        if !merged.report.is_listed(&it.resource) {
            let message = format!(
                "cannot be removed, because {} needs it; keep it, or change or remove that resource first",
                it.resource
            );
            merged
                .report
                .error(&it.missing, &it.field_of_missing(), message);
        } else if current.may(Role::Reader, "") {
            merged.report.error(&it.resource, &it.field, it.message);
        } else {
            let message = format!(
                "{} (you see only the workspaces in which you have a role)",
                it.message
            );
            merged.report.error(&it.resource, &it.field, message);
        }
    }
    check_aliases(merged, current);
    check_default_clusters(merged, current);
    check_unique(merged);
    check_quotas(merged, current);
}

/// A new default cluster must be usable. The schedulers replace an existing one that goes away.
fn check_default_clusters(merged: &mut Merged, current: &Current) {
    for workspace in &merged.after.workspaces {
        let (id, wanted) = (&workspace.name, workspace.default_cluster());
        let is_known =
            find(&current.site.workspaces, id).is_some_and(|it| it.default_cluster() == wanted);
        let cluster = find(&merged.after.clusters, wanted);
        let is_usable =
            cluster.is_some_and(|it| workspace_of(&it.name) == id || it.shared_with.contains(id));
        // The caller may not see the clusters of other workspaces.
        let is_hidden = cluster.is_none() && !current.may(Role::Reader, workspace_of(wanted));
        if !(wanted.is_empty() || is_known || is_usable || is_hidden) {
            let message = format!(
                "{wanted} is neither a cluster of the workspace nor shared with it; write WORKSPACE/CLUSTER"
            );
            merged
                .report
                .error(&workspace.resource(), "defaultCluster", message);
        }
    }
}

/// A new alias must name something. An existing one never prevents a deletion, since it only stops
/// working.
fn check_aliases(merged: &mut Merged, current: &Current) {
    let is_unchanged = |field: &str| {
        let value = |site: &SiteFile| {
            let json = site.slurm.as_ref()?.json();
            match field.split_once('.') {
                Some((map, alias)) => json.get(map)?.get(alias).cloned(),
                None => json.get(field).cloned(),
            }
        };
        value(&current.site) == value(&merged.after)
    };
    let (old, new): (Vec<_>, Vec<_>) = slurm::dangling(&merged.after)
        .into_iter()
        .partition(|it| is_unchanged(&it.field));
    merged
        .report
        .warnings
        .extend(old.into_iter().map(|it| it.inside(slurm::KEY)));
    for it in new {
        merged.report.error(
            slurm::KEY,
            &it.field,
            format!("{}; check the name, or add it to the file", it.message),
        );
    }
}

impl Broken {
    /// A missing binding is a field of its workspace, which is still there.
    fn field_of_missing(&self) -> String {
        let is_binding = self.field.contains(".azure");
        if is_binding { "storageBindings" } else { "" }.to_owned()
    }
}

/// The short name of the file server that a resource of this workspace refers to.
pub(super) fn file_server_id(workspace: &str, reference: &str) -> String {
    if reference.contains('/') {
        ids(reference)
    } else {
        format!("{workspace}/{reference}")
    }
}

/// The account and share of each mount that needs a binding, with the path of its field.
pub(super) fn shares(mounts: &MountVolumes) -> Vec<(String, (&str, &str))> {
    let shares = mounts.azure_file_shares.iter().enumerate();
    let shares = shares.filter_map(|(index, it)| {
        let field = format!("azureFileShares[{index}].azureFileUrl");
        Some((field, bindings::of_file_share(it)?))
    });
    let containers = mounts.azure_blob_file_systems.iter().enumerate();
    let containers = containers.map(|(index, it)| {
        let field = format!("azureBlobFileSystems[{index}].containerName");
        (field, bindings::of_container(it))
    });
    shares.chain(containers).collect()
}

struct Search<'a> {
    site: &'a SiteFile,
    found: Vec<Broken>,
}

fn broken(site: &SiteFile) -> Vec<Broken> {
    let mut search = Search {
        site,
        found: Vec::new(),
    };
    for workspace in &site.workspaces {
        for (index, binding) in workspace.storage_bindings.iter().enumerate() {
            if let Some(storage_binding::Target::FileServer(it)) = &binding.target {
                let field = format!("storageBindings[{index}].fileServer.fileServer");
                search.file_server(workspace, &field, &it.file_server);
            }
        }
    }
    for server in &site.file_servers {
        search.workspace(server, "name", workspace_of(&server.name));
    }
    for quota in &site.quotas {
        search.workspace(quota, "name", &quota.name);
    }
    for cluster in &site.clusters {
        search.cluster(cluster);
    }
    for user in &site.users {
        search.roles(user, &user.roles);
    }
    for group in &site.groups {
        search.roles(group, &group.roles);
    }
    search.found
}

impl<'a> Search<'a> {
    fn add(&mut self, from: &impl Kind, field: &str, missing: String, message: String) {
        self.found.push(Broken {
            resource: from.resource(),
            field: field.to_owned(),
            missing,
            message,
        });
    }

    fn workspace(&mut self, from: &impl Kind, field: &str, id: &str) -> Option<&'a Workspace> {
        let found = find(&self.site.workspaces, id);
        if found.is_none() {
            let message =
                format!("there is no workspace {id}; check the name, or add it to workspaces");
            self.add(from, field, format!("workspaces/{id}"), message);
        }
        found
    }

    fn file_server(&mut self, from: &impl Kind, field: &str, reference: &str) {
        let workspace = workspace_of(from.id());
        let id = file_server_id(workspace, reference);
        let message = if workspace_of(&id) != workspace {
            format!("{id} belongs to another workspace; use a file server of {workspace}")
        } else if !reference.is_empty() && find(&self.site.file_servers, &id).is_none() {
            format!("there is no file server {id}; check the name, or add it to fileServers")
        } else {
            return;
        };
        let missing = format!("workspaces/{workspace}/fileServers/{}", last_segment(&id));
        self.add(from, field, missing, message);
    }

    fn roles(&mut self, from: &impl Kind, list: &[String]) {
        for (index, role) in list.iter().enumerate() {
            if let Some(workspace) = roles::workspace(role) {
                self.workspace(from, &format!("roles[{index}]"), workspace);
            }
        }
    }

    fn cluster(&mut self, cluster: &Cluster) {
        let owner = workspace_of(&cluster.name);
        for (index, guest) in cluster.shared_with.iter().enumerate() {
            let field = format!("sharedWith[{index}]");
            if guest == owner {
                let message =
                    format!("{guest} contains the cluster and can always use it; remove it here");
                self.add(cluster, &field, String::new(), message);
            } else {
                self.workspace(cluster, &field, guest);
            }
        }
        let exemptions = cluster.idle_gpu_policy.iter().flat_map(|it| &it.exemptions);
        for (index, exemption) in exemptions.enumerate() {
            if let Some(id) = exemption.name.strip_prefix("workspaces/")
                && !id.contains('/')
            {
                self.workspace(
                    cluster,
                    &format!("idleGpuPolicy.exemptions[{index}].name"),
                    id,
                );
            }
        }
        let Some(workspace) = self.workspace(cluster, "name", owner) else {
            return;
        };
        let Some(mounts) = mounts(cluster) else {
            return;
        };
        for (index, mount) in mounts.file_servers.iter().enumerate() {
            let field = format!("nodeSetup.mountVolumes.fileServers[{index}].fileServer");
            let reference = mount.file_server.as_ref().map_or("", |it| &it.id);
            self.file_server(cluster, &field, reference);
        }
        for (field, (account, share)) in shares(mounts) {
            if bindings::bind(workspace, account, share).is_none() {
                let message = format!(
                    "{share} is not bound in {owner}; add it to that workspace's storageBindings"
                );
                let field = format!("nodeSetup.mountVolumes.{field}");
                self.add(cluster, &field, workspace.resource(), message);
            }
        }
    }
}

pub(super) fn mounts(cluster: &Cluster) -> Option<&MountVolumes> {
    cluster.node_setup.as_ref()?.mount_volumes.as_ref()
}

/// The names and aliases of node classes are unique, and so are the uids of users.
fn check_unique(merged: &mut Merged) {
    let Merged {
        before,
        after,
        report,
    } = merged;
    // A pruned class is deleted last, so its names are still in use.
    let mut classes: Vec<_> = before.node_classes.iter().collect();
    let is_new = |it: &&NodeClass| find(&before.node_classes, &it.name).is_none();
    classes.extend(after.node_classes.iter().filter(is_new));
    let mut names = BTreeMap::new();
    for class in classes {
        let aliases = class.aliases.iter().enumerate();
        let aliases = aliases.map(|(index, alias)| (format!("aliases[{index}]"), alias));
        for (field, name) in [("name".to_owned(), &class.name)]
            .into_iter()
            .chain(aliases)
        {
            let (first, place) = names
                .entry(name.to_lowercase())
                .or_insert((&class.name, field.clone()));
            // The validator reports an alias that one class has twice.
            if **first != class.name || *place == "name" && field != "name" {
                let message = format!(
                    "{name} is already a name of the node class {first}; choose another name"
                );
                report.error(&class.resource(), &field, message);
            }
        }
    }
    for user in after.users.iter().filter(|user| user.unix_uid != 0) {
        let had_it = find(&before.users, &user.name).is_some_and(|it| it.unix_uid == user.unix_uid);
        let mut others = before.users.iter().chain(&after.users);
        if !had_it
            && let Some(other) =
                others.find(|it| it.unix_uid == user.unix_uid && it.name != user.name)
        {
            let message = format!(
                "{} has the same uid; a uid can belong to only one user",
                other.name
            );
            report.error(&user.resource(), "unixUid", message);
        }
    }
}

/// The size of a cluster as quotas count it.
pub(super) fn most_nodes(cluster: &Cluster) -> u64 {
    let settings = cluster.scale_settings.unwrap_or_default();
    let manual = settings.manual.map(|it| it.target_node_count);
    let most = settings.auto_scale.map(|it| it.maximum_node_count);
    most.or(manual).unwrap_or(0).into()
}

/// Reports clusters that a quota would refuse. A limit that the file lowers takes effect after the
/// clusters have changed.
fn check_quotas(merged: &mut Merged, current: &Current) {
    let Merged {
        before,
        after,
        report,
    } = merged;
    let pruned = before
        .clusters
        .iter()
        .filter(|it| find(&after.clusters, &it.name).is_none());
    let counted: Vec<&Cluster> = after
        .clusters
        .iter()
        .chain(pruned)
        .chain(&current.deleting_clusters)
        .collect();
    for old in before.quotas.iter().chain(&before.site_quota) {
        let mut quotas = after.quotas.iter().chain(&after.site_quota);
        let Some(new) = quotas.find(|it| it.name == old.name) else {
            continue;
        };
        let applies = |it: &&Cluster| old.name.is_empty() || workspace_of(&it.name) == old.name;
        let mut check = |key: &str,
                         field,
                         limit: fn(&Quota) -> Option<u32>,
                         size: fn(&Cluster) -> u64| {
            let Some(limit) = limit(old).zip(limit(new)).map(|(old, new)| old.max(new)) else {
                return;
            };
            let used: u64 = counted.iter().copied().filter(applies).map(size).sum();
            let grows = |it: &&Cluster| size(it) > find(&before.clusters, &it.name).map_or(0, size);
            if used > limit.into()
                && let Some(cluster) = after.clusters.iter().filter(applies).rfind(grows)
            {
                let message = format!(
                    "needs {used} {key} in total, but the limit in {} is {limit}; raise the limit, or remove other clusters first",
                    old.resource()
                );
                report.error(&cluster.resource(), field, message);
            }
        };
        check("clusters", "name", |it| it.clusters, |_| 1);
        check("nodes", "scaleSettings", |it| it.nodes, most_nodes);
    }
}

/// Checks the hosts that new resources need.
pub(super) fn check_nodes(merged: &mut Merged, nodes: &[Node]) {
    let Merged {
        before,
        after,
        report,
    } = merged;
    let is_of = |node: &Node, name: &str| {
        name.eq_ignore_ascii_case(&node.node_class)
            || name.eq_ignore_ascii_case(&node.reported_node_class)
    };
    let is_declared = |name: &str| after.node_classes.iter().any(|it| is_named(it, name));
    let can_export = |node: &Node| node.inventory.as_ref().is_some_and(|it| it.can_export);
    for server in &after.file_servers {
        let Some(file_server::Kind::Managed(managed)) = &server.kind else {
            continue;
        };
        let class = managed.vm_size.as_str();
        let fits = |node: &Node| {
            can_export(node) && (class.is_empty() || is_of(node, class) || is_declared(class))
        };
        let named = nodes
            .iter()
            .find(|it| last_segment(&it.name) == managed.node);
        let message = match (managed.node.as_str(), named) {
            _ if find(&before.file_servers, &server.name).is_some() => continue,
            ("", _) if nodes.iter().any(fits) => continue,
            ("", _) => "no suitable node can export directories; install nfs-ganesha and nfs-ganesha-vfs on one that has [file_server] enabled".to_owned(),
            (node, None) => format!("there is no node {node}; check the name with `trainyard node list`, or join the host first"),
            (_, Some(node)) if fits(node) => continue,
            (node, Some(it)) if can_export(it) => format!("{node} is not of class {class}; remove vmSize"),
            (node, Some(_)) => format!("{node} cannot export directories; install nfs-ganesha and nfs-ganesha-vfs there, and keep [file_server] enabled"),
        };
        report.error(&server.resource(), "managed.node", message);
    }
    for cluster in &after.clusters {
        let class = cluster.vm_size.as_str();
        let is_known =
            class.is_empty() || is_declared(class) || nodes.iter().any(|it| is_of(it, class));
        if !is_known && find(&before.clusters, &cluster.name).is_none() {
            let message = format!(
                "no node is of class {class}, so the cluster has no nodes until such a host joins"
            );
            report.warn(&cluster.resource(), "vmSize", message);
        }
    }
}

/// Whether this is the name or an alias of the class.
pub(super) fn is_named(class: &NodeClass, name: &str) -> bool {
    let mut names = class.aliases.iter().chain([&class.name]);
    names.any(|it| it.eq_ignore_ascii_case(name))
}
