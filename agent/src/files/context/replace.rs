//! Clears a working directory of an earlier context, before the next one is unpacked into it.
//!
//! | the file of the earlier context | in the new context | result |
//! |---|---|---|
//! | is unchanged | anything | removed, so the new context decides |
//! | was changed by the job | the same as before, or missing | stays |
//! | was changed by the job | different | replaced |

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

/// Removes what is as it was unpacked, and returns the records of what the job has changed. Only
/// those stay in the manifest, so a file that an interrupted unpacking leaves is not taken for one.
pub(super) fn clear(directory: &Path, manifest: &Path) -> io::Result<BTreeMap<PathBuf, Record>> {
    let (mut changed, mut directories) = (BTreeMap::new(), BTreeSet::new());
    let opened = File::open(manifest).and_then(|file| Ok((file, beneath::open_root(directory)?)));
    let (mut records, root) = match opened {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(changed),
        opened => opened.map(|(file, root)| (BufReader::new(file), root))?,
    };
    let mut block = vec![0; 256 << 10];
    while let Some(record) = manifest::next_record(&mut records)? {
        let own = usize::from(record.kind != Kind::Directory);
        directories.extend(record.path.ancestors().skip(own).map(Path::to_owned));
        match remove(&root, &record, &mut block) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Ok(true) => {}
            Ok(false) | Err(_) => drop(changed.insert(record.path.clone(), record)),
        }
    }
    for path in directories.iter().rev() {
        if let Ok((above, name)) = parent(&root, path) {
            let _ = unlink(&above, name, UnlinkatFlags::RemoveDir);
        }
    }
    let mut rest = Vec::new();
    (changed.values()).try_for_each(|record| record.write(&mut rest))?;
    store(manifest, &rest)?;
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
    let above = beneath::open_without_links(root, &above.join("."))?;
    Ok((above, name.as_ref()))
}

/// The paths at which the job's own version stays, because the archive has the earlier one again.
pub(super) fn kept(
    archive: &File,
    changed: &BTreeMap<PathBuf, Record>,
) -> io::Result<BTreeSet<PathBuf>> {
    let mut kept = BTreeSet::new();
    if changed.is_empty() {
        return Ok(kept);
    }
    for entry in tar::Archive::new(archive).entries_with_seek()? {
        let entry = entry?;
        let Some(before) = Record::of(&entry)?.and_then(|record| changed.get(&record.path)) else {
            continue;
        };
        let content = |record: &Record| (record.kind, record.size, record.crc32);
        if manifest::record_of(entry)?.is_some_and(|now| content(&now) == content(before)) {
            kept.insert(before.path.clone());
        }
    }
    Ok(kept)
}
