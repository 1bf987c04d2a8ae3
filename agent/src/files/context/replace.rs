//! Clears a working directory of an earlier context, before the next one is unpacked into it.
//!
//! | the file of the earlier context | in the new context | result |
//! |---|---|---|
//! | is unchanged | anything | removed, so the new context decides |
//! | was changed by the job | the same as before, or missing | stays |
//! | was changed by the job | different | replaced |
//!
//! What the job has created always stays, and never becomes a file of a context.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufReader};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::AtFlags;
use nix::sys::stat::{SFlag, fstatat};
use nix::unistd::UnlinkatFlags;

use super::manifest::{self, Kind, Record};
use super::unchanged::{has_content, unlink};
use crate::isolation::paths::beneath;
use crate::os::removal::open_below;

/// Removes what is as it was unpacked, and returns the records of what the job has changed.
fn clear(
    root: &OwnedFd,
    manifest: File,
    block: &mut [u8],
) -> io::Result<BTreeMap<PathBuf, Record>> {
    let (mut changed, mut directories) = (BTreeMap::new(), BTreeSet::new());
    let mut records = BufReader::new(manifest);
    while let Some(record) = manifest::next_record(&mut records)? {
        let own = usize::from(record.kind != Kind::Directory);
        directories.extend(record.path.ancestors().skip(own).map(Path::to_owned));
        match remove(root, &record, block) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Ok(true) => {}
            Ok(false) | Err(_) => drop(changed.insert(record.path.clone(), record)),
        }
    }
    for path in directories.iter().rev() {
        if let Ok((above, name)) = parent(root, path) {
            let _ = unlink(&above, name, UnlinkatFlags::RemoveDir);
        }
    }
    Ok(changed)
}

/// Replaces a manifest in one step.
pub(super) fn store(manifest: &Path, records: &[u8]) -> io::Result<()> {
    let new = manifest.with_extension("new");
    fs::write(&new, records)?;
    fs::rename(new, manifest)
}

/// Returns whether the entry was unchanged. Directories are left for later.
fn remove(root: &OwnedFd, record: &Record, block: &mut [u8]) -> io::Result<bool> {
    let (above, name) = parent(root, &record.path)?;
    let status = fstatat(&above, name, AtFlags::AT_SYMLINK_NOFOLLOW)?;
    if record.kind == Kind::Directory {
        return Ok(beneath::kind(&status) == SFlag::S_IFDIR);
    }
    let is_unchanged = has_content(&above, name, record, block)?;
    if is_unchanged {
        unlink(&above, name, UnlinkatFlags::NoRemoveDir)?;
    }
    Ok(is_unchanged)
}

fn parent<'a>(root: &OwnedFd, path: &'a Path) -> io::Result<(OwnedFd, &'a Path)> {
    let parts = path.parent().zip(path.file_name());
    let (above, name) = parts
        .filter(|_| beneath::is_below(path))
        .ok_or(Errno::ENOENT)?;
    let above = open_below(root, above)?;
    Ok((above, name.as_ref()))
}

/// The entries of an archive that are not unpacked.
#[derive(Default)]
pub(super) struct Kept {
    /// The job has changed these, and the archive has the earlier version again.
    pub(super) changed: BTreeSet<PathBuf>,
    /// The job has created something at these paths, or above them.
    pub(super) created: BTreeSet<PathBuf>,
    /// Those of `created` where the archive has something else.
    pub(super) differing: Vec<PathBuf>,
}

/// Prepares the directory for an archive. The manifest then lists all that is about to be unpacked,
/// so a file that an interrupted unpacking leaves is not taken for the job's.
pub(super) fn prepare(archive: &File, directory: &Path, manifest: &Path) -> io::Result<Kept> {
    let mut kept = Kept::default();
    let opened = File::open(manifest).and_then(|file| Ok((file, beneath::open_root(directory)?)));
    let (earlier, root) = match opened {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(kept),
        opened => opened?,
    };
    let mut block = vec![0; 256 << 10];
    let mut records = clear(&root, earlier, &mut block)?;
    for entry in tar::Archive::new(archive).entries_with_seek()? {
        let entry = entry?;
        let Some(record) = Record::of(&entry)? else {
            continue;
        };
        let path = record.path.clone();
        let found = parent(&root, &path).and_then(|(above, name)| {
            let status = fstatat(&above, name, AtFlags::AT_SYMLINK_NOFOLLOW)?;
            Ok((above, name, beneath::kind(&status) == SFlag::S_IFDIR))
        });
        let before = records.get(&path).filter(|it| it.kind != Kind::Directory);
        let is_same = match (found, record.kind == Kind::Directory) {
            (Err(error), _) if error.kind() == io::ErrorKind::NotFound => {
                records.insert(path, record);
                continue;
            }
            (Ok((.., true)), true) => continue,
            (Ok((above, name, false)), false) => {
                let now = manifest::record_of(entry)?.unwrap_or(record);
                let content = |record: &Record| (record.kind, record.size, record.crc32);
                match before.map(content) {
                    Some(before) if before == content(&now) => {
                        kept.changed.insert(path);
                        continue;
                    }
                    Some(_) => {
                        records.insert(path, Record { crc32: 0, ..now });
                        continue;
                    }
                    None => has_content(&above, name, &now, &mut block).unwrap_or(false),
                }
            }
            _ => false,
        };
        if !is_same && !path.ancestors().any(|above| kept.created.contains(above)) {
            kept.differing.push(path.clone());
        }
        kept.created.insert(path);
    }
    let mut bytes = Vec::new();
    (records.values()).try_for_each(|record| record.write(&mut bytes))?;
    store(manifest, &bytes)?;
    Ok(kept)
}
