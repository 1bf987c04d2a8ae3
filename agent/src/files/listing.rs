//! Lists one directory of a job or a storage, one page at a time, without leaving the job's
//! directory or the storage.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{AtFlags, OFlag, readlinkat};
use nix::sys::stat::{FileStat, SFlag, fstat, fstatat};
use serde::{Deserialize, Serialize};
use trainyard_proto::v1::{FileAttributes, FileInfo, FileLink};
use trainyard_runtime::copy::batch::changed_nanos;
use trainyard_shared::text::file_name;

use crate::isolation::paths::beneath;

/// The most entries on a page of a job's directory.
pub const PAGE_ENTRIES: usize = 10_000;
/// The most bytes of names and link targets per entry on a page, on average. It keeps a page below
/// gRPC's 4 MiB.
const BYTES_PER_ENTRY: usize = 256;

/// Prefix and suffix of the names of incomplete uploads.
pub(super) const PART: (&str, &str) = (".trainyard-", ".part");

/// Whether this is the name of an incomplete upload.
pub(super) fn is_part(name: &str) -> bool {
    name.starts_with(PART.0) && name.ends_with(PART.1)
}

/// Part of a directory.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Page {
    /// Sorted by name.
    pub entries: Vec<Entry>,
    /// The name after which the next page starts; empty on the last page.
    pub continue_after: String,
    /// Whether entries may be missing.
    pub is_partial: bool,
}

impl Page {
    /// Reports every file with this mode.
    pub(crate) fn set_mode(&mut self, mode: u32) {
        let contents = self.entries.iter_mut().filter_map(|it| it.content.as_mut());
        contents.for_each(|content| content.mode = mode);
    }

    /// Adds the entries of another directory's page, except for names that this page has. The
    /// result ends where the shorter page does.
    pub(crate) fn extend(&mut self, other: Page) {
        let ends = [
            std::mem::take(&mut self.continue_after),
            other.continue_after,
        ];
        let end = ends.into_iter().filter(|name| !name.is_empty()).min();
        self.entries.extend(other.entries);
        self.entries.sort_by(|a, b| a.name.cmp(&b.name));
        self.entries.dedup_by(|a, b| a.name == b.name);
        if let Some(end) = end {
            self.entries.retain(|entry| entry.name <= end);
            self.continue_after = end;
        }
    }
}

/// One name in a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Encoded by [`file_name::encode`].
    pub name: String,
    /// The file or directory that the name leads to. `None`: a special file, or a link that dangles
    /// or leads outside.
    content: Option<Status>,
    /// The target and status of a symbolic link.
    link: Option<(String, Status)>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Status {
    is_directory: bool,
    size: u64,
    mode: u32,
    seconds: i64,
    nanos: u32,
    changed_nanos: i64,
}

impl Status {
    fn of(status: &FileStat) -> Self {
        let is_directory = beneath::kind(status) == SFlag::S_IFDIR;
        Self {
            is_directory,
            size: if is_directory {
                0
            } else {
                u64::try_from(status.st_size).unwrap_or(0)
            },
            mode: status.st_mode & 0o7777,
            seconds: status.st_mtime,
            nanos: u32::try_from(status.st_mtime_nsec).unwrap_or(0),
            changed_nanos: changed_nanos(status.st_ctime, status.st_ctime_nsec),
        }
    }

    fn attributes(self) -> FileAttributes {
        FileAttributes {
            mode: self.mode,
            modified_seconds: self.seconds,
            modified_nanos: self.nanos,
        }
    }
}

impl Entry {
    /// The entry for a name that leads to a file with this status.
    pub(crate) fn new(name: String, status: Option<FileStat>) -> Self {
        let kinds = [SFlag::S_IFDIR, SFlag::S_IFREG];
        let content = status.filter(|status| kinds.contains(&beneath::kind(status)));
        Self {
            name,
            content: content.as_ref().map(Status::of),
            link: None,
        }
    }

    /// Whether it leads to a regular file or a directory.
    pub(crate) fn is_readable(&self) -> bool {
        self.content.is_some()
    }

    /// The entry as the protocol has it.
    pub(crate) fn into_info(self, node: &str) -> FileInfo {
        let content = self.content.unwrap_or_default();
        FileInfo {
            name: self.name,
            is_directory: content.is_directory,
            size_bytes: content.size,
            modified_seconds: content.seconds,
            changed_nanos: content.changed_nanos,
            source_mark: Vec::new(),
            node: node.to_owned(),
            attributes: self.content.map(Status::attributes),
            link: self.link.map(|(target, status)| FileLink {
                target,
                attributes: Some(status.attributes()),
            }),
        }
    }
}

/// Lists up to `limit` entries that sort after `after`, in a directory below `root`. Jobs know
/// `root` by the paths `names`. An entry that is removed meanwhile is left out.
///
/// # Errors
/// A file operation fails.
pub fn list_at(
    root: &OwnedFd,
    names: &[&Path],
    directory: &Path,
    after: &str,
    limit: usize,
) -> io::Result<Page> {
    let path = beneath::inside(root, names, directory);
    let directory = beneath::open(root, &path, OFlag::O_RDONLY | OFlag::O_DIRECTORY)?;
    let mut first = BTreeSet::new();
    for entry in nix::dir::Dir::from_fd(directory.try_clone()?)?.iter() {
        let name = file_name::encode(OsStr::from_bytes(entry?.file_name().to_bytes()));
        if name.as_str() > after && name != "." && name != ".." {
            first.insert(name);
        }
        // One more than fits shows that there is another page.
        if first.len() > limit + 1 {
            first.pop_last();
        }
    }
    let mut page = Page::default();
    let (mut bytes, mut previous) = (0, String::new());
    for (index, name) in first.into_iter().enumerate() {
        if index == limit || bytes > limit * BYTES_PER_ENTRY {
            page.continue_after = previous;
            break;
        }
        if let Some(entry) = look_up(root, names, &directory, &path, &name) {
            bytes += name.len() + entry.link.as_ref().map_or(0, |(target, _)| target.len());
            page.entries.push(entry);
        }
        previous = name;
    }
    Ok(page)
}

/// The entry `text` of the open `directory`, which is at `path` below `root`.
pub(super) fn look_up(
    root: &OwnedFd,
    names: &[&Path],
    directory: &OwnedFd,
    path: &Path,
    text: &str,
) -> Option<Entry> {
    let name = file_name::decode(text);
    let own = match fstatat(directory, &name, AtFlags::AT_SYMLINK_NOFOLLOW) {
        Err(nix::Error::ENOENT) => return None,
        Ok(own) if beneath::kind(&own) == SFlag::S_IFLNK => own,
        other => return Some(Entry::new(text.to_owned(), other.ok())),
    };
    let path = path.join(&name);
    let target = PathBuf::from(readlinkat(directory, &name).ok()?);
    let target = match names.iter().find_map(|it| target.strip_prefix(it).ok()) {
        Some(below) => file_name::relative_target(&path, below),
        None => target,
    };
    let opened = beneath::open(root, &beneath::inside(root, names, &path), OFlag::O_PATH);
    let status = opened.ok().and_then(|file| fstat(&file).ok());
    Some(Entry {
        link: Some((file_name::encode(target), Status::of(&own))),
        ..Entry::new(text.to_owned(), status)
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn pages_cover_every_name_and_links_are_described_without_leaving() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &[u8]| dir.path().join(OsStr::from_bytes(name));
        std::fs::write(at(b"gr\xfcn"), "abc").unwrap();
        symlink(at(b"gr\xfcn"), at(b"latest")).unwrap();
        symlink("/", at(b"outside")).unwrap();
        nix::unistd::mkfifo(&at(b"pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let root = beneath::open_root(dir.path()).unwrap();
        let list = |after| list_at(&root, &[dir.path()], Path::new(""), after, 2).unwrap();
        let first = list("");
        let second = list(&first.continue_after);
        assert_eq!(second.continue_after, "");
        let entries = first.entries.iter().chain(&second.entries);
        let described = entries.map(|entry| {
            let target = entry
                .link
                .as_ref()
                .map_or("", |(target, _)| target.as_str());
            (entry.name.as_str(), entry.content.map(|it| it.size), target)
        });
        assert_eq!(
            described.collect::<Vec<_>>(),
            [
                ("gr\u{fffd}FCn", Some(3), ""),
                ("latest", Some(3), "gr\u{fffd}FCn"),
                ("outside", None, "/"),
                ("pipe", None, ""),
            ]
        );
    }
}
