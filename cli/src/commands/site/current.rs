//! Reads the settings that a site has now, in the form of a site file.

use std::collections::BTreeSet;

use serde_json::{Map, Value};
use tonic::{Code, Status};
use trainyard_proto::v1::*;
use trainyard_shared::names::last_segment;

use super::kinds::{Kind, find, workspace_of};
use super::{roles, slurm};
use crate::api::Api;

/// What the schedulers have, as far as the caller can read it.
#[derive(Debug, Clone, Default)]
pub(super) struct Current {
    /// Without the resources that are being deleted. Every workspace has a quota, which may be
    /// empty.
    pub(super) site: SiteFile,
    /// Resource names of the workspaces and clusters that are being deleted.
    pub(super) deleting: BTreeSet<String>,
    /// Clusters that are being deleted, which still count against quotas.
    pub(super) deleting_clusters: Vec<Cluster>,
    /// Users who sign in through a group or an OpenID provider.
    pub(super) members: BTreeSet<String>,
    /// The caller, with the roles of their groups among the grants.
    pub(super) caller: User,
    /// Whether the caller has all permissions.
    pub(super) unrestricted: bool,
    /// Keys of the file that the caller cannot read, each with the reason.
    pub(super) unavailable: Vec<(&'static str, String)>,
}

impl Current {
    pub(super) async fn read(api: &Api) -> Result<Self, Status> {
        let me = api.who_am_i(WhoAmIRequest {}).await?;
        let mut current = Self {
            caller: me.user.unwrap_or_default(),
            unrestricted: me.unrestricted,
            ..Self::default()
        };
        current.read_resources(api).await?;
        if current.may(Role::Reader, "") {
            let mut quota = api.get_quota("quota").await?;
            quota.name.clear();
            current.site.site_quota = Some(quota);
            current.read_access(api).await?;
            let config = api.get_slurm_config(GetSlurmConfigRequest {}).await;
            current.site.slurm = current.available(slurm::KEY, config.map(Some))?;
        } else {
            let why =
                "you need the role reader for the whole site to read this; ask an administrator";
            let keys = ["siteQuota", "users", "groups", "trustedHosts", slurm::KEY];
            current.unavailable = keys.map(|key| (key, why.to_owned())).into();
        }
        Ok(current)
    }

    /// Whether the caller has the role in this workspace, or for the whole site if `workspace` is
    /// empty.
    pub(super) fn may(&self, role: Role, workspace: &str) -> bool {
        self.unrestricted || roles::include(&self.caller.grants, role, workspace)
    }

    pub(super) fn caller_id(&self) -> &str {
        last_segment(&self.caller.name)
    }

    async fn read_resources(&mut self, api: &Api) -> Result<(), Status> {
        let site = &mut self.site;
        let mut classes = api.list(ListNodeClassesRequest::default()).await?;
        classes.retain(|class| class.declared);
        site.node_classes = shortened(classes);
        for mut workspace in api.list(ListWorkspacesRequest::default()).await? {
            if workspace.provisioning_state() == ProvisioningState::Deleting {
                self.deleting.insert(workspace.name);
                continue;
            }
            // Absent means unlimited here, but the schedulers' default in a new workspace.
            workspace.retention.get_or_insert_default();
            let name = format!("{}/quota", workspace.name);
            let quota = api.get_quota(&name).await?;
            site.quotas.extend(shortened(vec![quota]));
            site.workspaces.extend(shortened(vec![workspace]));
        }
        let parent = || "workspaces/-".to_owned();
        let is_listed = |name: &str| find(&site.workspaces, workspace_of(name)).is_some();
        let request = ListFileServersRequest {
            parent: parent(),
            ..ListFileServersRequest::default()
        };
        site.file_servers = shortened(api.list(request).await?);
        site.file_servers.retain(|it| is_listed(&it.name));
        let request = ListClustersRequest {
            parent: parent(),
            ..ListClustersRequest::default()
        };
        for mut cluster in shortened(api.list(request).await?) {
            cluster.scale_settings.get_or_insert(ScaleSettings {
                manual: Some(ManualScaleSettings::default()),
                auto_scale: None,
            });
            if cluster.provisioning_state() == ProvisioningState::Deleting {
                self.deleting.insert(cluster.resource());
                self.deleting_clusters.push(cluster);
            } else if is_listed(&cluster.name) {
                site.clusters.push(cluster);
            }
        }
        Ok(())
    }

    async fn read_access(&mut self, api: &Api) -> Result<(), Status> {
        for user in api.list(ListUsersRequest::default()).await? {
            let name = last_segment(&user.name).to_owned();
            if !user.memberships.is_empty() || user.oidc_identity.is_some() {
                self.members.insert(name.clone());
            }
            self.site.users.push(SiteUser {
                name,
                description: user.description,
                unix_uid: user.unix_uid,
                roles: roles::texts(&user.grants),
            });
        }
        let groups = api.list(ListGroupsRequest::default()).await;
        let groups = self.available("groups", groups)?.into_iter();
        let groups = groups.map(|group| SiteGroup {
            roles: roles::texts(&group.grants),
            name: group.name,
        });
        self.site.groups = shortened(groups.collect());
        let hosts = api.list(ListTrustedHostsRequest::default()).await;
        let hosts = self.available("trustedHosts", hosts)?.into_iter();
        self.site.trusted_hosts = hosts.map(|it| last_segment(&it.name).to_owned()).collect();
        Ok(())
    }

    fn available<T: Default>(
        &mut self,
        key: &'static str,
        listed: Result<T, Status>,
    ) -> Result<T, Status> {
        match listed {
            Err(status) if status.code() == Code::PermissionDenied => {
                let why = crate::api::errors::describe(&status);
                self.unavailable.push((key, why));
                Ok(T::default())
            }
            listed => listed,
        }
    }

    /// The site file that has these settings. Lists are sorted by name, and are written even if
    /// they are empty.
    pub(super) fn export(&self) -> Value {
        let site = &self.site;
        // The next sign-in creates the other members again.
        let has_settings = |user: &&SiteUser| {
            !self.members.contains(&user.name)
                || !user.roles.is_empty()
                || !user.description.is_empty()
        };
        let quotas = site.quotas.iter().filter(|quota| quota.json().len() > 1);
        let site_quota = site.site_quota.as_ref().map(Kind::json);
        let mut hosts = site.trusted_hosts.clone();
        hosts.sort();
        let keys = [
            list(site.node_classes.iter()),
            list(site.workspaces.iter()),
            list(site.file_servers.iter()),
            list(site.clusters.iter()),
            ("siteQuota", site_quota.unwrap_or_default().into()),
            list(quotas),
            list(site.users.iter().filter(has_settings)),
            list(site.groups.iter()),
            ("trustedHosts", hosts.into()),
            (
                slurm::KEY,
                site.slurm
                    .as_ref()
                    .map(Kind::json)
                    .unwrap_or_default()
                    .into(),
            ),
        ];
        let keys = keys.into_iter();
        let keys = keys.filter(|(key, _)| self.unavailable.iter().all(|(it, _)| it != key));
        let keys = keys.map(|(key, value)| (key.to_owned(), value));
        keys.collect::<Map<_, _>>().into()
    }
}

fn list<'a, K: Kind + 'a>(entries: impl Iterator<Item = &'a K>) -> (&'static str, Value) {
    let mut entries: Vec<&K> = entries.collect();
    entries.sort_by(|a, b| a.id().cmp(b.id()));
    (K::LIST, entries.into_iter().map(Kind::json).collect())
}

fn shortened<K: Kind>(mut resources: Vec<K>) -> Vec<K> {
    resources.retain_mut(|it| it.shorten().is_ok());
    resources
}
