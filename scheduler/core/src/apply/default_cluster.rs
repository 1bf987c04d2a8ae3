//! Keeps the default cluster of each workspace valid while clusters are created, shared and
//! deleted. A new cluster or share never replaces a valid default.

use trainyard_proto::v1::Cluster;
use trainyard_shared::job::default_cluster::preferred;
use trainyard_shared::names::{WorkspaceName, last_segment};

use crate::apply::context::{Context, parse};
use crate::model::job::workspace_of;
use crate::model::levels::Feature;
use crate::model::outcome::{Change, Refusal};
use crate::rules::{scaling, teams};
use crate::state::State;

impl State {
    fn clusters_for<'a>(&'a self, workspace: &'a str) -> impl Iterator<Item = &'a Cluster> {
        let clusters = self.clusters.values();
        clusters.filter(|it| teams::is_team(it, workspace) && !scaling::is_deleting(it))
    }

    /// The default for a request that names `wanted`. Empty: the workspace's oldest cluster.
    pub(super) fn default_cluster_for(
        &self,
        workspace: &str,
        wanted: &str,
    ) -> Result<String, Refusal> {
        let mut usable = self.clusters_for(workspace);
        if wanted.is_empty() {
            let since = |it: &&Cluster| it.shared_since.get(workspace).copied();
            let oldest = usable.min_by_key(|it| since(it).unwrap_or(it.sequence));
            return Ok(oldest.map(|it| it.name.clone()).unwrap_or_default());
        }
        let wrong = |message| Refusal::invalid_field(workspace, "defaultCluster", message);
        let meant = self.cluster_meant(&parse::<WorkspaceName>(workspace)?, wanted);
        let meant = meant.map_err(|violation| wrong(violation.message))?;
        if usable.any(|cluster| cluster.name == meant) {
            return Ok(meant);
        }
        Err(wrong(format!(
            "{meant} is neither a cluster of the workspace nor shared with it; `trainyard cluster list -w {}` shows those that are",
            last_segment(workspace)
        )))
    }

    /// After the workspace has gained or lost a cluster, and when the feature level rises.
    pub(super) fn settle_default_cluster(&mut self, context: &mut Context, name: &str) {
        let workspace = self.workspaces.get(name);
        let Some(workspace) = workspace.filter(|_| self.level.has(Feature::DEFAULT_CLUSTER)) else {
            return;
        };
        let mut updated = workspace.clone();
        updated.default_cluster = match workspace.default_cluster.as_deref() {
            // A rise of the level only writes down what held before.
            None => Some(self.earlier_default_cluster(name).unwrap_or_default()),
            Some(current) if self.clusters_for(name).any(|it| it.name == current) => return,
            Some(_) => {
                updated.etag = context.etag();
                self.default_cluster_for(name, "").ok()
            }
        };
        if updated.default_cluster != workspace.default_cluster {
            self.workspaces.insert(name.to_owned(), updated);
            context.changed(Change::Workspace(name.to_owned()));
        }
    }

    /// Where the workspace's jobs went below [`Feature::DEFAULT_CLUSTER`]. Only `sbatch` chose
    /// among several clusters.
    fn earlier_default_cluster(&self, workspace: &str) -> Option<String> {
        let usable = || self.clusters_for(workspace);
        if let [only] = preferred(usable(), workspace)[..] {
            return Some(only.name.clone());
        }
        let slurm = self.slurm_config.as_deref().cloned().unwrap_or_default();
        let named = |name: &String| {
            let matching = usable().filter(|cluster| {
                let id = last_segment(&cluster.name);
                let long = format!("{}/{id}", last_segment(workspace_of(&cluster.name)));
                [cluster.name.as_str(), id, &long].contains(&name.as_str())
            });
            preferred(matching, workspace).first().copied()
        };
        let mut aliases = slurm.partitions.iter();
        let alias = aliases.find(|(name, _)| name.eq_ignore_ascii_case(&slurm.default_partition));
        let first = usable().min_by_key(|cluster| {
            let is_shared = teams::is_guest(cluster, workspace);
            let since = cluster.shared_since.get(workspace);
            (since, scaling::ceiling(cluster) == 0, is_shared)
        });
        let chosen = (alias.and_then(|(_, name)| named(name)))
            .or_else(|| named(&slurm.default_partition))
            .or(first);
        chosen.map(|cluster| cluster.name.clone())
    }
}
