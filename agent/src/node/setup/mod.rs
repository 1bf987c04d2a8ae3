//! Sets the node up for its cluster: mounts the cluster's volumes for as long as the node belongs
//! to it, then runs the setup task as root, once per order and boot.
//!
//! ```text
//! DATA/setup/order.pb, setup.json   the order and its progress
//! DATA/setup/run-N/task             PID file and exit record of the setup task
//! DATA/setup/run-N/spool            local copies of its logs
//! DATA/setup/run-N/work             its working directory
//! PREFIX/SEGMENT/                   its logs: stdout-NODE.txt, stderr-NODE.txt, execution-NODE.log
//! ```
//!
//! The task runs under a shim, so it outlives the agent, and a restarted agent reattaches to it. It
//! is not bound to the node's lease, because no job runs before it has finished; it is stopped when
//! its order is withdrawn. Background processes that it leaves behind are stopped with it, so a
//! daemon must be started as a service of the host. A failed mount is retried, because file servers
//! recover. A failed task runs again only after a new order or boot.
//!
//! This module must never touch a volume itself (helpers do that), and never write as root where
//! jobs may have left links.

pub mod decide;
mod plan;
mod reconciler;
pub mod record;
mod task;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::warn;
use trainyard_proto::v1::{NodeSetupOrder, NodeSetupPhase};

use crate::layout::MountPoint;
use crate::node::host::Host;
use crate::storage::workdir;
use decide::Wanted;
use reconciler::Reconciler;
use record::Record;

/// What the newest view wants.
#[derive(Debug, Clone)]
enum Goal {
    Unknown,
    Nothing,
    Order(Arc<NodeSetupOrder>),
}

impl Goal {
    fn wanted(&self) -> Wanted<'_> {
        match self {
            Goal::Unknown => Wanted::Unknown,
            Goal::Nothing => Wanted::Nothing,
            Goal::Order(order) => Wanted::Order(order),
        }
    }
}

/// Keeps the set-up. Dropping it leaves the setup task running.
#[derive(Debug)]
pub struct Setup {
    goal: watch::Sender<Goal>,
    reconciler: JoinHandle<()>,
}

impl Setup {
    /// Adopts the recorded setup; nothing changes before the first view. Must be called within the
    /// runtime.
    #[must_use]
    pub fn start(host: &Arc<Host>, found: Option<Record>) -> Setup {
        let goal = watch::Sender::new(Goal::Unknown);
        let reconciler = Reconciler::new(Arc::clone(host), goal.subscribe(), found);
        Setup {
            goal,
            reconciler: trainyard_runtime::daemon::spawn::spawn(reconciler.run()),
        }
    }

    /// Says what the newest view wants.
    pub fn tell(&self, order: Option<&NodeSetupOrder>) {
        self.goal.send_if_modified(|goal| {
            let same = match (&*goal, order) {
                (Goal::Nothing, None) => true,
                (Goal::Order(old), Some(new)) => **old == *new,
                _ => false,
            };
            if !same {
                *goal = order.map_or(Goal::Nothing, |order| Goal::Order(Arc::new(order.clone())));
            }
            !same
        });
    }
}

impl Drop for Setup {
    fn drop(&mut self) {
        self.reconciler.abort();
    }
}

/// Removes the runs of a setup and then its record, so that the next agent continues after a crash.
/// Foreign files are kept, with their directory.
pub(crate) async fn remove(host: &Host) {
    let dir = host.dirs.setup();
    // A working directory may hold much.
    for run in runs(&dir) {
        match workdir::remove(&host.helper, &run, None).await {
            Ok(left) if left.is_empty() => {}
            Ok(left) => {
                warn!(mounted = ?left, "setup files were not removed, because they contain a mount that the agent did not create")
            }
            Err(error) => warn!(%error, "cannot remove the setup files"),
        }
    }
    record::remove(&dir);
    let _ = std::fs::remove_dir(&dir);
}

/// State directories of the setup tasks in a directory of a set-up.
pub(crate) fn tasks(dir: &Path) -> Vec<PathBuf> {
    runs(dir).iter().map(|run| run.join("task")).collect()
}

fn runs(dir: &Path) -> Vec<PathBuf> {
    let is_run = |name: &str| {
        name.strip_prefix("run-")
            .is_some_and(|n| n.parse::<u32>().is_ok())
    };
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name().to_str().is_some_and(is_run))
        .map(|entry| entry.path())
        .collect()
}

/// Mount points of the set-up that was found on the disk.
#[must_use]
pub fn mounts(host: &Host, record: &Record) -> Vec<MountPoint> {
    let order = &record.order;
    let volumes = crate::layout::cluster_volumes(&host.dirs, &order.cluster, &order.volumes);
    let mut mounts = volumes.map(|(_, mounts)| mounts).unwrap_or_default();
    let has_task = order.setup_task.is_some() && record.progress.phase() != NodeSetupPhase::Ready;
    mounts.retain(|mount| plan::is_mounted(mount, has_task));
    mounts
}
