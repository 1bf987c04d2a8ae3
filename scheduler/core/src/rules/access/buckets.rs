//! Who gets the object stores that a cluster mounts. Their files have no owners, so a mount gives
//! full access.

use trainyard_proto::v1::{Cluster, Job, Role, Volume};
use trainyard_shared::job::remote_storage::{self, bucket_of};

use crate::model::job::workspace_of;
use crate::rules::resolve;
use crate::state::State;

impl State {
    /// A job of another workspace gets a store only if its submitter could do the same with
    /// `trainyard file` in `owner`, the cluster's workspace.
    pub(crate) fn job_gets(&self, job: &Job, owner: &str, volume: &Volume) -> bool {
        bucket_of(volume).is_none_or(|bucket| {
            let role = if bucket.options.read_only {
                Role::Reader
            } else {
                Role::Contributor
            };
            let started = job.attempts.last().and_then(|attempt| attempt.start_time);
            let rights = self.rights_at(&job.user, false, &started.unwrap_or_default());
            workspace_of(&job.name) == owner || !job.only_workspace && rights.include(role, owner)
        })
    }

    /// Whether jobs can write to the object store of a volume, through any binding of the site.
    /// Endpoints are not compared, because one store can have several.
    pub(crate) fn is_writable_bucket(&self, volume: &Volume) -> bool {
        let Some(bucket) = bucket_of(volume) else {
            return false;
        };
        let bindings = self
            .workspaces
            .values()
            .flat_map(|workspace| &workspace.storage_bindings);
        let mut others = bindings.filter_map(remote_storage::bound_bucket);
        others.any(|other| {
            let [one, two] =
                [&bucket, &other].map(|at| format!("{}/{}{}/", at.host, at.name, at.directory));
            !other.options.read_only && (one.starts_with(&two) || two.starts_with(&one))
        })
    }

    /// Why a new cluster's setup task is bound to fail: it names a store that it will not get.
    pub fn withheld_from_setup(&self, cluster: &Cluster) -> Option<String> {
        let setup = cluster.node_setup.as_ref()?;
        let command = setup
            .setup_task
            .as_ref()?
            .command_line
            .replace(['}', '"'], "")
            + " ";
        let (owner, mounts) = (
            self.workspaces.get(workspace_of(&cluster.name))?,
            setup.mount_volumes.as_ref()?,
        );
        let volumes = resolve::volumes(self, owner, mounts, resolve::CLUSTER_MOUNTS).ok()?;
        let withheld = volumes
            .iter()
            .filter(|volume| self.is_writable_bucket(volume));
        let is_named = |path: &&str| {
            ['/', ' ']
                .iter()
                .any(|end| command.contains(&format!("AZ_BATCHAI_MOUNT_ROOT/{path}{end}")))
        };
        let path = withheld
            .map(|volume| volume.relative_mount_path.trim_matches('/'))
            .find(is_named)?;
        Some(format!(
            "uses the object store at {path}, which jobs can write to, but runs as root; keep its files under a prefix that is bound only with `readOnly`"
        ))
    }
}
