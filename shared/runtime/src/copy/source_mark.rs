//! Records on a copy which version of which file it is, in an extended attribute. Two files may
//! have one size and one modification time, so these alone do not show that a copy is current.

use std::fs::Metadata;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use ring::digest::{SHA256, digest};
use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};
use rustix::io::Errno;

use super::batch::changed_nanos;

const ATTRIBUTE: &str = "user.trainyard.source";
const BYTES: usize = 16;

/// The mark of the file `source` at this status change time.
#[must_use]
pub fn of(source: &str, changed_nanos: i64) -> Vec<u8> {
    let text = format!("{source} {changed_nanos}");
    digest(&SHA256, text.as_bytes()).as_ref()[..BYTES].to_vec()
}

/// The mark of a local file.
#[must_use]
pub fn of_local(status: &Metadata) -> Vec<u8> {
    let changed = changed_nanos(status.ctime(), status.ctime_nsec());
    of(&status.ino().to_string(), changed)
}

/// Marks a writable file, if its file system allows that.
pub fn set(copy: impl AsFd, mark: &[u8]) {
    if mark.len() == BYTES {
        let _ = fsetxattr(copy, ATTRIBUTE, mark, XattrFlags::empty());
    }
}

/// Whether the file has this mark, or is on a file system without extended attributes.
#[must_use]
pub fn allows(copy: impl AsFd, mark: &[u8]) -> bool {
    let mut found = [0_u8; BYTES];
    match fgetxattr(copy, ATTRIBUTE, &mut found[..]) {
        Ok(length) => found.get(..length) == Some(mark),
        Err(error) => error == Errno::NOTSUP,
    }
}
