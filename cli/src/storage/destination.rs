//! Writes downloaded files, directories and links below a local directory.
//!
//! The remote side chooses the names and the targets of links, so nothing here follows a link below
//! the destination: each directory is opened relative to its parent. A file or link gets its final
//! name by a rename, which replaces a link instead of writing through it.
//!
//! A file's part has a fixed name, so that a later download can resume it, and is locked. A
//! download that cannot get the lock writes a part of its own, so downloads to one place neither
//! mix nor wait.

use std::ffi::OsStr;
use std::fs::{File, Permissions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat, readlinkat, renameat};
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, fstat, fstatat, futimens, mkdirat, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{UnlinkatFlags, symlinkat, unlinkat};
use ring::digest::{SHA256, digest};
use trainyard_proto::v1::{FileAttributes, FileInfo};
use trainyard_runtime::client::new_request_id;
use trainyard_runtime::copy::batch::{changed_nanos, is_unchanged};
use trainyard_runtime::copy::source_mark;

use super::tree::failed;
use crate::error::Error;

const FLAGS: OFlag = OFlag::O_NOFOLLOW.union(OFlag::O_CLOEXEC);
/// Bytes of two files that are compared at a time.
const COMPARED_BYTES: usize = 1 << 20;

/// The directory that a download goes to.
#[derive(Debug)]
pub(crate) struct Destination {
    path: PathBuf,
    root: Arc<File>,
    /// Consecutive files are mostly in one directory.
    last_parent: Mutex<Option<(PathBuf, Arc<File>)>>,
}

impl Clone for Destination {
    fn clone(&self) -> Self {
        Self {
            path: self.path.clone(),
            root: Arc::clone(&self.root),
            last_parent: Mutex::default(),
        }
    }
}

/// A file that is being downloaded. It holds the data of an earlier, interrupted download.
#[derive(Debug)]
pub(crate) struct PartialFile {
    pub(crate) file: File,
    /// The final path, for messages.
    pub(crate) path: PathBuf,
    directory: Arc<File>,
    name: PathBuf,
    /// Its name until it is finished.
    part: PathBuf,
    /// Whether a later download can find it.
    is_resumable: bool,
    /// The length that this download has given it.
    length: AtomicU64,
}

impl Destination {
    /// Opens the directory that the user named, and creates it if it is missing.
    pub(crate) fn open(path: &Path) -> Result<Self, Error> {
        let directory = Path::new(".").join(path);
        let root = std::fs::create_dir_all(&directory).and_then(|()| File::open(&directory));
        Ok(Self {
            root: root.map_err(|error| failed(path, &error))?.into(),
            last_parent: Mutex::default(),
            path: path.to_owned(),
        })
    }

    /// Opens a directory, and creates it and its parents if they are missing.
    fn directory(&self, below: &Path) -> Result<File, Error> {
        let mut path = self.path.clone();
        let mut directory = self
            .root
            .try_clone()
            .map_err(|error| failed(&path, &error))?;
        for part in below.components() {
            let Component::Normal(name) = part else {
                return Err(outside(below));
            };
            path.push(name);
            let open = || openat(&directory, name, FLAGS | OFlag::O_DIRECTORY, Mode::empty());
            let opened = match open() {
                Err(Errno::ENOENT) => {
                    match mkdirat(&directory, name, Mode::from_bits_truncate(0o777)) {
                        Ok(()) | Err(Errno::EEXIST) => open(),
                        Err(error) => Err(error),
                    }
                }
                Err(_) if readlinkat(&directory, name).is_ok() => {
                    return Err(Error::failure(format!(
                        "{} is a symbolic link, and a download does not write through links; remove it, or use another `--to`",
                        path.display()
                    )));
                }
                opened => opened,
            };
            directory = opened.map_err(|error| failed(&path, &error.into()))?.into();
        }
        Ok(directory)
    }

    /// The directory that holds `below`, and the name in it.
    fn parent<'a>(&self, below: &'a Path) -> Result<(Arc<File>, &'a OsStr), Error> {
        let (above, name) = below
            .parent()
            .zip(below.file_name())
            .ok_or_else(|| outside(below))?;
        let mut last = self
            .last_parent
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let known = match last.take().filter(|(path, _)| path == above) {
            Some(known) => known,
            None => (above.to_owned(), self.directory(above)?.into()),
        };
        Ok((Arc::clone(&last.insert(known).1), name))
    }

    /// Whether the file at this path is a copy of `source`, which has this mark.
    pub(crate) fn has_copy(&self, below: &Path, source: &FileInfo, mark: &[u8]) -> bool {
        let open = || {
            let (directory, name) = self.parent(below).ok()?;
            openat(&directory, name, FLAGS | OFlag::O_NONBLOCK, Mode::empty()).ok()
        };
        self.describe(below)
            .is_some_and(|it| is_unchanged(source, &it))
            && open().is_some_and(|file| source_mark::allows(file, mark))
    }

    /// Describes the regular file that is at this path, if there is one.
    fn describe(&self, below: &Path) -> Option<FileInfo> {
        let (directory, name) = self.parent(below).ok()?;
        let status = fstatat(&directory, name, AtFlags::AT_SYMLINK_NOFOLLOW).ok()?;
        let kind = SFlag::from_bits_truncate(status.st_mode) & SFlag::S_IFMT;
        (kind == SFlag::S_IFREG).then(|| FileInfo {
            size_bytes: status.st_size.cast_unsigned(),
            changed_nanos: changed_nanos(status.st_ctime, status.st_ctime_nsec),
            attributes: Some(FileAttributes {
                mode: u32::try_from(u64::from(status.st_mode)).unwrap_or(0),
                modified_seconds: status.st_mtime,
                modified_nanos: u32::try_from(status.st_mtime_nsec).unwrap_or(0),
            }),
            ..FileInfo::default()
        })
    }

    /// Creates a directory, and sets its attributes if they are known. Returns false if the file
    /// system refuses them.
    pub(crate) fn put_directory(
        &self,
        below: &Path,
        attributes: Option<FileAttributes>,
    ) -> Result<bool, Error> {
        let directory = self.directory(below)?;
        Ok(attributes.is_none_or(|attributes| apply(&directory, &attributes).is_ok()))
    }

    /// Creates a symbolic link. Returns false if the file system refuses its modification time.
    pub(crate) fn put_link(
        &self,
        below: &Path,
        target: &Path,
        attributes: &FileAttributes,
    ) -> Result<bool, Error> {
        let (directory, name) = self.parent(below)?;
        let part = unique_part_name();
        let created = symlinkat(target, &directory, &part)
            .and_then(|()| renameat(&directory, &part, &directory, name));
        if let Err(error) = created {
            let _ = unlinkat(&directory, &part, UnlinkatFlags::NoRemoveDir);
            return Err(failed(&self.path.join(below), &error.into()));
        }
        let flags = UtimensatFlags::NoFollowSymlink;
        Ok(utimensat(
            &directory,
            name,
            &TimeSpec::UTIME_OMIT,
            &modified(attributes),
            flags,
        )
        .is_ok())
    }

    /// Starts or resumes a file, which other users cannot open until it is finished.
    pub(crate) fn begin_file(&self, below: &Path) -> Result<PartialFile, Error> {
        let (directory, name) = self.parent(below)?;
        let path = self.path.join(below);
        let mut part = part_name(name);
        let locked = lock_part(&directory, &part).map_err(|error| failed(&path, &error))?;
        let is_resumable = locked.is_some();
        let file = match locked {
            Some(file) => file,
            None => {
                part = unique_part_name();
                open_part(&directory, &part).map_err(|error| failed(&path, &error))?
            }
        };
        let status = file.metadata().map_err(|error| failed(&path, &error))?;
        Ok(PartialFile {
            file,
            path,
            directory,
            name: name.into(),
            part,
            is_resumable,
            length: status.len().into(),
        })
    }

    /// Removes the `NAME.incomplete` of an earlier download if the whole file starts with its data.
    /// Any other file with that name stays.
    pub(crate) fn remove_incomplete(&self, below: &Path) {
        let Ok((directory, name)) = self.parent(below) else {
            return;
        };
        let old_name = incomplete_name(name.as_ref());
        // An empty file may be the marker of another program.
        if entry_size(&directory, &old_name).is_some_and(|size| size > 0)
            && starts_with(&directory, name.as_ref(), &old_name)
        {
            let _ = unlinkat(&directory, &old_name, UnlinkatFlags::NoRemoveDir);
        }
    }
}

impl PartialFile {
    pub(crate) fn append(&self, data: &[u8]) -> io::Result<()> {
        (&self.file).write_all(data)?;
        self.length.fetch_add(data.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Gives the part this name, unless someone else has written to it. The locks of some shared
    /// file systems hold only on one host.
    fn rename(&self, name: &Path) -> io::Result<()> {
        let is_own = self.file.metadata()?.len() == self.length.load(Ordering::Relaxed)
            && has_name(&self.directory, &self.part, &self.file);
        if !is_own {
            let text = "another download has written to it at the same time; download it again";
            return Err(io::Error::other(text));
        }
        Ok(renameat(
            &self.directory,
            &self.part,
            &self.directory,
            name,
        )?)
    }

    fn remove(&self) {
        let _ = unlinkat(&self.directory, &self.part, UnlinkatFlags::NoRemoveDir);
    }

    /// Gives the file its name, and its attributes if they are known. Returns false if the file
    /// system refuses them.
    pub(crate) fn finish(self, attributes: Option<FileAttributes>) -> Result<bool, Error> {
        if let Err(error) = self.rename(&self.name) {
            self.remove();
            return Err(failed(&self.path, &error));
        }
        Ok(attributes.is_none_or(|attributes| apply(&self.file, &attributes).is_ok()))
    }

    /// Keeps the data as `NAME.incomplete`, so that it cannot replace or be mistaken for the whole
    /// file. Returns that path. Fails if a file of that name has other data.
    pub(crate) fn keep_incomplete(&self) -> Result<PathBuf, Error> {
        let name = incomplete_name(&self.name);
        let path = self.path.with_file_name(&name);
        if entry_size(&self.directory, &name).is_some()
            && !starts_with(&self.directory, &self.part, &name)
        {
            let text = format!("{} has other data; move or remove it", path.display());
            return Err(Error::failure(text));
        }
        self.rename(&name).map_err(|error| failed(&path, &error))?;
        Ok(path)
    }

    /// Discards the data.
    pub(crate) fn clear(&self) -> Result<(), Error> {
        self.length.store(0, Ordering::Relaxed);
        // ext4 writes a truncated file to disk when it is closed.
        if self.file.metadata().is_ok_and(|status| status.len() == 0) {
            return Ok(());
        }
        self.file
            .set_len(0)
            .map_err(|error| failed(&self.path, &error))
    }

    /// Removes the file unless it has data to resume from.
    pub(crate) fn abandon(self) {
        if self.file.metadata().is_ok_and(|status| status.len() == 0) {
            self.remove();
        }
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if !self.is_resumable {
            self.remove();
        }
    }
}

fn open_part(directory: &File, part: &Path) -> io::Result<File> {
    let flags = FLAGS | OFlag::O_RDWR | OFlag::O_APPEND | OFlag::O_CREAT;
    Ok(openat(directory, part, flags, Mode::from_bits_truncate(0o600))?.into())
}

/// Opens and locks a part. `None` if it belongs to another download or user, or cannot be locked.
fn lock_part(directory: &File, part: &Path) -> io::Result<Option<File>> {
    let file = match open_part(directory, part) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(None),
        opened => opened?,
    };
    Ok(match file.try_lock() {
        // The previous holder of the lock may have given the file its final name.
        Ok(()) => has_name(directory, part, &file).then_some(file),
        Err(TryLockError::WouldBlock) => None,
        Err(TryLockError::Error(_)) => {
            let _ = unlinkat(directory, part, UnlinkatFlags::NoRemoveDir);
            None
        }
    })
}

fn has_name(directory: &File, name: &Path, file: &File) -> bool {
    let named = fstatat(directory, name, AtFlags::AT_SYMLINK_NOFOLLOW);
    matches!((named, fstat(file)), (Ok(named), Ok(own)) if named.st_ino == own.st_ino)
}

/// Where a download keeps a file that was still being written.
pub(super) fn incomplete_name(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".incomplete");
    name.into()
}

/// `None` if there is no such entry.
fn entry_size(directory: &File, name: &Path) -> Option<i64> {
    let status = fstatat(directory, name, AtFlags::AT_SYMLINK_NOFOLLOW);
    Some(status.ok()?.st_size)
}

/// Whether the file `whole` starts with the data of the file `start`. False if either is
/// unreadable.
fn starts_with(directory: &File, whole: &Path, start: &Path) -> bool {
    let open = |name: &Path| {
        let file = openat(directory, name, FLAGS | OFlag::O_NONBLOCK, Mode::empty());
        let file = File::from(file.ok()?);
        file.metadata().ok()?.is_file().then_some(file)
    };
    let (Some(mut whole), Some(mut start)) = (open(whole), open(start)) else {
        return false;
    };
    let (mut expected, mut found) = (vec![0; COMPARED_BYTES], Vec::new());
    while let Ok(length) = start.read(&mut expected) {
        found.resize(length, 0);
        if length == 0 || whole.read_exact(&mut found).is_err() || !expected.starts_with(&found) {
            return length == 0;
        }
    }
    false
}

/// The name of an incomplete file. Its length is fixed, because `name` may already be as long as
/// the file system allows.
fn part_name(name: &OsStr) -> PathBuf {
    let hash = digest(&SHA256, name.as_encoded_bytes());
    format!(".{}.trainyard-part", hex::encode(&hash.as_ref()[..12])).into()
}

fn unique_part_name() -> PathBuf {
    part_name(new_request_id().as_ref())
}

fn apply(file: &File, attributes: &FileAttributes) -> io::Result<()> {
    let status = file.metadata()?;
    // A local directory keeps its setgid and sticky bits.
    let kept = if status.is_dir() {
        status.permissions().mode() & 0o3000
    } else {
        0
    };
    let time = futimens(file, &TimeSpec::UTIME_OMIT, &modified(attributes));
    file.set_permissions(Permissions::from_mode(attributes.mode & 0o777 | kept))?;
    Ok(time?)
}

fn modified(attributes: &FileAttributes) -> TimeSpec {
    let nanos = attributes.modified_nanos.min(999_999_999);
    TimeSpec::new(attributes.modified_seconds, nanos.into())
}

/// The error for a remote name that leads out of the destination.
pub(super) fn outside(name: &Path) -> Error {
    Error::failure(format!(
        "{name:?} was not copied, because it would be written outside the destination directory"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_start_of_the_whole_file_is_removed() {
        let to = tempfile::tempdir().unwrap();
        let destination = Destination::open(to.path()).unwrap();
        let whole: Vec<u8> = (0..COMPARED_BYTES + 99).map(|it| it as u8).collect();
        std::fs::write(to.path().join("file"), &whole).unwrap();
        let old = to.path().join("file.incomplete");
        let changed = [&whole[..COMPARED_BYTES], b"other"].concat();
        let longer = [&whole[..], b"more"].concat();
        for (data, stays) in [
            (&whole[..5], false),
            (&whole[..], false),
            (&[][..], true),
            (&changed[..], true),
            (&longer[..], true),
        ] {
            std::fs::write(&old, data).unwrap();
            destination.remove_incomplete("file".as_ref());
            assert_eq!(old.exists(), stays, "{} bytes", data.len());
        }
    }

    #[test]
    fn an_incomplete_file_replaces_only_its_own_start() {
        let to = tempfile::tempdir().unwrap();
        let destination = Destination::open(to.path()).unwrap();
        let old = to.path().join("file.incomplete");
        for (before, after) in [("", "data"), ("da", "data"), ("other", "other")] {
            std::fs::write(&old, before).unwrap();
            let part = destination.begin_file("file".as_ref()).unwrap();
            part.append(b"data").unwrap();
            assert_eq!(part.keep_incomplete().is_ok(), after == "data");
            assert_eq!(std::fs::read_to_string(&old).unwrap(), after);
        }
    }

    #[test]
    fn two_downloads_to_one_place_do_not_mix() {
        let to = tempfile::tempdir().unwrap();
        let destination = Destination::open(to.path()).unwrap();
        let begin = || destination.begin_file("file".as_ref()).unwrap();
        let content = || std::fs::read(to.path().join("file")).unwrap();
        let (first, second, interrupted) = (begin(), begin(), begin());
        for _ in 0..2 {
            first.append(b"1").unwrap();
            second.append(b"2").unwrap();
            interrupted.append(b"3").unwrap();
        }
        drop(interrupted);
        for (part, expected) in [(first, b"11"), (second, b"22")] {
            part.finish(None).unwrap();
            assert_eq!(content(), expected);
        }
        // A writer that the lock does not reach.
        let part = begin();
        let mut other = open_part(&part.directory, &part.part).unwrap();
        other.write_all(b"4").unwrap();
        part.append(b"5").unwrap();
        assert!(part.finish(None).is_err());
        assert_eq!(content(), b"22");
        assert_eq!(to.path().read_dir().unwrap().count(), 1);
    }

    #[test]
    fn nothing_is_written_outside_the_destination() {
        let (to, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let kept = other.path().join("kept");
        std::fs::write(&kept, "kept").unwrap();
        let before = other.path().metadata().unwrap().permissions();
        let destination = Destination::open(&to.path().join("in")).unwrap();
        let attributes = FileAttributes {
            mode: 0o4751,
            ..FileAttributes::default()
        };
        let link = |name: &Path, target: &Path| destination.put_link(name, target, &attributes);
        link("out".as_ref(), other.path()).unwrap();
        link("file".as_ref(), &kept).unwrap();
        link(&part_name("next".as_ref()), &kept).unwrap();
        for path in [
            Path::new("out/new"),
            "../new".as_ref(),
            "..".as_ref(),
            &kept,
        ] {
            assert!(destination.begin_file(path).is_err(), "{path:?}");
            assert!(destination.put_directory(path, None).is_err(), "{path:?}");
            assert!(link(path, &kept).is_err(), "{path:?}");
        }
        assert!(
            destination
                .put_directory("out".as_ref(), Some(attributes))
                .is_err()
        );
        assert!(destination.begin_file("next".as_ref()).is_err());
        let part = destination.begin_file("file".as_ref()).unwrap();
        part.append(b"new").unwrap();
        assert!(part.finish(Some(attributes)).unwrap());
        let written = to.path().join("in/file").symlink_metadata().unwrap();
        assert_eq!(written.permissions().mode(), 0o100_751);
        assert_eq!(std::fs::read(&kept).unwrap(), b"kept");
        assert_eq!(other.path().metadata().unwrap().permissions(), before);
        assert_eq!(other.path().read_dir().unwrap().count(), 1);
        assert_eq!(to.path().read_dir().unwrap().count(), 1);
    }
}
