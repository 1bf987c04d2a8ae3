//! Mounts and unmounts the volumes of clusters and jobs: host paths, NFS, [`remote`] storage, and
//! file systems that a user's command mounts.
//!
//! Everything that touches a volume runs in a helper process with a deadline ([`Helper`]). The
//! current mounts are read from `/proc/self/mountinfo`, never from the mount point, which hangs
//! with its server. Must never remove anything except symbolic links and empty directories at mount
//! points, or unmount anything that is not in the [`MountRecord`].
//!
//! A host path is a symbolic link at the mount point, so it needs no privilege. A job's mount
//! command runs as one of its tasks, and a cluster's runs as root; both get the mount point as
//! their last argument. NFS mounts never honour set-user-ID files or devices.

mod cluster_mounts;
mod command;
mod interrupt;
mod known;
mod mounting;
mod record;
pub mod remote;
mod requests;

use std::io;
use std::path::{Path, PathBuf};

use tracing::{debug, warn};
use trainyard_proto::v1::{NameValuePair, NfsVolume, volume};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::{mount_options, remote_storage};

use crate::isolation::nfs_subdirectory::Subdirectory;
use crate::isolation::paths::UserPath;
use crate::layout::MountPoint;
use crate::os::mountinfo;
use crate::os::network::in_brackets;
use crate::os::removal::remove_link;
use crate::os::user::Credentials;
use crate::process::helper::{Helper, HelperError};
use crate::process::shim::TaskSpec;

pub use cluster_mounts::ClusterMounts;
pub(crate) use interrupt::InterruptRequest;
pub use interrupt::{Interrupted, interrupt};
pub(crate) use known::KnownMounts;
pub(crate) use mounting::{missing_nfs_helper, unmount_of_user};
pub use record::{MountOrigin, MountRecord};
use remote::MountUser;
use requests::Source;
pub use requests::Unmounted;
pub(crate) use requests::{MountRequest, UnmountRequest, command_line};

/// Where a volume comes from, for the log: `SERVER:/EXPORT`, a directory of the node, or the
/// program of the mount command. Its arguments are left out: they may hold a password.
#[must_use]
pub fn describe(point: &MountPoint) -> String {
    match &point.volume.source {
        Some(volume::Source::HostPath(path)) => path.clone(),
        Some(volume::Source::Nfs(nfs)) => export(nfs),
        Some(volume::Source::Remote(remote)) => {
            remote_storage::without_options(&remote.url).to_owned()
        }
        Some(volume::Source::MountCommand(command)) => {
            let program = command.split_whitespace().next().unwrap_or_default();
            // The first word may be a variable or part of a script, and so contain a secret.
            let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+".contains(c);
            if !program.is_empty() && program.chars().all(plain) {
                format!("mount command `{program}`")
            } else {
                "mount command".to_owned()
            }
        }
        None => "nothing".to_owned(),
    }
}

/// A mounted file system.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Device {
    /// The kernel's number. Mounts of one export share it.
    pub(crate) number: String,
    /// Such as `SERVER:/EXPORT`.
    pub(crate) name: String,
    /// Whether the kernel is the client of its server.
    pub(crate) is_in_kernel: bool,
}

/// What is mounted at a directory. Does not touch it.
pub(crate) fn device_at(target: &Path) -> Option<Device> {
    let found = mountinfo::find(target).ok()??;
    Some(Device {
        is_in_kernel: found.kind.starts_with("nfs") || found.kind == "lustre",
        number: found.number,
        name: found.device,
    })
}

/// `SERVER:/EXPORT`, with brackets around an IPv6 address.
fn export(nfs: &NfsVolume) -> String {
    format!("{}:{}", in_brackets(&nfs.address), nfs.path)
}

/// Mounts a volume, unless an earlier agent or an administrator has mounted it.
///
/// # Errors
/// The error names the volume and its source, and has the mount program's output.
pub async fn mount(
    helper: &Helper,
    record: &MountRecord,
    point: &MountPoint,
    user: &Credentials,
) -> Result<(), MountError> {
    mount_for(helper, record, point, &MountUser::new(user), None).await
}

/// As [`mount`]. A mount command runs as `task`, if there is one.
pub(crate) async fn mount_for(
    helper: &Helper,
    record: &MountRecord,
    point: &MountPoint,
    user: &MountUser,
    task: Option<TaskSpec>,
) -> Result<(), MountError> {
    let refuse = |message| MountError::of(point, message, String::new());
    let unrecorded = |error: io::Error| refuse(format!("cannot update the mount record: {error}"));
    let _mounting = record.mounting.read().await;
    let target = &point.target;
    let known = record.get(target);
    let mut request = match &point.volume.source {
        Some(volume::Source::Remote(volume)) => {
            let user = MountUser {
                refresh_seconds: point.volume.refresh_seconds,
                ..user.clone()
            };
            let mount = remote::Mount::new(volume, &user, record.daemon(target), helper.deadline());
            MountRequest {
                target: target.clone(),
                source: Source::Remote(mount.map_err(refuse)?),
                replaces: known.is_some(),
            }
        }
        _ => request(point, &user.credentials, known.is_some()).map_err(refuse)?,
    };
    if let (Source::Command { command, .. }, Some(_)) = (&mut request.source, &task) {
        *command = None;
    }
    let find = || mountinfo::find(target).map_err(|error| refuse(error.to_string()));
    match find()? {
        Some(there) if !known.is_some_and(|made| made.includes(&there)) => {
            if !request.source.is(&there) {
                return Err(refuse(mounting::occupied(target, &there).message));
            }
            return record.put(target, MountOrigin::Found).map_err(unrecorded);
        }
        // The helper replaces a mount whose daemon has failed.
        Some(_) if record.daemon(target).exists() => record
            .put(target, MountOrigin::Mount(None))
            .map_err(unrecorded)?,
        Some(_) => {}
        None => {
            let made = match request.source {
                Source::HostPath(_) => MountOrigin::Link,
                Source::Nfs { .. } | Source::Command { .. } | Source::Remote(_) => {
                    MountOrigin::Mount(None)
                }
            };
            record.put(target, made).map_err(unrecorded)?;
        }
    }
    let real = helper
        .ask(request)
        .await
        .map_err(|error| MountError::from_helper(point, error))?;
    if let (Some(volume::Source::HostPath(path)), Some(real)) = (&point.volume.source, real) {
        record.known.learn(path.as_ref(), &real);
    }
    if let Some(task) = task
        && find()?.is_none()
    {
        let ran = Box::pin(command::run_as_task(helper, &task, target)).await;
        ran.map_err(|error| MountError::from_helper(point, error))?;
    }
    if record.get(target) == Some(MountOrigin::Mount(None)) {
        let table = mountinfo::table().map_err(unrecorded)?.into_iter();
        let made = table.filter(|mount| mount.target.starts_with(target));
        let made = MountOrigin::Mount(Some(made.map(Into::into).collect()));
        record.put(target, made).map_err(unrecorded)?;
    }
    Ok(())
}

/// Takes a volume away that the agent mounted, if necessary behind the back of whatever still uses
/// it, and the mount point with it. `user`: the job's, whose own mounts in the volume go too.
///
/// # Errors
/// Not even that worked.
pub async fn unmount(
    helper: &Helper,
    record: &MountRecord,
    target: &Path,
    user: Option<&Credentials>,
) -> Result<Unmounted, MountError> {
    let Some(made) = record.get(target) else {
        return Ok(Unmounted::Absent);
    };
    let daemon = record.daemon(target);
    let mounted = mountinfo::find(target).ok().flatten();
    let request = |lazy| UnmountRequest {
        target: target.to_owned(),
        made: made.clone(),
        user: user.map(|user| user.uid),
        lazy,
    };
    // A link on the agent's own disk cannot hang, so it needs no helper.
    let is_link = made == MountOrigin::Link && mounted.is_none();
    let mut outcome = if is_link && remove_link(record.data_dir(), target) {
        Ok(Unmounted::Clean)
    } else {
        helper.ask(request(false)).await
    };
    if matches!(outcome, Err(HelperError::Deadline { .. })) {
        // Its server does not answer. Others than tasks may hang there, such as a copy of their
        // output.
        let given_up = interrupt(helper, record, target, Vec::new()).await;
        debug!(target = %target.display(), ?given_up, "the server is not responding");
        // The kernel takes a mount out of the tree before it waits for the server.
        let is_gone = || matches!(mountinfo::find(target), Ok(None));
        outcome = if is_gone() {
            Ok(Unmounted::Unanswered)
        } else {
            match helper.ask(request(true)).await {
                Err(HelperError::Deadline { .. }) if is_gone() => Ok(Unmounted::Lazy),
                other => other,
            }
        };
    }
    let outcome = outcome.map_err(|error| unmount_error(target, error))?;
    if daemon.exists() && !matches!(outcome, Unmounted::Kept(_)) {
        let removed = tokio::task::spawn_blocking(move || daemon.remove()).await;
        if let Ok(Err(error)) = removed {
            let (message, output) = (
                format!("cannot remove the volume's cache: {error}"),
                String::new(),
            );
            return Err(unmount_error(
                target,
                HelperError::Failed { message, output },
            ));
        }
    }
    let noted = match (&outcome, mounted) {
        // The next one who is done with it tries again.
        (Unmounted::Kept(_), _) => Ok(()),
        (Unmounted::Lazy, Some(mounted)) => {
            let device = &mounted.device;
            warn!(target = %target.display(), device, "detached while in use; the kernel will finish the unmount later");
            let noted = record.detached(&mounted);
            noted.and_then(|()| record.forget(target))
        }
        _ => record.forget(target),
    };
    if let Err(error) = noted {
        // It names a mount point where nothing is any more, which does no harm.
        warn!(%error, "cannot update the mount record");
    }
    Ok(outcome)
}

fn unmount_error(target: &Path, error: HelperError) -> MountError {
    let (message, output) = words(error);
    let details = vec![
        detail("mountPoint", &target.display().to_string()),
        detail("output", &output),
    ];
    MountError {
        is_timeout: false,
        code: ErrorCode::UnmountError,
        message,
        details: without_empty(details),
    }
}

/// Mount points at or below a directory, deepest first. Touches none of them.
///
/// # Errors
/// `/proc` cannot be read.
pub fn mounts_below(root: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(mountinfo::table()?
        .into_iter()
        .rev()
        .map(|mount| mount.target)
        .filter(|target| target.starts_with(root))
        .collect())
}

/// Whether something is mounted at this very directory. Does not touch it.
#[must_use]
pub fn is_mounted(target: &Path) -> bool {
    mountinfo::find(target).is_ok_and(|found| found.is_some())
}

/// The mount point below `root` that a path starts with. Does not touch it.
pub(crate) fn holding(root: &Path, path: &UserPath) -> Option<PathBuf> {
    let mounts = mounts_below(root).ok()?.into_iter();
    let holding = mounts.filter(|mount| mount != root && path.starts_with(mount));
    holding.min_by_key(|mount| mount.as_os_str().len())
}

fn request(point: &MountPoint, user: &Credentials, replaces: bool) -> Result<MountRequest, String> {
    let source = match &point.volume.source {
        Some(volume::Source::HostPath(path)) => Source::HostPath(PathBuf::from(path)),
        Some(volume::Source::Nfs(nfs)) => {
            let options = mount_options::check_source(&nfs.address, &nfs.path)
                .and_then(|()| mount_options::for_mount(&nfs.nfs_version, &nfs.mount_options))
                .map_err(|error| {
                    format!("cannot mount file server {}: {error}", nfs.file_server)
                })?;
            Source::Nfs {
                file_server: nfs.file_server.clone(),
                device: export(nfs),
                options,
                subdirectory: Subdirectory::of(nfs, user),
            }
        }
        Some(volume::Source::MountCommand(command)) => Source::Command {
            command: Some(command.clone()),
            user: user.clone(),
        },
        Some(volume::Source::Remote(_)) | None => {
            return Err("the volume has no source; upgrade the agent".to_owned());
        }
    };
    Ok(MountRequest {
        target: point.target.clone(),
        source,
        replaces,
    })
}

/// A volume that cannot be mounted or unmounted.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{message}")]
pub struct MountError {
    code: ErrorCode,
    message: String,
    details: Vec<NameValuePair>,
    is_timeout: bool,
}

impl MountError {
    /// Whether a file server or a directory of the host did not answer, or is not mounted. A mount
    /// command that takes too long does not count.
    #[must_use]
    pub fn is_timeout(&self) -> bool {
        self.is_timeout
    }

    /// Stable code: `FileServerMountError` for NFS, else `MountError`; `UnmountError`.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        self.code
    }

    /// Facts behind the message: volume, fileServer, server, export, options, command, path,
    /// mountPoint, output.
    #[must_use]
    pub fn details(&self) -> Vec<NameValuePair> {
        self.details.clone()
    }

    /// The error of a host path whose file system is not mounted on this node.
    pub(crate) fn if_unmounted(
        record: &MountRecord,
        point: &MountPoint,
        node: &str,
    ) -> Option<Self> {
        let Some(volume::Source::HostPath(path)) = &point.volume.source else {
            return None;
        };
        let message = record.known.refusal(path.as_ref(), node)?;
        Some(Self {
            is_timeout: true,
            ..Self::of(point, message, String::new())
        })
    }

    /// A volume that was mounted and is of no use any more. `why`: in the system's words.
    pub(crate) fn broken(point: &MountPoint, why: &str) -> Self {
        let message = format!(
            "{} failed while the job was running ({why})",
            describe(point)
        );
        Self::of(point, message, String::new())
    }

    fn from_helper(point: &MountPoint, error: HelperError) -> Self {
        let is_command = matches!(point.volume.source, Some(volume::Source::MountCommand(_)));
        let is_timeout = !is_command
            && match &error {
                HelperError::Deadline { .. } => true,
                HelperError::Failed { message, .. } => message.starts_with(remote::UNREACHABLE),
                HelperError::Start(_) | HelperError::Answer(_) => false,
            };
        let (mut message, output) = match error {
            HelperError::Deadline { deadline_ms, .. } => (
                format!("no response within {} s", deadline_ms as f64 / 1000.0),
                String::new(),
            ),
            other => words(other),
        };
        if let Some(volume::Source::Nfs(nfs)) = &point.volume.source
            && !message.contains(&nfs.path)
        {
            message = format!(
                "cannot mount {} of file server {}: {message}",
                export(nfs),
                nfs.file_server
            );
        }
        Self {
            is_timeout,
            ..Self::of(point, message, output)
        }
    }

    fn of(point: &MountPoint, message: String, output: String) -> Self {
        let volume = &point.volume;
        let mut details = vec![detail("volume", &volume.relative_mount_path)];
        let code = match &volume.source {
            Some(volume::Source::Nfs(nfs)) => {
                details.push(detail("fileServer", &nfs.file_server));
                details.push(detail("server", &nfs.address));
                details.push(detail("export", &nfs.path));
                details.push(detail("options", &nfs.mount_options));
                ErrorCode::FileServerMountError
            }
            Some(volume::Source::HostPath(path)) => {
                details.push(detail("path", path));
                ErrorCode::MountError
            }
            Some(volume::Source::MountCommand(command)) => {
                details.push(detail("command", command));
                ErrorCode::MountError
            }
            Some(volume::Source::Remote(remote)) => {
                details.push(detail("url", &remote.url));
                ErrorCode::MountError
            }
            None => ErrorCode::MountError,
        };
        details.push(detail("mountPoint", &point.target.display().to_string()));
        details.push(detail("output", &output));
        Self {
            code,
            message: format!("volume {}: {message}", volume.relative_mount_path),
            details: without_empty(details),
            is_timeout: false,
        }
    }
}

fn words(error: HelperError) -> (String, String) {
    match error {
        HelperError::Failed { message, output } => (message, output),
        other => (other.to_string(), String::new()),
    }
}

fn detail(name: &str, value: &str) -> NameValuePair {
    NameValuePair {
        name: name.to_owned(),
        value: value.to_owned(),
    }
}

fn without_empty(mut details: Vec<NameValuePair>) -> Vec<NameValuePair> {
    details.retain(|detail| !detail.value.is_empty());
    details
}

#[cfg(test)]
mod tests;
