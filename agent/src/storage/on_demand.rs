//! Mounts remote storage for requests that have no running job: `trainyard file`, and the files of
//! finished jobs.
//!
//! Requests of one account for one binding share a mount until it has been idle for a while. The
//! mount points are in a directory that only the agent can enter, so no job reaches them. A
//! starting agent unmounts those of its predecessor like any unused volume.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tonic::Status;
use tracing::warn;
use trainyard_proto::v1::{RemoteVolume, SharedDirectory, Volume, volume};
use trainyard_runtime::private_dir;

use super::volumes::remote::{Daemon, MountUser, uploads};
use super::volumes::{self, MountRecord};
use crate::layout::MountPoint;
use crate::os::user::Credentials;
use crate::process::helper::Helper;

const IDLE: Duration = Duration::from_secs(60);
const SWEEP_EVERY: Duration = Duration::from_secs(10);
const MAX_MOUNTS: usize = 64;

/// A node as the services for files need it.
#[tonic::async_trait]
pub(crate) trait Mounter: std::fmt::Debug + Send + Sync {
    /// Mounts the remote storage of a request, if it names any.
    async fn mount_on_demand(&self, place: &SharedDirectory)
    -> Result<Option<Arc<Access>>, Status>;
}

/// The mounts, each with the time of its last use.
#[derive(Debug, Default)]
pub struct OnDemand(Mutex<Vec<(Arc<Access>, Instant)>>);

/// A mount, which stays while a request holds this or has a file open in it.
#[derive(Debug)]
pub(crate) struct Access {
    volume: RemoteVolume,
    uid: u32,
    target: PathBuf,
    daemon: Daemon,
    mounted: OnceCell<()>,
    /// An unmount has failed.
    is_retired: AtomicBool,
}

impl Access {
    pub(crate) fn target(&self) -> &Path {
        &self.target
    }

    fn is_broken(&self) -> bool {
        let has_exited =
            self.mounted.initialized() && self.daemon.exists() && self.daemon.pid().is_none();
        has_exited || self.failure().is_some() || self.is_retired.load(Ordering::Relaxed)
    }

    /// The error of a request that the store has refused.
    fn failure(&self) -> Option<Status> {
        let files = self.daemon.files();
        let why = files
            .failure()
            .or_else(|| files.store_error())
            .or_else(|| files.refusal())?;
        Some(Status::failed_precondition(format!(
            "{why}; check the store and the binding's credentials, and try again"
        )))
    }

    /// Whether a call that takes long is only transferring a large file to or from an object store.
    /// During an outage the mount is ended, so that a failed request has no effect later.
    pub(crate) async fn is_transferring(&self) -> bool {
        if !self.daemon.is_bucket() || self.is_broken() {
            return false;
        }
        let responds = uploads::responds(&self.daemon).await;
        if !responds {
            self.daemon.kill();
        }
        responds
    }

    /// An error if the daemon may not have completed an upload.
    pub(crate) fn check(&self) -> Result<(), Status> {
        if !self.is_broken() {
            return Ok(());
        }
        let exited = || Status::unavailable("the storage's mount has failed; try again");
        Err(self.failure().unwrap_or_else(exited))
    }
}

/// Whether any process has a file of the mount open.
fn has_open_files(target: &Path) -> bool {
    let list = |path: PathBuf| std::fs::read_dir(path).into_iter().flatten().flatten();
    let mut descriptors = list("/proc".into()).flat_map(|process| list(process.path().join("fd")));
    descriptors.any(|file| {
        file.path()
            .read_link()
            .is_ok_and(|path| path.starts_with(target))
    })
}

impl OnDemand {
    /// Mounts a volume for an account, unless it is mounted.
    pub(crate) async fn open(
        &self,
        helper: &Helper,
        record: &MountRecord,
        volume: &RemoteVolume,
        user: &Credentials,
    ) -> Result<Arc<Access>, Status> {
        let access = self.entry(record, volume, user.uid)?;
        let mount = || async {
            private_dir::create(record.remote_root())?;
            let point = MountPoint {
                volume: Volume {
                    relative_mount_path: volume
                        .binding
                        .rsplit('/')
                        .next()
                        .unwrap_or_default()
                        .to_owned(),
                    source: Some(volume::Source::Remote(volume.clone())),
                    ..Volume::default()
                },
                target: access.target.clone(),
            };
            let user = MountUser {
                is_for_requests: true,
                ..MountUser::new(user)
            };
            let mounted = volumes::mount_for(helper, record, &point, &user, None).await;
            mounted.map_err(|error| Status::failed_precondition(error.to_string()))
        };
        access.mounted.get_or_try_init(mount).await?;
        Ok(access)
    }

    fn entry(
        &self,
        record: &MountRecord,
        volume: &RemoteVolume,
        uid: u32,
    ) -> Result<Arc<Access>, Status> {
        let mut mounts = self.0.lock();
        let fits =
            |access: &Access| access.volume == *volume && access.uid == uid && !access.is_broken();
        if let Some((access, used)) = mounts.iter_mut().find(|(access, _)| fits(access)) {
            *used = Instant::now();
            return Ok(Arc::clone(access));
        }
        if mounts.len() >= MAX_MOUNTS {
            return Err(Status::unavailable(
                "this node has too much storage mounted for file requests; try again in a minute",
            ));
        }
        let target = record
            .remote_root()
            .join(format!("{:016x}", fastrand::u64(..)));
        let access = Arc::new(Access {
            volume: volume.clone(),
            uid,
            daemon: record.daemon(&target),
            target,
            mounted: OnceCell::new(),
            is_retired: AtomicBool::new(false),
        });
        mounts.push((Arc::clone(&access), Instant::now()));
        Ok(access)
    }

    /// Unmounts what is idle. Never returns.
    pub(crate) async fn sweep(&self, helper: &Helper, record: &MountRecord) {
        loop {
            tokio::time::sleep(SWEEP_EVERY).await;
            self.0
                .lock()
                .iter()
                .for_each(|(access, _)| access.daemon.trim_log());
            for access in self.take_idle() {
                let target = access.target.clone();
                let open = tokio::task::spawn_blocking(move || has_open_files(&target)).await;
                if access.is_broken() || open.is_ok_and(|is_open| !is_open) {
                    match volumes::unmount(helper, record, &access.target, None).await {
                        Ok(_) => continue,
                        Err(error) => warn!(%error, "cannot unmount idle storage"),
                    }
                    access.is_retired.store(true, Ordering::Relaxed);
                }
                self.0.lock().push((access, Instant::now()));
            }
        }
    }

    /// Unmounts everything, because the agent stops.
    pub(crate) async fn close(&self, helper: &Helper, record: &MountRecord) {
        let mounts = std::mem::take(&mut *self.0.lock());
        for (access, _) in mounts {
            access.daemon.kill();
            let _ = volumes::unmount(helper, record, &access.target, None).await;
        }
    }

    fn take_idle(&self) -> Vec<Arc<Access>> {
        let mut idle = Vec::new();
        self.0.lock().retain(|(access, used)| {
            let is_idle =
                Arc::strong_count(access) == 1 && (used.elapsed() > IDLE || access.is_broken());
            if is_idle {
                idle.push(Arc::clone(access));
            }
            !is_idle
        });
        idle
    }
}
