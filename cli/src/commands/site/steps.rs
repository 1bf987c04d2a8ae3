//! Turns the difference between two sets of settings into requests.
//!
//! The order makes every request valid when it is sent: a resource is created before those that
//! refer to it, roles are granted before others are revoked, and deletions come last. The site is
//! therefore usable after any step, and a second run continues from there.

use std::collections::BTreeSet;

use serde_json::Value;
use trainyard_proto::v1::{
    Cluster, FileServer, NodeClass, Quota, RoleGrant, SiteFile, SiteUser, SlurmConfig, Workspace,
    storage_binding,
};

use trainyard_shared::text::short_names::{CLUSTER, spelled_out};

use super::kinds::{Kind, find, is_for_job};
use super::references::most_nodes;
use super::roles;
use crate::output::changes::{Change, compare};

/// One request.
#[derive(Debug, Clone)]
pub(super) struct Step {
    /// The resource name.
    pub(super) resource: String,
    pub(super) request: Request,
    pub(super) changes: Vec<Change>,
}

/// Resources have their short names. An update covers the keys in the step's changes.
#[derive(Debug, Clone)]
pub(super) enum Request {
    CreateNodeClass(Box<NodeClass>),
    CreateWorkspace(Box<Workspace>),
    UpdateWorkspace(Box<Workspace>),
    CreateFileServer(Box<FileServer>),
    CreateCluster(Box<Cluster>),
    UpdateCluster(Box<Cluster>),
    Share {
        add: Vec<String>,
        remove: Vec<String>,
    },
    UpdateQuota(Box<Quota>),
    CreateUser(SiteUser),
    UpdateUser(SiteUser),
    /// For a user or a group.
    Grant(RoleGrant),
    Revoke(RoleGrant),
    Trust,
    UpdateSlurmConfig(Box<SlurmConfig>),
    Delete(Deleted),
}

/// What a step deletes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Deleted {
    User,
    TrustedHost,
    Cluster,
    FileServer,
    Workspace,
    NodeClass,
}

impl Step {
    /// The resource that it deletes, or the access that it takes away.
    pub(super) fn removes(&self) -> Option<String> {
        let resource = &self.resource;
        match &self.request {
            Request::Delete(_) => Some(resource.clone()),
            Request::Revoke(_) => {
                let role = self.changes.first()?.from.as_ref()?.as_str()?;
                Some(format!("the role {role} of {resource}"))
            }
            Request::Share { remove, .. } if !remove.is_empty() => Some(format!(
                "the sharing of {resource} with {}",
                remove.join(" and ")
            )),
            _ => None,
        }
    }

    /// `create`, `update` or `delete`.
    pub(super) fn action(&self) -> &'static str {
        match self.request {
            Request::CreateNodeClass(_)
            | Request::CreateWorkspace(_)
            | Request::CreateFileServer(_)
            | Request::CreateCluster(_)
            | Request::CreateUser(_)
            | Request::Trust => "create",
            Request::Delete(_) => "delete",
            _ => "update",
        }
    }
}

fn changes<K: Kind>(from: Option<&K>, to: &K) -> Vec<Change> {
    let mut found = Vec::new();
    let from = from.map(|it| Value::Object(it.json()));
    compare("", from.as_ref(), Some(&to.json().into()), &mut found);
    found.retain(|change| change.key != "name");
    found
}

#[derive(Default)]
struct Steps(Vec<Step>);

/// The requests that lead from `before` to `after`.
pub(super) fn between(before: &SiteFile, after: &SiteFile) -> Vec<Step> {
    let mut steps = Steps::default();
    for host in missing_in(&before.trusted_hosts, &after.trusted_hosts) {
        steps.add(format!("trustedHosts/{host}"), Request::Trust, Vec::new());
    }
    for class in absent(&before.node_classes, &after.node_classes) {
        steps.create(class, |it| Request::CreateNodeClass(it.into()));
    }
    steps.workspaces(before, after);
    let lowered = steps.quotas(before, after);
    steps.clusters(before, after);
    steps.default_clusters(before, after);
    for (from, to) in &lowered {
        steps.quota(from, to);
    }
    steps.access(before, after);
    if let Some((from, to)) = before.slurm.as_ref().zip(after.slurm.as_ref()) {
        steps.update(from, to, |it| Request::UpdateSlurmConfig(it.into()));
    }
    steps.delete(absent(&after.users, &before.users), Deleted::User);
    for host in missing_in(&after.trusted_hosts, &before.trusted_hosts) {
        let request = Request::Delete(Deleted::TrustedHost);
        steps.add(format!("trustedHosts/{host}"), request, Vec::new());
    }
    steps.delete(absent(&after.clusters, &before.clusters), Deleted::Cluster);
    // The bindings of a pruned workspace would prevent the deletion of its file servers.
    for workspace in absent(&after.workspaces, &before.workspaces) {
        let unbound = without_file_servers(workspace);
        steps.update(workspace, &unbound, |it| {
            Request::UpdateWorkspace(it.into())
        });
    }
    steps.delete(
        absent(&after.file_servers, &before.file_servers),
        Deleted::FileServer,
    );
    steps.delete(
        absent(&after.workspaces, &before.workspaces),
        Deleted::Workspace,
    );
    steps.delete(
        absent(&after.node_classes, &before.node_classes),
        Deleted::NodeClass,
    );
    steps.0
}

/// The entries of `list` that `other` does not have.
pub(super) fn absent<'a, K: Kind>(other: &'a [K], list: &'a [K]) -> impl Iterator<Item = &'a K> {
    list.iter().filter(|it| find(other, it.id()).is_none())
}

fn missing_in(other: &[String], list: &[String]) -> Vec<String> {
    let missing: BTreeSet<&String> = list.iter().filter(|it| !other.contains(it)).collect();
    missing.into_iter().cloned().collect()
}

fn without_file_servers(workspace: &Workspace) -> Workspace {
    let mut workspace = workspace.clone();
    let bindings = &mut workspace.storage_bindings;
    bindings.retain(|it| !matches!(it.target, Some(storage_binding::Target::FileServer(_))));
    workspace
        .default_storage
        .take_if(|name| bindings.iter().all(|binding| binding.share != *name));
    workspace
}

impl Steps {
    fn add(&mut self, resource: String, request: Request, changes: Vec<Change>) {
        self.0.push(Step {
            resource,
            request,
            changes,
        });
    }

    fn create<K: Kind>(&mut self, to: &K, request: impl FnOnce(K) -> Request) {
        self.add(to.resource(), request(to.clone()), changes(None, to));
    }

    fn update<K: Kind>(&mut self, from: &K, to: &K, request: impl FnOnce(K) -> Request) {
        let mut changes = changes(Some(from), to);
        changes.retain(|change| K::is_mutable(change.top()));
        if !changes.is_empty() {
            self.add(to.resource(), request(to.clone()), changes);
        }
    }

    fn delete<'a, K: Kind + 'a>(&mut self, list: impl Iterator<Item = &'a K>, kind: Deleted) {
        for resource in list {
            self.add(resource.resource(), Request::Delete(kind), Vec::new());
        }
    }

    /// A file server needs its workspace, and a binding needs its file server.
    fn workspaces(&mut self, before: &SiteFile, after: &SiteFile) {
        for workspace in absent(&before.workspaces, &after.workspaces) {
            let mut first = without_file_servers(workspace);
            first.default_cluster = None;
            self.create(&first, |it| Request::CreateWorkspace(it.into()));
        }
        for server in absent(&before.file_servers, &after.file_servers) {
            self.create(server, |it| Request::CreateFileServer(it.into()));
        }
        for to in &after.workspaces {
            let first = without_file_servers(to);
            let from = find(&before.workspaces, &to.name).unwrap_or(&first);
            let to = Workspace {
                default_cluster: from.default_cluster.clone(),
                ..to.clone()
            };
            self.update(from, &to, |it| Request::UpdateWorkspace(it.into()));
        }
    }

    /// A default cluster must exist and be shared first.
    fn default_clusters(&mut self, before: &SiteFile, after: &SiteFile) {
        for to in after
            .workspaces
            .iter()
            .filter(|it| !it.default_cluster().is_empty())
        {
            let from = Workspace {
                default_cluster: find(&before.workspaces, &to.name)
                    .and_then(|it| it.default_cluster.clone()),
                ..to.clone()
            };
            self.update(&from, to, |mut workspace| {
                workspace.default_cluster = Some(spelled_out(to.default_cluster(), CLUSTER));
                Request::UpdateWorkspace(workspace.into())
            });
        }
    }

    /// Changes all limits but those for clusters and nodes that get lower, which existing clusters
    /// may exceed. Returns the rest.
    fn quotas(&mut self, before: &SiteFile, after: &SiteFile) -> Vec<(Quota, Quota)> {
        let all = |site: &SiteFile| -> Vec<Quota> {
            site.site_quota
                .iter()
                .chain(&site.quotas)
                .cloned()
                .collect()
        };
        let (before, mut after) = (all(before), all(after));
        let unlimited = |quota: &Quota| Quota {
            name: quota.name.clone(),
            ..Quota::default()
        };
        let pruned: Vec<Quota> = absent(&after, &before).map(unlimited).collect();
        after.extend(pruned);
        let higher = |a: Option<u32>, b: Option<u32>| a.zip(b).map(|(a, b)| a.max(b));
        let mut rest = Vec::new();
        for to in after {
            let from = find(&before, &to.name).map_or_else(|| unlimited(&to), Clone::clone);
            let first = Quota {
                clusters: higher(from.clusters, to.clusters),
                nodes: higher(from.nodes, to.nodes),
                ..to.clone()
            };
            self.quota(&from, &first);
            rest.push((first, to));
        }
        rest
    }

    fn quota(&mut self, from: &Quota, to: &Quota) {
        self.update(from, to, |mut quota| {
            // An update changes only the users that it names.
            for user in from.users.keys() {
                quota.users.entry(user.clone()).or_default();
            }
            Request::UpdateQuota(quota.into())
        });
    }

    fn clusters(&mut self, before: &SiteFile, after: &SiteFile) {
        let pairs = after
            .clusters
            .iter()
            .map(|to| (find(&before.clusters, &to.name), to));
        let mut pairs: Vec<_> = pairs.collect();
        // Clusters shrink before others grow, for the quota of nodes.
        pairs.sort_by_key(|(from, to)| most_nodes(to) >= from.map_or(0, most_nodes));
        for (from, to) in pairs {
            let shared_with = from.map(|it| it.shared_with.clone()).unwrap_or_default();
            let unshared = Cluster {
                shared_with,
                ..to.clone()
            };
            match from {
                None => self.create(&unshared, |it| Request::CreateCluster(it.into())),
                Some(from) => self.update(from, &unshared, |mut cluster| {
                    let jobs = from.idle_gpu_policy.iter().flat_map(|it| &it.exemptions);
                    let exemptions =
                        &mut cluster.idle_gpu_policy.get_or_insert_default().exemptions;
                    exemptions.retain(|it| !is_for_job(it));
                    exemptions.extend(jobs.filter(|it| is_for_job(it)).cloned());
                    Request::UpdateCluster(cluster.into())
                }),
            }
            self.update(&unshared, to, |_| Request::Share {
                add: missing_in(&unshared.shared_with, &to.shared_with),
                remove: missing_in(&to.shared_with, &unshared.shared_with),
            });
        }
    }

    fn access(&mut self, before: &SiteFile, after: &SiteFile) {
        // For each user and group: its resource name, and its roles before and after.
        let mut holders: Vec<(String, &[String], &[String])> = Vec::new();
        for to in &after.users {
            let Some(from) = find(&before.users, &to.name) else {
                self.create(to, Request::CreateUser);
                continue;
            };
            let same_roles = SiteUser {
                roles: from.roles.clone(),
                ..to.clone()
            };
            self.update(from, &same_roles, Request::UpdateUser);
            holders.push((to.resource(), &from.roles, &to.roles));
        }
        for to in &after.groups {
            let from = find(&before.groups, &to.name).map_or(&[][..], |it| &it.roles);
            holders.push((to.resource(), from, &to.roles));
        }
        for from in absent(&after.groups, &before.groups) {
            holders.push((from.resource(), &from.roles, &[]));
        }
        for (resource, from, to) in &holders {
            self.roles(resource, missing_in(from, to), true);
        }
        for (resource, from, to) in &holders {
            self.roles(resource, missing_in(to, from), false);
        }
    }

    fn roles(&mut self, resource: &str, list: Vec<String>, grants: bool) {
        for role in list {
            let Ok(grant) = roles::parse(&role) else {
                continue;
            };
            let (request, from, to) = if grants {
                (Request::Grant(grant), None, Some(role.into()))
            } else {
                (Request::Revoke(grant), Some(role.into()), None)
            };
            let key = "roles".to_owned();
            self.add(resource.to_owned(), request, vec![Change { key, from, to }]);
        }
    }
}
