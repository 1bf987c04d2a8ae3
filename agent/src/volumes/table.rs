//! The mount table. Reading it never touches a mount point.

use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use crate::helper::Failure;

/// One line of the mount table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Mounted {
    pub(super) target: PathBuf,
    pub(super) kind: String,
    pub(super) device: String,
    /// The kernel's number of the file system: mounts of one export share it, with all that is being written.
    pub(super) number: String,
    /// Who mounted it, where ordinary users can: FUSE.
    pub(super) user: Option<u32>,
}

/// The mount table, in order of mounting.
pub(super) fn table() -> io::Result<Vec<Mounted>> {
    read(Path::new("/proc/self/mountinfo"))
}

/// The mount table of a process.
pub(super) fn read(mountinfo: &Path) -> io::Result<Vec<Mounted>> {
    // A path of somebody else's may be no text.
    Ok(String::from_utf8_lossy(&std::fs::read(mountinfo)?)
        .lines()
        .filter_map(parse)
        .collect())
}

/// What is mounted at a directory: of several, the topmost.
pub(super) fn find(target: &Path) -> Result<Option<Mounted>, Failure> {
    let table =
        table().map_err(|error| Failure::new(format!("cannot read the mount table: {error}")))?;
    Ok(table.into_iter().rev().find(|mount| mount.target == target))
}

pub(super) fn parse(line: &str) -> Option<Mounted> {
    let (left, right) = line.split_once(" - ")?;
    let mut right = right.split(' ');
    let mut left = left.split(' ').skip(2);
    let number = left.next()?.to_owned();
    let target = unescape_path(left.nth(1)?);
    let kind = right.next()?.to_owned();
    let device = unescape(right.next()?);
    let options = right.next().unwrap_or_default();
    let user = options
        .split(',')
        .find_map(|option| option.strip_prefix("user_id="))
        .filter(|_| kind.starts_with("fuse"));
    Some(Mounted {
        target,
        device: String::from_utf8_lossy(&device).into_owned(),
        number,
        user: user.and_then(|user| user.parse().ok()),
        kind,
    })
}

/// A path as the mount table writes it.
pub(crate) fn unescape_path(text: &str) -> PathBuf {
    std::ffi::OsString::from_vec(unescape(text)).into()
}

/// Blanks and backslashes stand as `\040` and the like.
fn unescape(text: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&first, after)) = rest.split_first() {
        let octal = after
            .get(..3)
            .filter(|_| first == b'\\')
            .and_then(|digits| std::str::from_utf8(digits).ok());
        match octal.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) => {
                out.push(byte);
                rest = &after[3..];
            }
            None => {
                out.push(first);
                rest = after;
            }
        }
    }
    out
}
