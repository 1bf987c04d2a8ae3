//! Gives the job's user the files of a podman or docker container, as apptainer and enroot do.
//!
//! `container::prepared` keeps the result. Images are built as root, and often keep programs in
//! `/root`. Changing the owner of a file copies it out of the image, so only directories and
//! unreadable files change. The user can then read and replace everything. That is no new right: an
//! image can give its files to any user.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, OpenHow, ResolveFlag, openat, openat2};
use nix::sys::stat::{Mode, SFlag, fstat};
use nix::unistd::{Uid, fchownat};
use serde::{Deserialize, Serialize};

use crate::isolation::container::Container;
use crate::isolation::paths::beneath;
use crate::os::mountinfo::MountEntry;

/// Each level keeps two descriptors open.
const MAX_DEPTH: usize = 128;

/// For a helper process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct OwnershipRequest {
    pub(crate) container: Container,
    pub(crate) uid: u32,
}

impl OwnershipRequest {
    pub(crate) fn change_owner(&self) -> io::Result<()> {
        self.container.namespaces()?.enter()?;
        let root = beneath::open_root("/".as_ref())?;
        Ok(give(root.as_fd(), c".", self.uid.into(), MAX_DEPTH)?)
    }
}

/// Does the same for the copies that the runtime makes of the image's `VOLUME`s for each container.
/// `table` has the container's mounts, of which the site's are still read-only. `proc` is the
/// host's.
pub(super) fn give_volumes(proc: &OwnedFd, table: &[MountEntry], uid: u32) -> io::Result<()> {
    let is_anonymous = |root: &str| {
        let name = root
            .strip_suffix("/_data")
            .and_then(|it| it.rsplit('/').next());
        name.is_some_and(|it| it.len() == 64 && it.bytes().all(|byte| byte.is_ascii_hexdigit()))
    };
    for volume in table
        .iter()
        .filter(|it| is_anonymous(&it.root) && !it.has_option("ro"))
    {
        let how = OpenHow::new()
            .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_NO_SYMLINKS);
        let Ok(top) = openat2(AT_FDCWD, &volume.target, how) else {
            continue;
        };
        // The path may lead to another mount by now.
        let path = format!("self/fdinfo/{}", top.as_raw_fd());
        let info = openat(proc, path.as_str(), OFlag::O_CLOEXEC, Mode::empty())?;
        let info = io::read_to_string(File::from(info))?;
        let mut ids = info.lines().filter_map(|it| it.strip_prefix("mnt_id:"));
        if ids.any(|id| id.trim() == volume.id) {
            give(top.as_fd(), c".", uid.into(), MAX_DEPTH)?;
        }
    }
    Ok(())
}

/// Code of the image may be moving files, so this works only on descriptors. It follows no link,
/// and enters no mount: those are the host's files.
fn give(parent: BorrowedFd<'_>, name: &CStr, user: Uid, depth: usize) -> nix::Result<()> {
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_NO_SYMLINKS | ResolveFlag::RESOLVE_NO_XDEV);
    let file = match openat2(parent, name, how) {
        Err(Errno::EXDEV | Errno::ELOOP | Errno::ENOENT) => return Ok(()),
        opened => opened?,
    };
    let status = fstat(&file)?;
    let kind = beneath::kind(&status);
    let is_only_for_owner = (status.st_mode >> 6) & !status.st_mode & 0o5 != 0;
    if kind == SFlag::S_IFDIR || kind == SFlag::S_IFREG && is_only_for_owner {
        fchownat(&file, "", Some(user), None, AtFlags::AT_EMPTY_PATH)?;
    }
    if kind == SFlag::S_IFDIR && depth > 0 {
        for entry in Dir::openat(&file, ".", OFlag::O_CLOEXEC, Mode::empty())? {
            let entry = entry?;
            if ![c".", c".."].contains(&entry.file_name()) {
                give(file.as_fd(), entry.file_name(), user, depth - 1)?;
            }
        }
    }
    Ok(())
}
