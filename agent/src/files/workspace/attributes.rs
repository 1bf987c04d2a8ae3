//! Creates directories and symbolic links in the storage, and sets permissions and modification
//! times.
//!
//! The target of a link is stored and never resolved. Later operations follow the link only within
//! the storage, as they do for links that jobs create. The setuid, setgid and sticky bits are never
//! added.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{OFlag, renameat};
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, fchmod, fstat, futimens, mkdirat, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{UnlinkatFlags, symlinkat, unlinkat};
use trainyard_proto::v1::{FileAttributes, FileLink};
use trainyard_runtime::copy::source_mark;
use trainyard_shared::text::file_name;

use super::common::parent;
use super::write::part_of;
use crate::files::channel::{Abort, Failure};
use crate::isolation::paths::beneath;

/// Sets the attributes of an open file or directory. Returns false if the file system refuses, for
/// example because another user owns it.
pub(super) fn apply(file: impl AsFd, attributes: &FileAttributes) -> bool {
    // On shared storage, the setgid and sticky bits of a directory belong to the administrator's
    // setup.
    let kept = match fstat(&file) {
        Ok(status) if beneath::kind(&status) == SFlag::S_IFDIR => status.st_mode & 0o3000,
        _ => 0,
    };
    let mode = fchmod(
        &file,
        Mode::from_bits_truncate(attributes.mode & 0o777 | kept),
    );
    let time = futimens(&file, &TimeSpec::UTIME_OMIT, &modified(attributes));
    mode.and(time).is_ok()
}

/// Like [`apply`], for a file with the content of the source that has this mark.
pub(super) fn apply_marked(file: impl AsFd, attributes: &FileAttributes, mark: &[u8]) -> bool {
    // Only a writable file takes an extended attribute.
    if !mark.is_empty() && fstat(&file).is_ok_and(|status| status.st_mode & 0o200 == 0) {
        let mode = attributes.mode & 0o777 | 0o200;
        let _ = fchmod(&file, Mode::from_bits_truncate(mode));
    }
    source_mark::set(&file, mark);
    apply(file, attributes)
}

fn modified(attributes: &FileAttributes) -> TimeSpec {
    let nanos = attributes.modified_nanos.min(999_999_999);
    TimeSpec::new(attributes.modified_seconds, nanos.into())
}

/// Creates a directory and its parents if they are missing, and sets its attributes. The storage
/// root is never changed. Returns whether it has the attributes.
pub(super) fn directory(
    storage: &OwnedFd,
    path: &Path,
    attributes: &FileAttributes,
) -> Result<bool, Abort> {
    if path.as_os_str().is_empty() {
        return Ok(true);
    }
    let (above, name) = parent(storage, path, true)?;
    let mode = Mode::from_bits_truncate(attributes.mode & 0o777 | 0o700);
    match mkdirat(&above, &name, mode) {
        Ok(()) | Err(Errno::EEXIST) => {}
        Err(error) => return Err(Failure::at(path, &error.into()).into()),
    }
    match beneath::open(storage, path, OFlag::O_RDONLY | OFlag::O_DIRECTORY) {
        Ok(directory) => Ok(apply(&directory, attributes)),
        // The user may still be allowed to write into it.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(false),
        Err(error) => Err(Failure::at(path, &error).into()),
    }
}

/// Creates a symbolic link. It atomically replaces a file or link of that name, but not a
/// directory. Returns whether it has the attributes.
pub(super) fn link(storage: &OwnedFd, path: &Path, link: &FileLink) -> Result<bool, Abort> {
    let (directory, name) = parent(storage, path, true)?;
    let part = part_of(&name, b"link");
    let discard = || unlinkat(&directory, &part, UnlinkatFlags::NoRemoveDir);
    let _ = discard();
    let created = symlinkat(&file_name::decode(&link.target), &directory, &part)
        .and_then(|()| renameat(&directory, &part, &directory, &name));
    if let Err(error) = created {
        let _ = discard();
        return Err(Failure::at(path, &error.into()).into());
    }
    let applied = link.attributes.as_ref().is_some_and(|attributes| {
        let (time, flags) = (modified(attributes), UtimensatFlags::NoFollowSymlink);
        utimensat(&directory, &name, &TimeSpec::UTIME_OMIT, &time, flags).is_ok()
    });
    Ok(applied)
}
