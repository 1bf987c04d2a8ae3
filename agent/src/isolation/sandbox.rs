//! The private mounts of a job on the host: its volumes, `/dev/shm`, `/tmp`, and a `/proc` that
//! hides the processes of other users.
//!
//! Each task gets a copy of the host's mount namespace with these mounts changed. The tasks of an
//! attempt share the file systems behind them, which are in the attempt's state directory, so a
//! restarted agent needs no record of a namespace. If the host's mounts are shared, as with
//! systemd, any other mount appears in all copies. A private `/tmp` stops that in one direction:
//! the host no longer sees what a task mounts.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::ResolveFlag;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use serde::{Deserialize, Serialize};

use crate::isolation::mount_paths::MountPath;
use crate::isolation::paths::attach::{Binds, Detached};
use crate::isolation::paths::{UserPath, beneath};
use crate::isolation::snapshot::Snapshot;
use crate::os::mountinfo::{self, MountEntry};
use crate::os::user::Credentials;

/// Where programs keep shared memory.
pub(crate) const SHM: &str = "/dev/shm";
/// Where programs keep temporary files.
pub(crate) const TMP: &str = "/tmp";
/// The attempt's `/dev/shm`, in its state directory.
pub(crate) const SHM_NAME: &str = "shm";
/// The attempt's `/tmp`, in its state directory.
pub(crate) const TMP_NAME: &str = "tmp";
/// Where each job sees its own volumes, below its UUID. The host has links there.
pub(crate) const JOB_MOUNTS: &str = "/run/trainyard-jobs";
/// A second path of a job's volumes, which is the same for all jobs. On the host, it is empty.
pub(crate) const JOB_MOUNT_ROOT: &str = "/run/trainyard-mounts";
/// Where jobs see the volumes of their cluster, below its name. The host has links there.
pub(crate) const CLUSTER_MOUNTS: &str = "/run/trainyard-clusters";
const NONE: Option<&str> = None;

/// The private parts of a task's view of the host. The default has none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sandbox {
    /// The attempt's state directory.
    pub state_dir: PathBuf,
    /// Whether processes of other users are hidden.
    pub hides_processes: bool,
    /// Size of the attempt's own `/dev/shm`. `None`: it has the host's.
    pub shm_bytes: Option<u64>,
    /// Whether the attempt has its own `/tmp`.
    pub private_tmp: bool,
    /// Directories of the job in the host's `/dev/shm` or `/tmp`, which stay visible.
    pub visible: Vec<UserPath>,
    /// A file of the agent that replaces `/etc/hosts`.
    #[serde(default)]
    pub hosts: Option<PathBuf>,
    /// The job's mount paths. They also apply in a container, so [`Sandbox::enter`] leaves them to
    /// the caller.
    #[serde(default)]
    pub mount_paths: Vec<MountPath>,
    /// The job's context, which covers the submitted directory. Also left to the caller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<Box<Snapshot>>,
    /// The job's volumes.
    #[serde(default)]
    pub views: Vec<View>,
    /// What a task in a container sees of this sandbox; see
    /// [`crate::isolation::container::task_mounts`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container_mounts: Option<Box<ContainerMounts>>,
}

/// A directory of the agent, and the path at which the job sees it. No user can change either path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    pub(crate) source: PathBuf,
    pub(crate) target: PathBuf,
}

impl View {
    /// Where the agent finds what the job sees at `path`.
    pub(crate) fn on_host(views: &[View], path: UserPath) -> UserPath {
        views
            .iter()
            .fold(path, |path, view| match path.strip_prefix(&view.target) {
                Some(rest) => UserPath::from(&view.source).join(rest),
                None => path,
            })
    }
}

/// The mounts of one task in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerMounts {
    /// In the order in which they are attached.
    pub(crate) mounts: Vec<TaskMount>,
    /// Directories in the container that no mount may hide.
    pub(crate) protected: Vec<UserPath>,
    /// Whether root may create mount points among the image's files. Not with apptainer and enroot,
    /// where they belong to the user.
    pub(crate) image_belongs_to_root: bool,
}

/// A directory or file of the host, and its path in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TaskMount {
    pub(crate) source: UserPath,
    pub(crate) target: UserPath,
    pub(crate) read_only: bool,
    /// Whether it is left out if the user cannot open it.
    pub(crate) is_optional: bool,
}

impl Sandbox {
    /// Moves this process into the sandbox. It must be root and have one thread.
    pub(crate) fn enter(&self, user: &Credentials) -> io::Result<()> {
        if !self.hides_processes
            && self.shm_bytes.is_none()
            && !self.private_tmp
            && self.hosts.is_none()
            && self.views.is_empty()
        {
            return Ok(());
        }
        // Before the namespace is copied, so that the next task finds them.
        let mut private = Vec::new();
        if let Some(bytes) = self.shm_bytes {
            private.push((SHM, self.mount_shm(bytes)?));
        }
        if self.private_tmp {
            private.push((TMP, self.create_tmp()?));
        }
        unshare(CloneFlags::CLONE_NEWNS)?;
        if self.hides_processes {
            hide_processes()?;
        }
        if let Some(hosts) = &self.hosts
            && let Ok(real) = fs::canonicalize("/etc/hosts")
        {
            keep_private(&real)?;
            mount(Some(hosts), &real, NONE, MsFlags::MS_BIND, NONE)?;
        }
        if self
            .views
            .iter()
            .any(|view| view.target.starts_with(JOB_MOUNTS))
        {
            // Hides the host's links. A program that resolved one would store the attempt's path.
            cover(JOB_MOUNTS, &Detached::tmpfs()?)?;
        }
        for View { source, target } in &self.views {
            fs::create_dir_all(target)?;
            keep_private(target)?;
            mount(
                Some(source),
                target,
                NONE,
                MsFlags::MS_BIND | MsFlags::MS_REC,
                NONE,
            )?;
        }
        let visible = if self.visible.is_empty() {
            None
        } else {
            Some(Binds::open(user, &self.visible)?)
        };
        // All sources first: the data directory may be in a directory that is about to be covered.
        let sources = private.iter().map(|(place, source)| {
            let source = Detached::of(&beneath::open_root(source)?)?;
            Ok((*place, source))
        });
        for (place, source) in sources.collect::<io::Result<Vec<_>>>()? {
            cover(place, &source)?;
            if let Some(visible) = &visible {
                let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS;
                visible.attach(place, &beneath::open_root(place.as_ref())?, resolve)?;
            }
        }
        Ok(())
    }

    /// The kernel charges the pages to the cgroup of the process that writes them, so they count
    /// against the job's memory.
    fn mount_shm(&self, bytes: u64) -> io::Result<PathBuf> {
        let path = self.state_dir.join(SHM_NAME);
        // Tasks start at the same time, and a second mount would give each its own memory.
        let turn = fs::File::open(&self.state_dir)?;
        turn.lock()?;
        fs::create_dir_all(&path)?;
        if fs::metadata(&path)?.dev() == fs::metadata(&self.state_dir)?.dev() {
            let options = format!("mode=1777,size={bytes}");
            let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
            mount(
                Some("shm"),
                &path,
                Some("tmpfs"),
                flags,
                Some(options.as_str()),
            )?;
        }
        Ok(path)
    }

    fn create_tmp(&self) -> io::Result<PathBuf> {
        let path = self.state_dir.join(TMP_NAME);
        fs::create_dir_all(&path)?;
        fs::set_permissions(&path, Permissions::from_mode(0o1777))?;
        Ok(path)
    }
}

/// Mounts `source` on `place`, in this namespace alone.
fn cover(place: &str, source: &Detached) -> io::Result<()> {
    let real = fs::canonicalize(place)?;
    keep_private(&real)?;
    source.attach(&beneath::open_root(&real)?)?;
    Ok(keep_private(&real)?)
}

/// Keeps what is mounted at `path` from appearing on the host.
fn keep_private(path: &Path) -> nix::Result<()> {
    // Only a mount point accepts this, so the first success is the mount that holds `path`.
    let stop_passing_on = |path: &Path| mount(NONE, path, NONE, MsFlags::MS_SLAVE, NONE);
    let mut results = path.ancestors().map(stop_passing_on);
    results
        .find(|result| *result != Err(Errno::EINVAL))
        .unwrap_or(Err(Errno::EINVAL))
}

fn hide_processes() -> io::Result<()> {
    // Or the new mount would appear on the host too.
    mount(NONE, "/proc", NONE, MsFlags::MS_PRIVATE, NONE)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    Ok(mount(
        Some("proc"),
        "/proc",
        Some("proc"),
        flags,
        Some("hidepid=2"),
    )?)
}

/// Finds out what this host can do, in a helper process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ProbeRequest {
    pub(crate) data_dir: PathBuf,
}

/// The further abilities of a host whose agent may create mount namespaces.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct SandboxSupport {
    /// Whether mounts of the host and of tasks reach each other.
    pub(crate) shares_mounts: bool,
    /// Whether `hidepid` is an option of one mount of `/proc`, as from Linux 5.8 on.
    pub(crate) hides_processes: bool,
    /// Whether [`JOB_MOUNTS`] and [`JOB_MOUNT_ROOT`] exist.
    pub(crate) has_mount_root: bool,
}

impl ProbeRequest {
    pub(crate) fn probe(&self) -> io::Result<SandboxSupport> {
        let table = mountinfo::table()?;
        let data_dir = fs::canonicalize(&self.data_dir)?;
        let shares_mounts = is_shared(&table, "/".as_ref()) && is_shared(&table, &data_dir);
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?;
        mount(Some("shm"), SHM, Some("tmpfs"), MsFlags::empty(), NONE)?;
        let device = || fs::metadata("/proc").map(|proc| proc.dev());
        let before = device()?;
        Ok(SandboxSupport {
            shares_mounts,
            has_mount_root: fs::create_dir_all(JOB_MOUNTS)
                .and(fs::create_dir_all(JOB_MOUNT_ROOT))
                .is_ok(),
            hides_processes: hide_processes().is_ok() && device()? != before,
        })
    }
}

/// Whether the mount that holds a path is shared. Of several mounts at one place the topmost
/// counts.
fn is_shared(table: &[MountEntry], path: &Path) -> bool {
    let at = |place: &Path| table.iter().rev().find(|mount| mount.target == place);
    let mount = path.ancestors().find_map(at);
    mount.is_some_and(|mount| mount.is_shared)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_and_topmost_mount_says_whether_a_path_is_shared() {
        let table = "1 0 8:1 / / rw shared:1 - ext4 /dev/a rw\n\
                     2 1 8:2 / /var rw shared:2 - ext4 /dev/b rw\n\
                     3 2 8:3 / /var rw - ext4 /dev/c rw\n";
        let table = &mountinfo::parse_table(table);
        assert!(is_shared(table, "/srv/data".as_ref()));
        assert!(!is_shared(table, "/var/lib/data".as_ref()));
    }
}
