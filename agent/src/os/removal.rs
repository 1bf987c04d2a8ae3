//! Removes trees, both the agent's own and those that users delete from a storage, but never a
//! foreign file that is reachable from them.
//!
//! No link is followed and no other file system is entered. A mount is kept together with its
//! parent directories, and is reported to the caller. The kernel itself refuses to cross the mount
//! point, so a mount that appears during the removal is safe, and a mount whose server hangs is not
//! touched.
//!
//! The caller must have checked who owns the directory.

use std::collections::HashSet;
use std::ffi::{CStr, CString, OsStr};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::dir::{Dir, Type};
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat2, readlinkat, renameat};
use nix::sys::stat::{Mode, fchmod, fstat, fstatat};
use nix::unistd::{UnlinkatFlags, unlinkat};

/// Most directories that are open at once. Deeper ones are moved up first, because a job can nest
/// them without limit.
const DEPTH_MAX: usize = 100;
/// Entries of a directory that are removed before it is read again.
const LISTED_MAX: usize = 10_000;
/// Most mount points that are named.
const NAMED_MAX: usize = 20;

/// Removes a directory with all that is in it but what is mounted there. Returns the mount points
/// that stay; one that is not there is no error. A link in its place stays too: it is not what the
/// agent made.
///
/// # Errors
/// The file system refuses; the path is in the message.
pub fn remove_tree(path: &Path) -> io::Result<Vec<PathBuf>> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let name = CString::new(name.as_bytes())?;
    let named = |error: Errno| at(path, error);
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let parent = match nix::fcntl::open(parent, flags, Mode::empty()) {
        Ok(parent) => parent,
        Err(Errno::ENOENT) => return Ok(Vec::new()),
        Err(error) => return Err(named(error)),
    };
    match enter(&parent, &name) {
        Ok(_) => {}
        Err(Errno::ENOENT) => return Ok(Vec::new()),
        Err(Errno::EXDEV | Errno::ELOOP) => return Ok(vec![path.to_owned()]),
        Err(error) => return Err(named(error)),
    }
    remove_tree_in(&parent, path)
}

/// The same for the last part of `path`, which is in the open directory `parent`.
pub(crate) fn remove_tree_in(parent: &OwnedFd, path: &Path) -> io::Result<Vec<PathBuf>> {
    let mut always = |_| true;
    let mut removal = Removal::new(Purpose::Remove, &mut always);
    removal.remove(parent, path);
    let outcome = removal.outcome;
    match outcome.problem.or(outcome.kept_directory) {
        Some((path, error)) => Err(at(&path, error)),
        None => Ok(outcome.mounts),
    }
}

/// Removes a directory in which there is nothing but files and empty directories of these names,
/// without reading any. Returns whether it is gone; else some of those may be, and nothing else is
/// touched.
#[must_use]
pub fn remove_shallow(path: &Path, names: &[String]) -> bool {
    let remove = || {
        let name = CString::new(path.file_name()?.as_bytes()).ok()?;
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let parent = nix::fcntl::open(path.parent()?, flags, Mode::empty()).ok()?;
        let top = enter(&parent, &name).ok()?;
        for name in names.iter().map(String::as_str) {
            match unlinkat(&top, name, UnlinkatFlags::RemoveDir) {
                Ok(()) | Err(Errno::ENOENT) => {}
                Err(Errno::ENOTDIR) => unlinkat(&top, name, UnlinkatFlags::NoRemoveDir).ok()?,
                Err(_) => return None,
            }
        }
        unlinkat(&parent, name.as_c_str(), UnlinkatFlags::RemoveDir).ok()
    };
    remove().is_some()
}

/// Removes a symbolic link below `root`, unless a mount or another link is on the way to it.
/// Returns whether it did.
pub(crate) fn remove_link(root: &Path, link: &Path) -> bool {
    let remove = || {
        let below = link.parent()?.strip_prefix(root).ok()?;
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let root = nix::fcntl::open(root, flags, Mode::empty()).ok()?;
        let (parent, name) = (open_below(&root, below).ok()?, link.file_name()?);
        readlinkat(&parent, name).ok()?;
        unlinkat(&parent, name, UnlinkatFlags::NoRemoveDir).ok()
    };
    remove().is_some()
}

/// What a [`Removal`] does with files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Remove,
    /// Also adds up their sizes, which costs a request for each file.
    RemoveAndMeasure,
    /// Changes nothing.
    Measure,
}

/// What a [`Removal`] has removed, and what stays.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) files: u64,
    pub(crate) bytes: u64,
    pub(crate) directories: u64,
    /// The first mount points that stay.
    pub(crate) mounts: Vec<PathBuf>,
    /// The first file that stays, or directory that could not be read.
    pub(crate) problem: Option<(PathBuf, Errno)>,
    /// The first empty directory that the user may not remove.
    pub(crate) kept_directory: Option<(PathBuf, Errno)>,
    /// Whether the caller has stopped the removal.
    pub(crate) is_stopped: bool,
}

/// Removes trees. Like `rm -r`, it continues after an entry that it cannot remove.
pub(crate) struct Removal<'a> {
    purpose: Purpose,
    /// Gets the number of visited entries, and returns whether to continue.
    progress: &'a mut dyn FnMut(u64) -> bool,
    visited: u64,
    /// How many directories were too deep and were moved to the topmost one.
    brought_up: usize,
    pub(crate) outcome: Outcome,
}

/// An open directory of a tree.
#[derive(Clone, Copy)]
struct Level<'a> {
    directory: &'a OwnedFd,
    /// The tree's topmost directory; `None` for the directory that contains it.
    top: Option<&'a OwnedFd>,
    depth: usize,
}

impl<'a> Removal<'a> {
    pub(crate) fn new(purpose: Purpose, progress: &'a mut dyn FnMut(u64) -> bool) -> Self {
        Self {
            purpose,
            progress,
            visited: 0,
            brought_up: 0,
            outcome: Outcome::default(),
        }
    }

    /// Removes the last part of `path`, which is in the open `directory`.
    pub(crate) fn remove(&mut self, directory: &OwnedFd, path: &Path) {
        let above = Level {
            directory,
            top: None,
            depth: 0,
        };
        match CString::new(path.file_name().unwrap_or_default().as_bytes()) {
            Ok(name) => self.remove_entry(above, &name, None, path),
            Err(_) => self.note(path, Errno::EINVAL),
        };
    }

    /// Removes what is in a directory. Returns whether nothing stays.
    fn clear(&mut self, level: Level<'_>, path: &Path) -> nix::Result<bool> {
        let most = match self.purpose {
            Purpose::Measure => usize::MAX,
            Purpose::Remove | Purpose::RemoveAndMeasure => LISTED_MAX,
        };
        let mut staying = HashSet::new();
        loop {
            let before = self.brought_up;
            let entries = list(level.directory, &staying, most)?;
            let is_all = entries.len() < most;
            for (name, kind) in entries {
                let place = path.join(OsStr::from_bytes(name.to_bytes()));
                if !self.remove_entry(level, &name, kind, &place) {
                    staying.insert(name);
                }
                if self.outcome.is_stopped {
                    return Ok(false);
                }
            }
            let has_arrivals = level.depth == 1 && self.brought_up > before;
            if is_all && !has_arrivals {
                return Ok(staying.is_empty());
            }
        }
    }

    /// Returns whether the entry is gone. `kind`: what the listing says.
    fn remove_entry(
        &mut self,
        above: Level<'_>,
        name: &CStr,
        kind: Option<Type>,
        path: &Path,
    ) -> bool {
        self.visited += 1;
        self.outcome.is_stopped = self.outcome.is_stopped || !(self.progress)(self.visited);
        if self.outcome.is_stopped {
            return false;
        }
        if kind.is_some_and(|kind| kind != Type::Directory) {
            return self.remove_file(above.directory, name, path);
        }
        let cleared = match enter(above.directory, name) {
            Err(Errno::ENOTDIR | Errno::ELOOP) => {
                return self.remove_file(above.directory, name, path);
            }
            Err(Errno::EXDEV) => return self.leave(path),
            Ok(_) if above.depth >= DEPTH_MAX => return self.bring_up(above, name, path),
            Ok(directory) => {
                self.make_writable(&directory);
                let level = Level {
                    directory: &directory,
                    top: above.top.or(Some(&directory)),
                    depth: above.depth + 1,
                };
                self.clear(level, path)
            }
            Err(error) => Err(error),
        };
        if cleared == Ok(false) {
            return false;
        }
        if self.purpose == Purpose::Measure {
            return cleared.unwrap_or_else(|error| self.note(path, error));
        }
        // A directory that cannot be read may still be empty.
        let removed = unlinkat(above.directory, name, UnlinkatFlags::RemoveDir);
        match (removed, cleared) {
            (Ok(()), _) => {
                self.outcome.directories += 1;
                true
            }
            (Err(Errno::EBUSY), _) => self.leave(path),
            (Err(error @ (Errno::EACCES | Errno::EPERM)), Ok(_)) => {
                (self.outcome.kept_directory).get_or_insert((path.to_owned(), error));
                false
            }
            (Err(_), Err(error)) | (Err(error), Ok(_)) => self.note(path, error),
        }
    }

    fn remove_file(&mut self, directory: &OwnedFd, name: &CStr, path: &Path) -> bool {
        let remove = || {
            let mut bytes = 0;
            if self.purpose != Purpose::Remove {
                let status = fstatat(directory, name, AtFlags::AT_SYMLINK_NOFOLLOW)?;
                bytes = status.st_size.unsigned_abs();
            }
            if self.purpose != Purpose::Measure {
                unlinkat(directory, name, UnlinkatFlags::NoRemoveDir)?;
            }
            Ok(bytes)
        };
        match remove() {
            Ok(bytes) => {
                self.outcome.files += 1;
                self.outcome.bytes = self.outcome.bytes.saturating_add(bytes);
                true
            }
            // The file is a mount point. NFS gives the same error for a file that is still open.
            Err(Errno::EBUSY) if !name.to_bytes().starts_with(b".nfs") => self.leave(path),
            Err(error) => self.note(path, error),
        }
    }

    /// An uploaded directory can be read-only. Only its owner can change that.
    fn make_writable(&self, directory: &OwnedFd) {
        if self.purpose != Purpose::Measure
            && let Ok(status) = fstat(directory)
            && status.st_mode & 0o300 != 0o300
        {
            let _ = fchmod(directory, Mode::from_bits_truncate(status.st_mode | 0o300));
        }
    }

    /// Moves a directory to the topmost one, where the next pass finds it.
    fn bring_up(&mut self, above: Level<'_>, name: &CStr, path: &Path) -> bool {
        let Some(top) = above.top.filter(|_| self.purpose != Purpose::Measure) else {
            return self.note(path, Errno::ELOOP);
        };
        let place = format!(".deep-{}-{}", std::process::id(), self.brought_up);
        match renameat(above.directory, name, top, place.as_str()) {
            Ok(()) => {
                self.brought_up += 1;
                true
            }
            Err(Errno::EBUSY) => self.leave(path),
            Err(error) => self.note(path, error),
        }
    }

    /// Notes a mount point that stays. Returns that it is not gone.
    fn leave(&mut self, path: &Path) -> bool {
        if self.outcome.mounts.len() < NAMED_MAX {
            self.outcome.mounts.push(path.to_owned());
        }
        false
    }

    /// Notes an error. Returns whether the entry is gone, because another process has removed it.
    fn note(&mut self, path: &Path, error: Errno) -> bool {
        if error != Errno::ENOENT {
            self.outcome.problem.get_or_insert((path.to_owned(), error));
        }
        error == Errno::ENOENT
    }
}

/// Up to `most` entries of a directory, without those that are `skipped`.
fn list(
    directory: &OwnedFd,
    skipped: &HashSet<CString>,
    most: usize,
) -> nix::Result<Vec<(CString, Option<Type>)>> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let mut listing = Dir::openat(directory, ".", flags, Mode::empty())?;
    let entries = listing.iter().filter(|entry| {
        !entry.as_ref().is_ok_and(|entry| {
            let name = entry.file_name();
            matches!(name.to_bytes(), b"." | b"..") || skipped.contains(name)
        })
    });
    entries
        .take(most)
        .map(|entry| entry.map(|entry| (entry.file_name().to_owned(), entry.file_type())))
        .collect()
}

/// The names in an open directory.
pub(crate) fn names(directory: &OwnedFd) -> nix::Result<Vec<PathBuf>> {
    let entries = list(directory, &HashSet::new(), usize::MAX)?.into_iter();
    Ok(Vec::from_iter(entries.map(|(name, _)| {
        OsStr::from_bytes(name.to_bytes()).into()
    })))
}

/// Opens a directory in another one, unless it is a link or something is mounted on it.
fn enter(parent: &OwnedFd, name: &CStr) -> nix::Result<OwnedFd> {
    openat2(parent, name, within_mount(OFlag::O_RDONLY))
}

/// Opens a directory below `root` to remove entries of it, unless a link or a mount is on the way.
pub(crate) fn open_below(root: &OwnedFd, path: &Path) -> nix::Result<OwnedFd> {
    openat2(root, &path.join("."), within_mount(OFlag::O_PATH))
}

fn within_mount(access: OFlag) -> OpenHow {
    OpenHow::new()
        .flags(access | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
        .resolve(
            ResolveFlag::RESOLVE_BENEATH
                | ResolveFlag::RESOLVE_NO_SYMLINKS
                | ResolveFlag::RESOLVE_NO_XDEV,
        )
}

fn at(path: &Path, error: Errno) -> io::Error {
    let error = io::Error::from(error);
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_shallow_removal_takes_only_what_is_named_and_follows_no_link() {
        let place = tempfile::tempdir().unwrap();
        let at = |path: &str| place.path().join(path);
        let names = ["empty", "file", "link", "missing"].map(str::to_owned);
        fs::create_dir(at("other")).unwrap();
        fs::write(at("other/file"), "").unwrap();
        for stays in [None, Some("job/model"), Some("job/empty/model")] {
            fs::create_dir_all(at("job/empty")).unwrap();
            fs::write(at("job/file"), "").unwrap();
            symlink(at("other"), at("job/link")).unwrap();
            if let Some(path) = stays {
                fs::write(at(path), "").unwrap();
            }
            assert_eq!(remove_shallow(&at("job"), &names), stays.is_none());
            assert_eq!(at(stays.unwrap_or("job")).exists(), stays.is_some());
            remove_tree(&at("job")).unwrap();
        }
        symlink(at("other"), at("job")).unwrap();
        assert!(!remove_shallow(&at("job"), &names));
        assert!(at("other/file").exists());
    }

    #[test]
    fn removing_a_tree_keeps_the_targets_of_its_links() {
        let place = tempfile::tempdir().unwrap();
        let (tree, other) = (place.path().join("tree"), place.path().join("other"));
        fs::create_dir_all(tree.join("a/b")).unwrap();
        fs::create_dir(&other).unwrap();
        fs::write(other.join("file"), "kept").unwrap();
        fs::write(tree.join("a/file"), "").unwrap();
        symlink(&other, tree.join("a/b/link")).unwrap();
        symlink(other.join("file"), tree.join("link")).unwrap();
        assert_eq!(remove_tree(&tree).unwrap(), Vec::<PathBuf>::new());
        assert_eq!(remove_tree(&tree).unwrap(), Vec::<PathBuf>::new());
        assert!(!tree.exists());

        symlink(&other, &tree).unwrap();
        assert_eq!(remove_tree(&tree).unwrap(), std::slice::from_ref(&tree));
        assert!(tree.is_symlink());
        assert_eq!(fs::read_to_string(other.join("file")).unwrap(), "kept");
    }

    #[test]
    fn a_job_may_nest_deeper_than_files_can_be_open() {
        let place = tempfile::tempdir().unwrap();
        let tree = place.path().join("tree");
        fs::create_dir(&tree).unwrap();
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY;
        let mut at = nix::fcntl::open(&tree, flags, Mode::empty()).unwrap();
        for _ in 0..3_000 {
            nix::sys::stat::mkdirat(&at, "d", Mode::S_IRWXU).unwrap();
            at = nix::fcntl::openat(&at, "d", flags, Mode::empty()).unwrap();
        }
        assert_eq!(remove_tree(&tree).unwrap(), Vec::<PathBuf>::new());
        assert!(!tree.exists());
    }

    #[test]
    fn only_a_link_that_is_reached_without_links_is_removed() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        std::fs::create_dir(path("mounts")).unwrap();
        std::fs::write(path("mounts/file"), "").unwrap();
        std::os::unix::fs::symlink("file", path("mounts/link")).unwrap();
        std::os::unix::fs::symlink("mounts", path("alias")).unwrap();
        assert!(!remove_link(root.path(), &path("alias/link")));
        assert!(!remove_link(root.path(), &path("mounts/file")));
        assert!(remove_link(root.path(), &path("mounts/link")));
        assert!(!path("mounts/link").is_symlink() && path("mounts/file").exists());
    }
}
