//! Compares the files of an unpacked context with their records, and removes them.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat, readlinkat};
use nix::sys::stat::{FchmodatFlags, Mode, fchmodat, fstat};
use nix::unistd::{UnlinkatFlags, unlinkat};

use super::manifest::{self, Kind, Record};

/// Whether a file has the content of its record, or a link its target.
pub(crate) fn has_content(
    directory: &OwnedFd,
    name: &Path,
    record: &Record,
    block: &mut [u8],
) -> io::Result<bool> {
    let crc32 = match record.kind {
        Kind::Directory => return Ok(false),
        Kind::Link => crc32fast::hash(readlinkat(directory, name)?.as_encoded_bytes()),
        Kind::File => {
            let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
            let mut file = File::from(openat(directory, name, flags, Mode::empty())?);
            let status = file.metadata()?;
            if !status.is_file() || status.len() != record.size {
                return Ok(false);
            }
            manifest::copy(&mut file, &mut io::sink(), block)?
        }
    };
    Ok(crc32 == record.crc32)
}

/// Also in a read-only directory, if the user owns it.
pub(crate) fn unlink(directory: &OwnedFd, name: &Path, flags: UnlinkatFlags) -> nix::Result<()> {
    match unlinkat(directory, name, flags) {
        Err(Errno::EACCES) => {
            let mode = Mode::from_bits_truncate(fstat(directory)?.st_mode | 0o200);
            fchmodat(directory, ".", mode, FchmodatFlags::FollowSymlink)?;
            unlinkat(directory, name, flags)
        }
        result => result,
    }
}
