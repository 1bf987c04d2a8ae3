//! Writes many files, directories and links: the helper's side of `WriteFiles`.
//!
//! As in [`super::write`], a file gets its name once it is complete, verified and on disk. Files
//! are synced in groups, so that they share the file system's commits. A failed entry does not stop
//! the others, unless the storage is full. No link below the request's path is followed.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use nix::fcntl::{AtFlags, Flock, OFlag, openat, renameat};
use nix::sys::stat::{Mode, SFlag, fstatat};
use nix::unistd::{UnlinkatFlags, unlinkat};
use ring::digest::{Context as Digest, SHA256};
use tonic::Code;
use trainyard_proto::v1::storage_response::Kind;
use trainyard_proto::v1::{
    FileAttributes, FileInfo, FilePiece, FileResult, FileResults, StorageEnd, WriteFiles,
    storage_request,
};
use trainyard_runtime::copy::batch::{MAX_ENTRIES, MAX_FILE_BYTES, is_unchanged};
use trainyard_runtime::copy::{Flaw, source_mark};
use trainyard_shared::text::file_name;

use super::common::{digest_of, parent};
use super::write::{open_part, part_of};
use super::{attributes, stale};
use crate::files::channel::{Abort, AgentChannel, Failure};
use crate::files::listing::Entry;
use crate::isolation::paths::beneath;
use crate::os::sys;

/// Files that are synced together. Each holds up to two descriptors.
const GROUP_FILES: usize = 256;
/// Bytes after which a smaller group is synced, so that an interruption loses little.
const GROUP_BYTES: u64 = 64 << 20;
/// Results in one message.
const RESULTS: usize = 256;
const READ: OFlag = OFlag::O_CLOEXEC
    .union(OFlag::O_NOFOLLOW)
    .union(OFlag::O_NONBLOCK);

pub(super) fn write(
    storage: &OwnedFd,
    top: &Path,
    request: &WriteFiles,
    is_file_system: bool,
    channel: &mut AgentChannel,
) -> Result<(), Abort> {
    if request.entries.len() > MAX_ENTRIES {
        let text = format!("entries: at most {MAX_ENTRIES} are accepted");
        return Err(Failure::new(Code::InvalidArgument, text).into());
    }
    let mut upload = Upload {
        storage,
        top,
        request,
        channel,
        last_parent: None,
        wanted: BTreeMap::new(),
        receiving: None,
        group: Vec::new(),
        group_bytes: 0,
        // On an object store, each open file is an upload with its own buffers.
        group_files: if is_file_system { GROUP_FILES } else { 1 },
        results: Vec::new(),
    };
    for (index, entry) in (0..).zip(&request.entries) {
        let result = upload.offer(index, entry);
        upload.report(index, result)?;
    }
    upload.flush()?;
    if !upload.wanted.is_empty() {
        let received = upload.receive();
        // The files that have arrived are kept, whatever became of the next one.
        let committed = upload.commit();
        upload.flush()?;
        received.and(committed)?;
    }
    channel.send(Kind::End(StorageEnd::default()))
}

struct Upload<'a> {
    storage: &'a OwnedFd,
    top: &'a Path,
    request: &'a WriteFiles,
    channel: &'a mut AgentChannel,
    last_parent: Option<(PathBuf, Rc<OwnedFd>)>,
    /// The files that may still arrive, with the checksums of the existing ones.
    wanted: BTreeMap<u32, Vec<u8>>,
    receiving: Option<(Part, Digest)>,
    group: Vec<(Part, FileAttributes)>,
    group_bytes: u64,
    group_files: usize,
    results: Vec<FileResult>,
}

/// A file under its temporary name, which is removed unless the file gets its final one.
struct Part {
    index: u32,
    path: PathBuf,
    directory: Rc<OwnedFd>,
    name: Option<PathBuf>,
    file: Flock<File>,
}

impl Drop for Part {
    fn drop(&mut self) {
        if let Some(name) = &self.name {
            let _ = unlinkat(&*self.directory, name, UnlinkatFlags::NoRemoveDir);
        }
    }
}

impl Part {
    /// Returns whether the file has the attributes.
    fn finish(mut self, wanted: &FileAttributes) -> Result<bool, Failure> {
        let failed = |error: io::Error| Failure::at(&self.path, &error);
        self.file.sync_all().map_err(failed)?;
        if let Some((part, name)) = self.name.as_ref().zip(self.path.file_name()) {
            renameat(&*self.directory, part, &*self.directory, name)
                .map_err(|error| failed(error.into()))?;
        }
        self.name = None;
        Ok(attributes::apply(&*self.file, wanted))
    }
}

fn stored(has_attributes: bool) -> FileResult {
    FileResult {
        lacks_attributes: !has_attributes,
        ..FileResult::default()
    }
}

impl Upload<'_> {
    fn path_of(&self, index: u32) -> Result<PathBuf, Failure> {
        let entry = self.request.entries.get(index as usize);
        let below = entry.map(|entry| file_name::decode(&entry.name));
        let below = below.filter(|below| beneath::is_below(below));
        let below = below.ok_or_else(|| {
            Failure::new(
                Code::InvalidArgument,
                "name: must be relative and without `..`",
            )
        })?;
        let parts = self.top.iter().chain(&below);
        Ok(parts.filter(|part| *part != ".").collect())
    }

    /// Like [`parent`]. Consecutive files are mostly in one directory.
    fn parent(&mut self, path: &Path) -> Result<(Rc<OwnedFd>, PathBuf), Abort> {
        if let Some(((above, directory), name)) = self.last_parent.as_ref().zip(path.file_name())
            && path.parent() == Some(above)
        {
            return Ok((Rc::clone(directory), name.into()));
        }
        self.require_directories(path.parent().unwrap_or(path))?;
        let (directory, name) = parent(self.storage, path, true)?;
        let directory = Rc::new(directory);
        self.last_parent = path.parent().map(|it| (it.into(), Rc::clone(&directory)));
        Ok((directory, name))
    }

    /// Refuses a path with a file or link where the upload has a directory. Writing through a link
    /// would replace files that are not part of the upload.
    fn require_directories(&self, path: &Path) -> Result<(), Failure> {
        let mut place: PathBuf = self.top.iter().filter(|part| *part != ".").collect();
        let Ok(below) = path.strip_prefix(&place) else {
            return Ok(());
        };
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY;
        let Ok(mut directory) = beneath::open(self.storage, &place, flags) else {
            return Ok(());
        };
        for name in below {
            place.push(name);
            let flags = flags | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
            directory = match openat(&directory, name, flags, Mode::empty()) {
                Ok(opened) => opened,
                Err(nix::Error::ENOTDIR | nix::Error::ELOOP) => {
                    let text = format!(
                        "{} is a file or symbolic link on the storage; remove it, or choose another destination",
                        place.display()
                    );
                    return Err(Failure::new(Code::FailedPrecondition, text));
                }
                Err(_) => break,
            };
        }
        Ok(())
    }

    /// Creates a directory or link, or compares a file with the one that is there.
    fn offer(&mut self, index: u32, entry: &FileInfo) -> Result<FileResult, Abort> {
        let path = self.path_of(index)?;
        if let Some(link) = &entry.link {
            self.parent(&path)?;
            self.last_parent = None;
            return attributes::link(self.storage, &path, link).map(stored);
        }
        if entry.is_directory {
            self.require_directories(&path)?;
            if self.request.remove_leftovers
                && let Ok(directory) = beneath::open(self.storage, &path, OFlag::O_PATH)
            {
                stale::remove(&directory, usize::MAX, self.channel)?;
            }
            let wanted = entry.attributes.unwrap_or_default();
            return attributes::directory(self.storage, &path, &wanted).map(stored);
        }
        let (directory, name) = self.parent(&path)?;
        let mut sha256 = Vec::new();
        if let Ok(status) = fstatat(&*directory, &name, AtFlags::AT_SYMLINK_NOFOLLOW) {
            let there = Entry::new(String::new(), Some(status)).into_info("");
            if there.is_directory {
                let text = format!("{} is a directory", path.display());
                return Err(Failure::new(Code::FailedPrecondition, text).into());
            }
            // An unreadable file may still be replaced.
            if beneath::kind(&status) == SFlag::S_IFREG
                && there.size_bytes == entry.size_bytes
                && let Ok(file) = openat(&*directory, &name, READ, Mode::empty())
            {
                if !self.request.ignore_times
                    && is_unchanged(entry, &there)
                    && source_mark::allows(&file, &entry.source_mark)
                {
                    return Ok(stored(true));
                }
                if there.size_bytes <= MAX_FILE_BYTES {
                    let (digest, _) =
                        digest_of(&file.into(), there.size_bytes, &path, self.channel)?;
                    sha256 = digest.finish().as_ref().to_vec();
                }
            }
        }
        self.wanted.insert(index, sha256.clone());
        Ok(FileResult {
            is_wanted: true,
            sha256,
            ..FileResult::default()
        })
    }

    fn receive(&mut self) -> Result<(), Abort> {
        loop {
            let storage_request::Kind::Pieces(message) = self.channel.next()? else {
                let text = "pieces: must follow the start of `write_files`";
                return Err(Failure::new(Code::InvalidArgument, text).into());
            };
            for piece in &message.pieces {
                if let Err(abort) = self.take(piece) {
                    self.wanted.remove(&piece.index);
                    self.report(piece.index, Err(abort))?;
                }
                if self.group.len() >= self.group_files || self.group_bytes >= GROUP_BYTES {
                    self.commit()?;
                }
            }
            if message.is_last {
                return Ok(());
            }
        }
    }

    /// Ignores the pieces of a file that is not wanted, or has failed.
    fn take(&mut self, piece: &FilePiece) -> Result<(), Abort> {
        let index = piece.index;
        let begun = self.receiving.take().filter(|(it, _)| it.index == index);
        let Some(existing) = self.wanted.get(&index) else {
            return Ok(());
        };
        let check = piece.check.as_ref();
        let is_there = check.is_some_and(|it| !existing.is_empty() && it.sha256 == *existing);
        if check.is_some() {
            self.wanted.remove(&index);
        }
        if check.is_some_and(|check| Flaw::of(check).is_some()) {
            return Ok(());
        }
        let path = self.path_of(index)?;
        let failed = |error: io::Error| Failure::at(&path, &error);
        let request = self.request;
        let offered = &request.entries[index as usize];
        let wanted = piece.attributes.or(offered.attributes).unwrap_or_default();
        if is_there {
            let (directory, name) = self.parent(&path)?;
            let file = openat(&*directory, &name, READ, Mode::empty());
            let file = file.map_err(|error| failed(error.into()))?;
            let has_attributes = attributes::apply_marked(file, &wanted, &offered.source_mark);
            return self.report(index, Ok(stored(has_attributes)));
        }
        let (part, mut digest) = match begun {
            Some(begun) => begun,
            None => (self.begin(index, &path)?, Digest::new(&SHA256)),
        };
        (&*part.file).write_all(&piece.data).map_err(failed)?;
        digest.update(&piece.data);
        self.group_bytes += piece.data.len() as u64;
        let Some(check) = check else {
            self.receiving = Some((part, digest));
            return Ok(());
        };
        if digest.finish().as_ref() != check.sha256 {
            let text = format!(
                "{} does not match its checksum; send it again",
                path.display()
            );
            return Err(Failure::new(Code::DataLoss, text).into());
        }
        // An object store would need a second upload for a later change of the time.
        let mode = wanted.mode | 0o600;
        source_mark::set(&*part.file, &offered.source_mark);
        attributes::apply(&*part.file, &FileAttributes { mode, ..wanted });
        sys::start_writeback(&part.file);
        self.group.push((part, wanted));
        Ok(())
    }

    /// The temporary name depends only on the final one, so that a repeat takes the place of what a
    /// killed helper has left.
    fn begin(&mut self, index: u32, path: &Path) -> Result<Part, Abort> {
        let (directory, name) = self.parent(path)?;
        let name = part_of(&name, b"batch");
        let file = open_part(&directory, &name, Mode::S_IRUSR | Mode::S_IWUSR, path)?;
        let emptied = match file.metadata().map(|status| status.len()) {
            Ok(0) => Ok(()),
            _ => file.set_len(0),
        };
        emptied.map_err(|error| Failure::at(path, &error))?;
        Ok(Part {
            index,
            path: path.to_owned(),
            directory,
            name: Some(name),
            file,
        })
    }

    fn commit(&mut self) -> Result<(), Abort> {
        self.group_bytes = 0;
        for (part, wanted) in std::mem::take(&mut self.group) {
            let index = part.index;
            let result = part.finish(&wanted).map(stored);
            self.report(index, result.map_err(Abort::from))?;
        }
        Ok(())
    }

    fn report(&mut self, index: u32, result: Result<FileResult, Abort>) -> Result<(), Abort> {
        let result = match result {
            Err(Abort::Failed(failure)) if !failure.is_full => FileResult {
                failure: Some(failure.of_entry(String::new())),
                ..FileResult::default()
            },
            other => other?,
        };
        self.results.push(FileResult { index, ..result });
        if self.results.len() >= RESULTS || self.channel.is_report_due() {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Abort> {
        let results = std::mem::take(&mut self.results);
        self.channel.send(Kind::Results(FileResults { results }))
    }
}
