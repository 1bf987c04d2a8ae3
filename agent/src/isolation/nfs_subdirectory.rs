//! Mounts a directory below an NFS export without letting root resolve its path.
//!
//! `mount SERVER:/EXPORT/DIRECTORY` resolves the path as root: through directories that are closed
//! to the user, and along links into other exports. The helper therefore mounts the export in a
//! private namespace, opens the directory there as the user, and mounts that descriptor.

use std::fs::File;
use std::io;
use std::path::Path;

use nix::fcntl::OFlag;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use serde::{Deserialize, Serialize};
use trainyard_proto::v1::NfsVolume;

use crate::isolation::paths::attach::Detached;
use crate::isolation::paths::{AsUser, UserPath, beneath};
use crate::os::network::in_brackets;
use crate::os::user::Credentials;

/// A directory below an export.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Subdirectory {
    /// `SERVER:/EXPORT`.
    pub(crate) export: String,
    path: UserPath,
    user: Credentials,
}

impl Subdirectory {
    /// `None`: the volume is the whole export.
    pub(crate) fn of(nfs: &NfsVolume, user: &Credentials) -> Option<Self> {
        let export = nfs.path.strip_suffix(&nfs.directory)?.trim_end_matches('/');
        let export = if export.is_empty() { "/" } else { export };
        (!nfs.directory.is_empty()).then(|| Self {
            export: format!("{}:{export}", in_brackets(&nfs.address)),
            path: UserPath::from(&nfs.directory),
            user: user.clone(),
        })
    }

    /// Mounts the directory at `target`. `mount_export` mounts the export there.
    pub(crate) fn mount<E: From<io::Error>>(
        &self,
        target: &Path,
        mount_export: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        let failed = |error: io::Error| E::from(self.path.error(error));
        let host = leave_host().map_err(failed)?;
        mount_export()?;
        let moved = self.open(target).and_then(|directory| {
            // Otherwise the export would stay mounted until this process exits, and look as if it
            // were in use.
            umount2(target, MntFlags::MNT_DETACH)?;
            setns(host, CloneFlags::CLONE_NEWNS)?;
            directory.attach(&beneath::open_root(target)?)
        });
        moved.map_err(failed)
    }

    fn open(&self, target: &Path) -> io::Result<Detached> {
        let export = beneath::open_root(target)?;
        let directory = AsUser::during(&self.user, |user| {
            if self.user.is_root() {
                // For a cluster, any user's link would be followed with root's rights.
                beneath::open_without_links(&export, user.path(&self.path))
            } else {
                beneath::open(
                    &export,
                    user.path(&self.path),
                    OFlag::O_PATH | OFlag::O_DIRECTORY,
                )
            }
        });
        match directory {
            Err(error) if error.raw_os_error() == Some(libc::EXDEV) => {
                Err(io::Error::other("a symbolic link leads out of the export"))
            }
            directory => Detached::of(&directory?),
        }
    }
}

/// Enters a mount namespace whose mounts no one else sees. Returns the one that it left.
fn leave_host() -> io::Result<File> {
    let (host, none) = (File::open("/proc/self/ns/mnt")?, None::<&str>);
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
    Ok(host)
}
