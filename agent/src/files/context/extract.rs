//! Extracts the entries of a context's archive.
//!
//! The `tar` crate resolves the whole path of each entry to keep it inside the directory, which
//! costs several times more than writing a small file. Regular files are therefore written here,
//! through directories that are opened without following links. All other entries go to the crate.

use std::fs::{File, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::{Mode, mkdirat};

use super::manifest::{self, Kind, Record};
use super::replace::Kept;

const BLOCK_BYTES: usize = 256 << 10;

/// The paths in the archive must be relative and without `..`.
pub(super) fn extract(
    archive: impl Read,
    directory: &Path,
    kept: &Kept,
    manifest: &mut impl Write,
) -> io::Result<()> {
    std::fs::create_dir_all(directory)?;
    let mut files = Files {
        root: File::open(directory)?.into(),
        last_parent: None,
    };
    let mut archive = tar::Archive::new(io::BufReader::with_capacity(BLOCK_BYTES, archive));
    let (mut directories, mut block) = (Vec::new(), vec![0; BLOCK_BYTES]);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let Some(mut record) = Record::of(&entry)? else {
            entry.unpack_in(directory)?;
            continue;
        };
        if kept.created.contains(&record.path) {
            continue;
        }
        if kept.changed.contains(&record.path) {
            manifest::record_of(entry)?
                .unwrap_or(record)
                .write(manifest)?;
            continue;
        }
        let created = (record.kind == Kind::File).then(|| files.create(&record.path));
        if let Some(mut file) = created.flatten() {
            let written = manifest::copy(&mut entry, &mut file, &mut block).and_then(|crc32| {
                file.set_permissions(Permissions::from_mode(record.mode))?;
                set_modified(&file, record.modified).map(|()| crc32)
            });
            record.crc32 = written.map_err(|error| {
                io::Error::new(error.kind(), format!("{}: {error}", record.path.display()))
            })?;
        } else if record.kind == Kind::Directory {
            directories.push((entry, record.clone()));
        } else {
            entry.unpack_in(directory)?;
        }
        record.write(manifest)?;
    }
    // Last, and the deepest first, because a directory may be read-only.
    directories.sort_by(|a, b| b.1.path.cmp(&a.1.path));
    for (mut entry, record) in directories {
        entry.unpack_in(directory)?;
        // Not every storage keeps the times of directories.
        let opened = File::open(directory.join(record.path));
        let _ = opened.and_then(|opened| set_modified(&opened, record.modified));
    }
    Ok(())
}

fn set_modified(file: &File, seconds: u64) -> io::Result<()> {
    let time = UNIX_EPOCH.checked_add(Duration::from_secs(seconds));
    time.map_or(Ok(()), |time| file.set_modified(time))
}

/// Creates the regular files.
struct Files {
    root: OwnedFd,
    last_parent: Option<(PathBuf, OwnedFd)>,
}

impl Files {
    /// `None` in any unusual case, which the crate then handles or reports.
    fn create(&mut self, path: &Path) -> Option<File> {
        let (above, name) = path.parent().zip(path.file_name())?;
        let known = self.last_parent.take().filter(|(last, _)| last == above);
        let known = known.or_else(|| Some((above.to_owned(), self.open(above)?)));
        let (_, directory) = self.last_parent.insert(known?);
        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
        let create = || openat(&*directory, name, flags, Mode::S_IRUSR | Mode::S_IWUSR);
        let created = create().or_else(|_| {
            // An interrupted attempt may have left it.
            nix::unistd::unlinkat(&*directory, name, nix::unistd::UnlinkatFlags::NoRemoveDir)?;
            create()
        });
        created.ok().map(File::from)
    }

    /// Opens a directory, and creates it and its parents if they are missing.
    fn open(&self, path: &Path) -> Option<OwnedFd> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let mut directory = self.root.try_clone().ok()?;
        for name in path {
            let open = || openat(&directory, name, flags, Mode::empty());
            let opened = match open() {
                Err(Errno::ENOENT) => {
                    mkdirat(&directory, name, Mode::from_bits_truncate(0o777)).and_then(|()| open())
                }
                opened => opened,
            };
            directory = opened.ok()?;
        }
        Some(directory)
    }
}
