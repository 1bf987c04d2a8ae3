//! Deletes a file or directory in the storage. Links are followed only in the path that leads to
//! it. Like `rm -r`, it continues after an entry that the user may not remove.

use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::sys::stat::{Mode, SFlag, fchmod, fstat, fstatat};
use nix::unistd::{UnlinkatFlags, unlinkat};
use tonic::Code;
use trainyard_shared::text::plural;

use super::common::parent;
use crate::files::channel::{Abort, AgentChannel, Failure};
use crate::isolation::paths::beneath;

/// Each level keeps a descriptor open, and a frame on the stack.
const MAX_DEPTH: usize = 512;

pub(super) fn remove(
    storage: &OwnedFd,
    path: &Path,
    recursive: bool,
    channel: &mut AgentChannel,
) -> Result<(), Abort> {
    let (directory, name) = parent(storage, path, false)?;
    let failed = |error: Errno| Abort::from(Failure::at(path, &error.into()));
    let status = fstatat(&directory, &name, AtFlags::AT_SYMLINK_NOFOLLOW).map_err(failed)?;
    if recursive {
        let mut removal = Removal::new(channel, false);
        removal.remove(&directory, path)?;
        return removal.result();
    }
    let flags = match beneath::kind(&status) {
        SFlag::S_IFDIR => UnlinkatFlags::RemoveDir,
        _ => UnlinkatFlags::NoRemoveDir,
    };
    unlinkat(&directory, &name, flags).map_err(|error| match error {
        Errno::ENOTEMPTY | Errno::EEXIST => {
            let path = path.display();
            let text = format!(
                "{path} is a directory that is not empty; use `-r` to delete it with its contents"
            );
            Failure::new(Code::FailedPrecondition, text).into()
        }
        error => failed(error),
    })
}

/// Removes trees, or only counts their files.
pub(super) struct Removal<'a> {
    channel: &'a mut AgentChannel,
    measures: bool,
    pub(super) files: u64,
    pub(super) bytes: u64,
    /// Entries of any kind that were visited, and those that were removed.
    seen: u64,
    removed: u64,
    /// The first file that stays, or directory that could not be read.
    problem: Option<(PathBuf, Errno)>,
    /// The first directory that could be read, but not removed.
    kept_directory: Option<(PathBuf, Errno)>,
}

impl<'a> Removal<'a> {
    pub(super) fn new(channel: &'a mut AgentChannel, measures: bool) -> Self {
        Self {
            channel,
            measures,
            files: 0,
            bytes: 0,
            seen: 0,
            removed: 0,
            problem: None,
            kept_directory: None,
        }
    }

    /// Empty directories that the user may not remove are no error if anything was removed: the
    /// directories above a job's own belong to root.
    pub(super) fn result(self) -> Result<(), Abort> {
        let directory = self.kept_directory.filter(|_| self.removed == 0);
        let Some((path, error)) = self.problem.or(directory) else {
            return Ok(());
        };
        let mut failure = Failure::at(&path, &error.into());
        if self.files > 0 && !self.measures {
            let files = plural::count(self.files, "other file");
            failure.message += &format!("; deleted {files}");
        }
        Err(failure.into())
    }

    /// Removes the last part of `path`, which is in the open `directory`.
    pub(super) fn remove(&mut self, directory: &OwnedFd, path: &Path) -> Result<(), Abort> {
        self.remove_at(directory, path, 0)
    }

    fn remove_at(&mut self, directory: &OwnedFd, path: &Path, depth: usize) -> Result<(), Abort> {
        self.seen += 1;
        self.channel.report_progress(self.seen)?;
        let name = path.file_name().unwrap_or_default();
        let status = match fstatat(directory, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
            Ok(status) => status,
            Err(error) => {
                self.note(path, error);
                return Ok(());
            }
        };
        if beneath::kind(&status) != SFlag::S_IFDIR {
            if let Err(error) = self.unlink(directory, name, UnlinkatFlags::NoRemoveDir) {
                self.note(path, error);
                return Ok(());
            }
            self.files += 1;
            self.bytes = self.bytes.saturating_add(status.st_size.unsigned_abs());
            return Ok(());
        }
        let unread = match self.open(directory, name, depth) {
            Ok((opened, names)) => {
                for name in names {
                    self.remove_at(&opened, &path.join(name), depth + 1)?;
                }
                None
            }
            Err(error) => Some(error),
        };
        match (
            self.unlink(directory, name, UnlinkatFlags::RemoveDir),
            unread,
        ) {
            (Ok(()) | Err(Errno::ENOENT), _) => {}
            (Err(_), Some(error)) => self.note(path, error),
            (Err(Errno::ENOTEMPTY | Errno::EEXIST), None) if self.kept_directory.is_some() => {}
            (Err(error @ (Errno::EACCES | Errno::EPERM)), None) => {
                self.kept_directory.get_or_insert((path.to_owned(), error));
            }
            (Err(error), None) => self.note(path, error),
        }
        Ok(())
    }

    fn unlink(
        &mut self,
        directory: &OwnedFd,
        name: &OsStr,
        flags: UnlinkatFlags,
    ) -> nix::Result<()> {
        if !self.measures {
            unlinkat(directory, name, flags)?;
            self.removed += 1;
        }
        Ok(())
    }

    /// An entry that is gone was removed by another process.
    fn note(&mut self, path: &Path, error: Errno) {
        if error != Errno::ENOENT {
            self.problem.get_or_insert((path.to_owned(), error));
        }
    }

    fn open(
        &self,
        above: &OwnedFd,
        name: &OsStr,
        depth: usize,
    ) -> nix::Result<(OwnedFd, Vec<PathBuf>)> {
        if depth > MAX_DEPTH {
            return Err(Errno::ELOOP);
        }
        let directory = open_directory(above, name)?;
        // An uploaded directory can be read-only. Only its owner can change that.
        if let Ok(status) = fstat(&directory)
            && status.st_mode & 0o300 != 0o300
            && !self.measures
        {
            let _ = fchmod(&directory, Mode::from_bits_truncate(status.st_mode | 0o300));
        }
        let names = names(&directory)?;
        Ok((directory, names))
    }
}

fn open_directory(above: &OwnedFd, name: &OsStr) -> nix::Result<OwnedFd> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    openat(above, name, flags, Mode::empty())
}

/// The entries of an open directory.
pub(super) fn names(directory: &OwnedFd) -> nix::Result<Vec<PathBuf>> {
    let mut listed = Dir::from_fd(open_directory(directory, ".".as_ref())?)?;
    let mut names = Vec::new();
    for entry in listed.iter() {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        names.extend((name != "." && name != "..").then(|| name.into()));
    }
    Ok(names)
}
