//! Shows a task the Python code of its context in the directory that the context was copied from.
//!
//! An editable install or `PYTHONPATH` can point there, and the clients' import hook is lost with
//! `python -I` or a replaced `PYTHONPATH`. Read-only mounts in the task's own namespace need
//! nothing of the interpreter:
//!
//! | In the submitted directory | The task sees |
//! |---|---|
//! | A package of only code | The copy's directory, so that a replaced file stays covered |
//! | What that copy lacks, such as compiled modules | The original |
//! | Any other Python file of the context | The copy's file |
//! | Everything else, and all data | The original, to which the job can write |
//!
//! Only the files of a package are covered if the job names its path, because the job may then
//! write there. The user opens both trees, without following links in them. Covering what the user
//! does not own could deceive a set-user-ID program, so the process then gets `no_new_privs`.

mod contents;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::fcntl::{AtFlags, OFlag, openat, readlinkat};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, SFlag, fstat, fstatat, mkdirat, mknodat};
use nix::unistd::symlinkat;
use rustix::fs::{Dir, FileType};
use serde::{Deserialize, Serialize};
use trainyard_shared::job::storage::{CONTEXT_STATE, IMPORT_HOOK};

use crate::isolation::mount_paths::isolate;
use crate::isolation::paths::attach::Detached;
use crate::isolation::paths::{AsUser, UserPath, beneath};
use crate::os::user::Credentials;
use contents::{Contents, INIT, Sent, is_data, is_named};

/// Most entries that the copy of a package's directory may lack. Each needs a mount.
const LACKING_MAX: usize = 256;

/// A job's context, and the directory that it was copied from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The directory on the submitter's machine, which the node may see too.
    pub(crate) source: UserPath,
    /// Where the context is unpacked.
    pub(crate) copy: UserPath,
}

impl Snapshot {
    /// Whether the user can enter the submitted directory. May hang.
    pub(crate) fn is_visible(&self, user: &Credentials) -> bool {
        AsUser::during(user, |user| user.open_directory(&self.source)).is_ok()
    }

    /// Moves this process into a namespace with the mounts, if it may create one. It must have one
    /// thread. `texts` are the task's command and variables.
    pub(crate) fn enter(&self, user: &Credentials, texts: &[String]) -> io::Result<()> {
        if unshare(CloneFlags::CLONE_NEWNS).is_err() {
            return Ok(());
        }
        let found = AsUser::during(user, |user| {
            let read = |directory, name| {
                std::fs::read(user.path(&self.copy.join("..").join(directory).join(name)))
            };
            let manifest = read(CONTEXT_STATE, "manifest")?;
            let contents = Contents::parse(&manifest, &read(IMPORT_HOOK, "left-out")?);
            let [original, copy] = [&self.source, &self.copy].map(|path| user.open_directory(path));
            Ok((contents, original?, copy?))
        });
        // The job may have removed its copy.
        let Ok((contents, original, copy)) = found else {
            return Ok(());
        };
        let identity = |directory| fstat(directory).map(|found| (found.st_dev, found.st_ino));
        // A job can continue in the directory from which it was submitted.
        if identity(&original) == identity(&copy) {
            return Ok(());
        }
        isolate()?;
        let cover = Cover {
            user,
            contents,
            texts,
            source_name: self.source.split().map_or("".as_ref(), |(_, name)| name),
            root: original.try_clone()?,
        };
        let covered = cover.directory("".as_ref(), &original, &copy, false);
        covered.map_err(|error| self.source.error(error))
    }
}

struct Cover<'a> {
    user: &'a Credentials,
    contents: Contents,
    texts: &'a [String],
    source_name: &'a OsStr,
    /// The submitted directory. A path from here leads through the mounts so far.
    root: OwnedFd,
}

type Entries = BTreeMap<OsString, FileType>;

impl Cover<'_> {
    /// `shows_copy`: whether the mount of a directory above has already put the copy at `path`.
    fn directory(
        &self,
        path: &Path,
        original: &OwnedFd,
        copy: &OwnedFd,
        shows_copy: bool,
    ) -> io::Result<()> {
        let sent = self.contents.directories.get(path);
        let is_whole = (shows_copy || self.contents.is_package(path))
            && sent.is_some_and(Sent::has_modules)
            && !is_named(self.texts, self.source_name, path);
        let listed = is_whole
            .then(|| self.compare(path, original, copy))
            .flatten();
        let below: Vec<&OsString> = if let Some((own, lacking)) = &listed {
            self.guard(original)?;
            if !lacking.is_empty() {
                self.merge(path, [(copy, own, true), (original, lacking, false)])?;
            } else if !shows_copy {
                self.bind(copy, path, true)?;
            }
            own.iter()
                .filter(|(name, kind)| kind.is_dir() && *name != "__pycache__")
                .map(|(name, _)| name)
                .collect()
        } else {
            if shows_copy {
                self.bind(original, path, false)?;
            }
            for name in sent.iter().flat_map(|sent| &sent.modules) {
                if let Some([original, copy]) =
                    self.both([original, copy], name, FileType::RegularFile)
                {
                    self.guard(&original)?;
                    self.bind(&copy, &path.join(name), true)?;
                }
            }
            sent.iter().flat_map(|sent| &sent.with_modules).collect()
        };
        for name in below {
            if let Some([original, copy]) = self.both([original, copy], name, FileType::Directory) {
                self.directory(&path.join(name), &original, &copy, listed.is_some())?;
            }
        }
        Ok(())
    }

    /// The entries of the copy, and those of the original that stay visible. `None` if there are
    /// too many of those, if one is data, or if the user cannot list them.
    fn compare(
        &self,
        path: &Path,
        original: &OwnedFd,
        copy: &OwnedFd,
    ) -> Option<(Entries, Entries)> {
        let listed = AsUser::during(self.user, |_| {
            let own = list(copy, usize::MAX, |_, _| true)?;
            let lacking = list(original, LACKING_MAX + 1, |name, kind| {
                let init = Path::new(name).join(INIT);
                let is_package =
                    || kind.is_dir() && fstatat(original, &init, AtFlags::empty()).is_ok();
                !own.contains_key(name) && self.contents.shows(&path.join(name), is_package())
            })?;
            Ok((own, lacking))
        });
        listed.ok().filter(|(own, lacking)| {
            let mut files = own.iter().chain(lacking).filter(|(_, kind)| !kind.is_dir());
            lacking.len() <= LACKING_MAX && !files.any(|(name, _)| is_data(name))
        })
    }

    /// Covers `path` with a file system in memory that has the entries of both directories, of
    /// which some are read-only. Root creates only single names there.
    fn merge(&self, path: &Path, parts: [(&OwnedFd, &Entries, bool); 2]) -> io::Result<()> {
        let merged = Detached::tmpfs()?;
        for (directory, entries, _) in parts {
            for (name, kind) in entries {
                let (name, root) = (name.as_os_str(), merged.root());
                if kind.is_dir() {
                    mkdirat(root, name, Mode::empty())?;
                } else if !kind.is_symlink() {
                    mknodat(root, name, SFlag::S_IFREG, Mode::empty(), 0)?;
                } else if let Ok(target) =
                    AsUser::during(self.user, |_| Ok(readlinkat(directory, name)?))
                {
                    symlinkat(target.as_os_str(), root, name)?;
                }
            }
        }
        self.attach(&merged, path, true)?;
        for (directory, entries, read_only) in parts {
            for (name, kind) in entries.iter().filter(|(_, kind)| !kind.is_symlink()) {
                if let Some(entry) = self.open(directory, name.as_ref(), *kind) {
                    self.bind(&entry, &path.join(name), read_only)?;
                }
            }
        }
        Ok(())
    }

    fn bind(&self, entry: &OwnedFd, path: &Path, read_only: bool) -> io::Result<()> {
        self.attach(&Detached::of(entry)?, path, read_only)
    }

    fn attach(&self, tree: &Detached, path: &Path, read_only: bool) -> io::Result<()> {
        if read_only {
            // Before Linux 5.12, a write changes the copy.
            let _ = tree.make_read_only();
        }
        let point = AsUser::during(self.user, |_| beneath::open_entry(&self.root, path));
        match point.and_then(|point| tree.attach(&point)) {
            // The user has just removed it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            attached => attached.map_err(|error| UserPath::from(path).error(error)),
        }
    }

    fn guard(&self, covered: &OwnedFd) -> io::Result<()> {
        if !self.user.is_root() && !fstat(covered).is_ok_and(|found| found.st_uid == self.user.uid)
        {
            nix::sys::prctl::set_no_new_privs()?;
        }
        Ok(())
    }

    /// The entry of this name and kind in both directories.
    fn both(
        &self,
        directories: [&OwnedFd; 2],
        name: &OsStr,
        kind: FileType,
    ) -> Option<[OwnedFd; 2]> {
        let [original, copy] =
            directories.map(|directory| self.open(directory, name.as_ref(), kind));
        Some([original?, copy?])
    }

    fn open(&self, directory: &OwnedFd, name: &Path, kind: FileType) -> Option<OwnedFd> {
        let opened = AsUser::during(self.user, |_| {
            let entry = beneath::open_entry(directory, name)?;
            Ok((FileType::from_raw_mode(fstat(&entry)?.st_mode) == kind).then_some(entry))
        });
        opened.ok().flatten()
    }
}

/// At most `most` of the entries that are wanted. The process must have the user's rights.
fn list(
    directory: &OwnedFd,
    most: usize,
    is_wanted: impl Fn(&OsStr, FileType) -> bool,
) -> io::Result<Entries> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let mut entries = Entries::new();
    for entry in Dir::new(openat(directory, ".", flags, Mode::empty())?)? {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        let kind = match entry.file_type() {
            FileType::Unknown => FileType::from_raw_mode(
                fstatat(directory, name, AtFlags::AT_SYMLINK_NOFOLLOW)?.st_mode,
            ),
            kind => kind,
        };
        if name != "." && name != ".." && is_wanted(name, kind) {
            entries.insert(name.to_owned(), kind);
        }
        if entries.len() == most {
            break;
        }
    }
    Ok(entries)
}
