//! Clears a working directory of an earlier context, before the next one is unpacked into it.
//!
//! | the file in the directory | in the new context | result |
//! |---|---|---|
//! | is as the earlier context had it | anything | removed, so the new context decides |
//! | was written by the job | missing, as in the earlier context, or as the job left it | stays |
//! | was written by the job | another version | a conflict, unless the user has chosen that version |
//!
//! Only contents count, because a newer local file may come from a test run. A conflict is found
//! before anything changes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufReader};
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::AtFlags;
use nix::sys::stat::{SFlag, fstatat};
use nix::unistd::UnlinkatFlags;

use super::manifest::{self, Kind, Record};
use super::unchanged::{has_content, unlink};
use crate::isolation::paths::beneath;
use crate::os::removal::{names, open_below};

/// Conflicts that the error names.
const SHOWN: usize = 5;

/// The entries of an archive that are not unpacked.
#[derive(Default)]
pub(super) struct Kept {
    /// The job has changed these, and the archive has the earlier version again.
    pub(super) changed: BTreeSet<PathBuf>,
    /// The job has written something at these paths, or above them.
    pub(super) created: BTreeSet<PathBuf>,
}

/// What a new archive does to a directory.
pub(super) struct Change {
    root: OwnedFd,
    /// The files and links to remove.
    outdated: BTreeSet<PathBuf>,
    /// Those of the earlier context. They are removed if they become empty.
    directories: BTreeSet<PathBuf>,
    /// What the job has changed of the earlier context, and what is about to be unpacked.
    records: BTreeMap<PathBuf, Record>,
    kept: Kept,
    block: Vec<u8>,
}

/// `None` if the directory has no earlier context. Changes nothing.
pub(super) fn plan(
    archive: &File,
    directory: &Path,
    manifest: &Path,
    overwrite: &[PathBuf],
) -> io::Result<Option<Change>> {
    let opened = File::open(manifest).and_then(|file| Ok((file, beneath::open_root(directory)?)));
    let (earlier, root) = match opened {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let mut change = Change::after(root, earlier)?;
    let plain = |path: &PathBuf| {
        PathBuf::from_iter(path.components().filter(|it| *it != Component::CurDir))
    };
    let (overwrite, mut conflicts) = (Vec::from_iter(overwrite.iter().map(plain)), Vec::new());
    for entry in tar::Archive::new(archive).entries_with_seek()? {
        let entry = entry?;
        let Some(record) = Record::of(&entry)? else {
            continue;
        };
        let is_chosen = overwrite.iter().any(|path| record.path.starts_with(path));
        let content = || Ok(manifest::record_of(entry)?.unwrap_or_else(|| record.clone()));
        if !change.admit(&record, content, is_chosen)? {
            let is_below = |other: &PathBuf| record.path.starts_with(other);
            conflicts.extend((!conflicts.last().is_some_and(is_below)).then_some(record.path));
        }
    }
    if conflicts.is_empty() {
        return Ok(Some(change));
    }
    let shown = conflicts.iter().take(SHOWN);
    let shown = Vec::from_iter(shown.map(|path| path.display().to_string()));
    let more = match conflicts.len() - shown.len() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    Err(io::Error::other(format!(
        "it has another version of {}{more} than the earlier job wrote, so nothing was changed; continue again with \
         --overwrite {} to use yours, or add to .trainyardignore what the job must keep",
        shown.join(", "),
        shown.join(" --overwrite ")
    )))
}

impl Change {
    /// Compares the directory with the earlier context.
    fn after(root: OwnedFd, manifest: File) -> io::Result<Self> {
        let mut change = Self {
            root,
            outdated: BTreeSet::new(),
            directories: BTreeSet::new(),
            records: BTreeMap::new(),
            kept: Kept::default(),
            block: vec![0; 256 << 10],
        };
        let mut records = BufReader::new(manifest);
        while let Some(record) = manifest::next_record(&mut records)? {
            let own = usize::from(record.kind != Kind::Directory);
            (change.directories).extend(record.path.ancestors().skip(own).map(Path::to_owned));
            // Without a checksum, it was about to be unpacked when that was interrupted.
            let is_partial = record.crc32 == 0 && record.size > 0;
            let is_unchanged = change
                .find(&record.path)
                .and_then(|(above, name, is_directory)| {
                    Ok(!is_directory
                        && (is_partial || has_content(&above, name, &record, &mut change.block)?))
                });
            match is_unchanged {
                _ if record.kind == Kind::Directory => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Ok(true) => drop(change.outdated.insert(record.path)),
                Ok(false) | Err(_) => drop(change.records.insert(record.path.clone(), record)),
            }
        }
        Ok(change)
    }

    /// The directory that has an entry, the entry's name, and whether it is a directory.
    fn find<'a>(&self, path: &'a Path) -> io::Result<(OwnedFd, &'a Path, bool)> {
        let (above, name) = parent(&self.root, path)?;
        let status = fstatat(&above, name, AtFlags::AT_SYMLINK_NOFOLLOW)?;
        Ok((above, name, beneath::kind(&status) == SFlag::S_IFDIR))
    }

    /// Whether nothing is left at this path once the earlier context is removed.
    fn is_vacated(&self, path: &Path) -> bool {
        let is_empty = || {
            let entries = open_below(&self.root, path)
                .ok()
                .and_then(|it| names(&it).ok());
            entries.is_some_and(|names| names.iter().all(|name| self.is_vacated(&path.join(name))))
        };
        self.outdated.contains(path) || self.directories.contains(path) && is_empty()
    }

    /// Decides about one entry of the new archive. False: it is a conflict.
    fn admit(
        &mut self,
        record: &Record,
        content: impl FnOnce() -> io::Result<Record>,
        is_chosen: bool,
    ) -> io::Result<bool> {
        let (path, wants_directory) = (&record.path, record.kind == Kind::Directory);
        let found = self.find(path);
        let is_free = match &found {
            Ok((.., true)) if wants_directory => return Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            _ => path.ancestors().any(|it| self.outdated.contains(it)) || self.is_vacated(path),
        };
        if is_free {
            self.records.insert(path.clone(), record.clone());
            return Ok(true);
        }
        let now = content()?;
        let key = |record: &Record| (record.kind, record.size, record.crc32);
        let is_as_before = self
            .records
            .get(path)
            .is_some_and(|it| key(it) == key(&now))
            || wants_directory && self.directories.contains(path);
        let file = found.ok().filter(|(.., is_directory)| !is_directory);
        let is_same = file.as_ref().is_some_and(|(above, name, _)| {
            has_content(above, name, &now, &mut self.block).unwrap_or(false)
        });
        if is_chosen && file.is_some() {
            self.outdated.insert(path.clone());
            self.records.insert(path.clone(), record.clone());
        } else if is_as_before && !wants_directory {
            self.kept.changed.insert(path.clone());
        } else if is_as_before || is_same {
            self.kept.created.insert(path.clone());
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Removes the earlier context. The manifest then lists all that is about to be unpacked, so a
    /// file that an interrupted unpacking leaves is not taken for the job's.
    pub(super) fn clear(self, manifest: &Path) -> io::Result<Kept> {
        for path in &self.outdated {
            let (above, name) = parent(&self.root, path)?;
            unlink(&above, name, UnlinkatFlags::NoRemoveDir)
                .map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;
        }
        for path in self.directories.iter().rev() {
            if let Ok((above, name)) = parent(&self.root, path) {
                let _ = unlink(&above, name, UnlinkatFlags::RemoveDir);
            }
        }
        let mut bytes = Vec::new();
        (self.records.values()).try_for_each(|record| record.write(&mut bytes))?;
        store(manifest, &bytes)?;
        Ok(self.kept)
    }
}

/// Replaces a manifest in one step.
pub(super) fn store(manifest: &Path, records: &[u8]) -> io::Result<()> {
    let new = manifest.with_extension("new");
    fs::write(&new, records)?;
    fs::rename(new, manifest)
}

fn parent<'a>(root: &OwnedFd, path: &'a Path) -> io::Result<(OwnedFd, &'a Path)> {
    let parts = path.parent().zip(path.file_name());
    let (above, name) = parts
        .filter(|_| beneath::is_below(path))
        .ok_or(Errno::ENOENT)?;
    let above = open_below(root, above)?;
    Ok((above, name.as_ref()))
}
