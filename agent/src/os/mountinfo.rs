//! Parses the mount table, `/proc/PID/mountinfo`. Reading the table never touches a mount point, so
//! it cannot hang.

use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// One line of the mount table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MountEntry {
    pub(crate) id: String,
    pub(crate) target: PathBuf,
    /// The type of the file system, such as `nfs4`.
    pub(crate) kind: String,
    pub(crate) device: String,
    /// The kernel's number of the file system. Mounts of one export share the number, and their
    /// pending writes.
    pub(crate) number: String,
    /// The directory of the file system that is mounted, escaped as in the table.
    pub(crate) root: String,
    /// The user who mounted a FUSE file system.
    pub(crate) user: Option<u32>,
    /// Whether the whole file system is mounted, rather than one of its directories.
    pub(crate) is_whole: bool,
    /// Whether mounts below this one propagate to and from its peers in other namespaces.
    pub(crate) is_shared: bool,
    /// The options of this mount, separated by commas.
    pub(crate) options: String,
    /// The options that all mounts of the file system share.
    pub(crate) file_system_options: String,
}

impl MountEntry {
    /// Whether this mount has an option such as `nodev`.
    pub(crate) fn has_option(&self, option: &str) -> bool {
        self.options.split(',').any(|found| found == option)
    }

    /// Whether the mounted file system has an option, such as the name of a cgroup v1 controller.
    pub(crate) fn has_file_system_option(&self, option: &str) -> bool {
        let mut options = self.file_system_options.split(',');
        options.any(|found| found == option)
    }
}

/// The mount table of this process, in order of mounting.
pub(crate) fn table() -> io::Result<Vec<MountEntry>> {
    read(Path::new("/proc/self/mountinfo"))
}

/// The mount table of any process.
pub(crate) fn read(mountinfo: &Path) -> io::Result<Vec<MountEntry>> {
    std::fs::read(mountinfo).map(parse_table)
}

/// The topmost mount at a directory.
pub(crate) fn find(target: &Path) -> io::Result<Option<MountEntry>> {
    let table = table().map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("cannot read the mount table: {error}"),
        )
    })?;
    Ok(table.into_iter().rev().find(|mount| mount.target == target))
}

/// The mount point of a whole cgroup hierarchy of this type, with this option unless it is empty.
pub(super) fn cgroup_root(mounts: &[MountEntry], kind: &str, option: &str) -> Option<PathBuf> {
    let mount = mounts.iter().find(|mount| {
        let has_option = option.is_empty() || mount.has_file_system_option(option);
        mount.kind == kind && has_option && mount.is_whole
    });
    mount.map(|mount| mount.target.clone())
}

/// Parses a whole table, whose paths need not be valid UTF-8.
pub(crate) fn parse_table(bytes: impl AsRef<[u8]>) -> Vec<MountEntry> {
    let text = String::from_utf8_lossy(bytes.as_ref());
    text.lines().filter_map(parse).collect()
}

/// Parses one line.
pub(crate) fn parse(line: &str) -> Option<MountEntry> {
    let (left, right) = line.split_once(" - ")?;
    let (mut left, mut right) = (left.split(' '), right.split(' '));
    let (id, _parent) = (left.next()?, left.next()?);
    let (number, root, target) = (left.next()?, left.next()?, left.next()?);
    let options = left.next().unwrap_or_default();
    let (kind, device) = (right.next()?, right.next()?);
    let file_system_options = right.next().unwrap_or_default();
    let user = file_system_options
        .split(',')
        .find_map(|option| option.strip_prefix("user_id="))
        .filter(|_| kind.starts_with("fuse"));
    Some(MountEntry {
        id: id.to_owned(),
        target: std::ffi::OsString::from_vec(unescape(target)).into(),
        kind: kind.to_owned(),
        device: String::from_utf8_lossy(&unescape(device)).into_owned(),
        number: number.to_owned(),
        user: user.and_then(|user| user.parse().ok()),
        root: root.to_owned(),
        is_whole: root == "/",
        is_shared: left.any(|field| field.starts_with("shared:")),
        options: options.to_owned(),
        file_system_options: file_system_options.to_owned(),
    })
}

/// The table writes spaces and backslashes as octal escapes such as `\040`.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_root_and_propagation_are_parsed() {
        let table = parse_table(
            "1 0 0:27 / /a\\040b rw,nodev master:1 shared:2 - cgroup cgroup rw,cpu\n\
             not a mount\n\
             2 1 8:2 /part /c rw master:1 - ext4 /dev/b rw,nodev\n",
        );
        assert_eq!(table.len(), 2);
        let (first, second) = (&table[0], &table[1]);
        assert_eq!(first.target, Path::new("/a b"));
        assert!(first.is_whole && first.is_shared && first.has_option("nodev"));
        assert!(first.has_file_system_option("cpu") && !first.has_file_system_option("cp"));
        assert!(!second.is_whole && !second.is_shared && !second.has_option("nodev"));
    }
}
