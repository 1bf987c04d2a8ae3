//! The parts of the agent that all attempts, the setup and the exports of a node share.

use std::path::PathBuf;
use std::sync::Arc;

use tonic::Status;
use tracing::warn;
use trainyard_proto::v1::SharedDirectory;
use trainyard_runtime::daemon::traces::Traces;

use crate::container::{Extras, Runtime};
use crate::files::job::JobFilesHelper;
use crate::layout::{AttemptKey, Dirs, JobTemp, NodeFacts};
use crate::node::binding::Bindings;
use crate::node::disk::state::Disk;
use crate::node::health::storage::HungStorage;
use crate::node::hooks::state::Hooks;
use crate::node::inventory::driver::Driver;
use crate::node::inventory::filter::GpuFilter;
use crate::observed::ObservedState;
use crate::os::confinement::Confinement;
use crate::os::controllers::Controllers;
use crate::os::user::Credentials;
use crate::process::helper::Helper;
use crate::process::shim::NodeGuardService;
use crate::storage::kept::Kept;
use crate::storage::on_demand::{Access, Mounter, OnDemand};
use crate::storage::trash::Trash;
use crate::storage::volumes::{ClusterMounts, MountRecord};

/// An address that the host got while the agent ran.
#[derive(Debug, Clone)]
pub struct NewAddress {
    /// Where other hosts reach this node.
    pub ip: std::net::IpAddr,
    /// The network interface that holds it.
    pub interface: Option<String>,
}

/// Everything that work on this node needs. Made once, when the agent starts.
#[derive(Debug)]
pub struct Host {
    /// Name of the node, without `nodes/`.
    pub node: String,
    /// The agent's directories.
    pub dirs: Dirs,
    /// The facts that tasks depend on.
    pub facts: NodeFacts,
    /// Set once the host's address differs from the one that it had at the start.
    pub new_address: tokio::sync::watch::Sender<Option<NewAddress>>,
    /// How the processes of a task are tracked.
    pub confinement: Confinement,
    /// `None`: each task starts with its own guard.
    pub node_guard: Option<NodeGuardService>,
    /// Enforces resource limits; `None`: the host cannot.
    pub controllers: Option<Controllers>,
    /// Changes at each boot.
    pub boot_id: String,
    /// Runs work that can hang, such as mounts.
    pub helper: Helper,
    /// Touches the directories of jobs.
    pub share: JobFilesHelper,
    /// Deadline of the lease, for the shims.
    pub lease_file: PathBuf,
    /// The state that is reported to the schedulers.
    pub observed: ObservedState,
    /// `None`: the host has no container runtime.
    pub containers: Option<Runtime>,
    /// What the site gives every container.
    pub container_extras: Extras,
    /// The setting `allowed_registries`.
    pub allowed_registries: Option<Vec<String>>,
    /// Which attempts are bound to which NUMA nodes.
    pub bindings: Bindings,
    /// The users of each cluster volume.
    pub cluster_mounts: ClusterMounts,
    /// What the agent has mounted.
    pub mounted: MountRecord,
    /// The storage that is mounted for file requests.
    pub on_demand: OnDemand,
    /// The GPUs as they are now.
    pub driver: Driver,
    /// Restricts jobs to their own GPUs.
    pub gpu_filter: GpuFilter,
    /// How many jobs share each card.
    pub gpu_replicas: u32,
    /// Prolog, epilog and required mounts.
    pub hooks: Hooks,
    /// The disk of the data directory.
    pub disk: Disk,
    /// The files of finished attempts on that disk.
    pub kept: Kept,
    /// Their temporary files, until those are deleted.
    pub trash: Trash,
    /// Storage that does not answer.
    pub hung_storage: HungStorage,
    /// Takes spans of jobs to a collector.
    pub traces: Traces,
}

#[tonic::async_trait]
impl Mounter for Host {
    async fn mount_on_demand(
        &self,
        place: &SharedDirectory,
    ) -> Result<Option<Arc<Access>>, Status> {
        let Some(volume) = &place.remote else {
            return Ok(None);
        };
        let user = self.account_for(place)?;
        let opened = self
            .on_demand
            .open(&self.helper, &self.mounted, volume, &user);
        opened.await.map(Some)
    }
}

impl Host {
    /// The account with which a request reads or writes a storage.
    pub(crate) fn account_for(&self, place: &SharedDirectory) -> Result<Credentials, Status> {
        const NOBODY: u32 = 65_534;
        if place.as_nobody && Credentials::own().is_root() {
            return Ok(Credentials {
                uid: NOBODY,
                gid: NOBODY,
                groups: Vec::new(),
            });
        }
        let user = self
            .facts
            .user(place.run_as_root, &place.task_user, &place.user);
        let user = user.map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(user.credentials)
    }

    /// The scratch directory that an attempt uses.
    pub(crate) fn scratch_of(&self, key: &AttemptKey) -> PathBuf {
        let known = self.observed.files(key);
        let known = known.map(|files| files.borrow().scratch.clone());
        (known.filter(|path| path.is_absolute()))
            .unwrap_or_else(|| self.dirs.scratch_dir(&key.uid, key.attempt))
    }

    /// Removes the short link to an attempt's `TMPDIR`. A leftover link is harmless.
    pub(crate) fn unlink_temp(&self, uid: &str, attempt: u32) {
        let scratch = self.scratch_of(&AttemptKey::new(uid, attempt));
        if let Some(temp) = JobTemp::of(&scratch, self.facts.link_dir.as_deref())
            && let Err(error) = temp.unlink()
        {
            warn!(link = %temp.path().display(), %error, "cannot be removed");
        }
    }
}
