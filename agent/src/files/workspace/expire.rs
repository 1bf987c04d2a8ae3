//! Removes a file that has not been used for a long time, and marks a context archive as used.
//!
//! The two never lose an archive between them. A reuse touches the file by its name before it opens
//! it. A removal takes the name away before it checks the time. So either the removal sees the
//! touch and restores the name, or the reuse finds no file and uploads it.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::fcntl::{OFlag, openat, renameat};
use nix::sys::stat::{Mode, UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{UnlinkatFlags, unlinkat};
use tonic::Code;
use trainyard_proto::v1::storage_response::Kind;
use trainyard_proto::v1::{StorageEnd, StorageWrite};

use super::common::parent;
use super::write::part_of;
use crate::files::channel::{Abort, AgentChannel, Failure};
use crate::os::clock;

/// Marks the archive of this upload as used now, whatever the client's clock says.
pub(super) fn renew(storage: &OwnedFd, path: &Path, write: &mut StorageWrite) {
    if let Some(attributes) = &mut write.attributes {
        attributes.modified_seconds = (clock::unix_ms() / 1_000).cast_signed();
    }
    if let Ok((directory, name)) = parent(storage, path, false) {
        let now = TimeSpec::UTIME_NOW;
        let _ = utimensat(
            &directory,
            &name,
            &now,
            &now,
            UtimensatFlags::NoFollowSymlink,
        );
    }
}

pub(super) fn expire(
    storage: &OwnedFd,
    path: &Path,
    before_s: i64,
    channel: &mut AgentChannel,
) -> Result<(), Abort> {
    let (directory, name) = parent(storage, path, false)?;
    let removed = remove_if_old(&directory, &name, before_s);
    if !removed.map_err(|error| Failure::at(path, &error))? {
        let text = format!(
            "{} was used recently, or is not a regular file",
            path.display()
        );
        return Err(Failure::new(Code::FailedPrecondition, text).into());
    }
    channel.send(Kind::End(StorageEnd::default()))
}

fn remove_if_old(directory: &OwnedFd, name: &Path, before_s: i64) -> std::io::Result<bool> {
    // Opening a file makes an NFS client ask its server for the time.
    let is_old = |name: &Path| -> std::io::Result<bool> {
        let flags = OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
        let status = File::from(openat(directory, name, flags, Mode::empty())?).metadata()?;
        Ok(status.is_file() && status.mtime() < before_s)
    };
    if !is_old(name)? {
        return Ok(false);
    }
    // The name of an incomplete file, so that it is cleaned up after a crash.
    let aside = part_of(name, b"expired");
    renameat(directory, name, directory, &aside)?;
    // A listing removes an old file of such a name too.
    let is_still_old =
        is_old(&aside).unwrap_or_else(|error| error.kind() == std::io::ErrorKind::NotFound);
    if !is_still_old {
        renameat(directory, &aside, directory, name)?;
        return Ok(false);
    }
    match unlinkat(directory, &aside, UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(nix::errno::Errno::ENOENT) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn an_archive_that_is_reused_after_it_was_listed_stays() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = OwnedFd::from(File::open(temporary.path()).unwrap());
        for name in ["reused.tar", "old.tar"] {
            let file = File::create(temporary.path().join(name)).unwrap();
            file.set_modified(UNIX_EPOCH).unwrap();
        }
        std::os::unix::fs::symlink("old.tar", temporary.path().join("link.tar")).unwrap();
        renew(
            &directory,
            Path::new("reused.tar"),
            &mut StorageWrite::default(),
        );
        let remove = |name: &str| remove_if_old(&directory, Path::new(name), 1_000).ok();
        assert_eq!(
            ["link.tar", "reused.tar", "old.tar"].map(remove),
            [None, Some(false), Some(true)]
        );
        assert_eq!(std::fs::read_dir(temporary.path()).unwrap().count(), 2);
    }
}
