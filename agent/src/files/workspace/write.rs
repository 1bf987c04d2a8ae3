//! Receives a file for the storage. The file gets its name once it is complete, verified and on
//! disk. Until then it has a temporary name that is derived from its content, so that a retry
//! resumes where the upload stopped.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{AtFlags, Flock, FlockArg, OFlag, openat, renameat};
use nix::sys::stat::{Mode, SFlag, fchmod, fstat, fstatat};
use nix::unistd::{UnlinkatFlags, unlinkat};
use prost::bytes::Bytes;
use ring::digest::{Context as Digest, SHA256, digest};
use tonic::Code;
use trainyard_proto::v1::storage_response::Kind;
use trainyard_proto::v1::{ByteRange, FileAttributes, StorageBegin, StorageEnd, StorageWrite};

use super::attributes;
use super::common::{digest_of, parent};
use super::reuse::Reuse;
use super::stale;
use crate::files::channel::{Abort, AgentChannel, Failure};
use crate::files::listing::PART;
use crate::os::sys;

const LOCK_PAUSE: Duration = Duration::from_millis(200);
/// Bytes that are copied from an earlier archive at a time.
const COPY_BYTES: usize = 256 << 10;
/// The kernel is asked to write back after so many bytes, or the sync at the end would have all of
/// the file to write while the line is idle.
const WRITE_BACK_BYTES: u64 = 8 << 20;

/// The name of a file with this content until it is complete.
pub(super) fn part_of(name: &Path, sha256: &[u8]) -> PathBuf {
    let short = |bytes: &[u8]| hex::encode(bytes.get(..8).unwrap_or(bytes));
    let of_name = digest(&SHA256, name.as_os_str().as_encoded_bytes());
    let (of_name, of_content) = (short(of_name.as_ref()), short(sha256));
    PathBuf::from(format!("{}{of_name}-{of_content}{}", PART.0, PART.1))
}

/// Opens and locks an incomplete file. `path` is its final path.
pub(super) fn open_part(
    directory: &OwnedFd,
    part: &Path,
    mode: Mode,
    path: &Path,
) -> Result<Flock<File>, Abort> {
    let flags =
        OFlag::O_RDWR | OFlag::O_CREAT | OFlag::O_CLOEXEC | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
    let file = openat(directory, part, flags, mode);
    let file = file.map_err(|error| Failure::at(path, &error.into()))?;
    // The previous holder of the lock may have given the file its final name.
    let is_still_part = |file: &File| {
        let named = fstatat(directory, part, AtFlags::AT_SYMLINK_NOFOLLOW);
        named.map(|status| status.st_ino) == fstat(file).map(|status| status.st_ino)
    };
    match Flock::lock(File::from(file), FlockArg::LockExclusiveNonblock) {
        Ok(file) if is_still_part(&file) => Ok(file),
        Ok(_) | Err((_, Errno::EWOULDBLOCK)) => {
            let text = format!(
                "{} is being written by another request; try again when that request has finished",
                path.display()
            );
            Err(Failure::new(Code::Aborted, text).into())
        }
        Err((_, error)) => Err(Failure::at(path, &error.into()).into()),
    }
}

pub(super) fn write(
    storage: &OwnedFd,
    path: &Path,
    asked: &StorageWrite,
    channel: &mut AgentChannel,
) -> Result<(), Abort> {
    loop {
        match try_write(storage, path, asked, channel) {
            // The other request has the same bytes. It finishes the file, or leaves a part.
            Err(Abort::Failed(failure)) if failure.code == Code::Aborted => {
                std::thread::sleep(LOCK_PAUSE);
                channel.report_progress(0)?;
            }
            result => return result,
        }
    }
}

fn try_write(
    storage: &OwnedFd,
    path: &Path,
    asked: &StorageWrite,
    channel: &mut AgentChannel,
) -> Result<(), Abort> {
    let failed = |error: io::Error| Failure::at(path, &error);
    let sha256 = &asked.sha256;
    if sha256.len() != 32 {
        return Err(Failure::new(Code::InvalidArgument, "sha256: must have 32 bytes").into());
    }
    let finish = |file: &File| {
        Kind::End(StorageEnd {
            sha256: sha256.clone(),
            attributes_applied: asked
                .attributes
                .is_some_and(|wanted| attributes::apply_marked(file, &wanted, &asked.source_mark)),
            ..StorageEnd::default()
        })
    };
    let (directory, name) = parent(storage, path, true)?;
    let mode = Mode::from_bits_truncate(match asked.attributes {
        // A resumed upload must be able to open the incomplete file.
        Some(wanted) => wanted.mode & 0o777 | 0o600,
        None if asked.executable => 0o755,
        None => 0o644,
    });
    let flags = OFlag::O_CLOEXEC | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
    // An unreadable file may still be replaced.
    if let Ok(there) = openat(&directory, &name, OFlag::O_RDONLY | flags, Mode::empty()) {
        let status = fstat(&there).map_err(|error| failed(error.into()))?;
        match crate::isolation::paths::beneath::kind(&status) {
            SFlag::S_IFDIR => {
                let text = format!("{} is a directory", path.display());
                return Err(Failure::new(Code::FailedPrecondition, text).into());
            }
            SFlag::S_IFREG if u64::try_from(status.st_size) == Ok(asked.size) => {
                let there = File::from(there);
                let (known, _) = digest_of(&there, asked.size, path, channel)?;
                if known.finish().as_ref() == sha256 {
                    return channel.send(finish(&there));
                }
            }
            _ => {}
        }
    }
    let part = part_of(&name, sha256);
    let file = open_part(&directory, &part, mode, path)?;
    stale::remove(&directory, stale::FEW, channel)?;
    let length = file.metadata().map_err(failed)?.len();
    let length = if length > asked.size { 0 } else { length };
    file.set_len(length).map_err(failed)?;
    let (digest, offset) = digest_of(&file, length, path, channel)?;
    let rest = ByteRange {
        start: offset,
        end: asked.size,
    };
    let reuse = match asked.pieces.as_ref().filter(|_| asked.context) {
        Some(pieces) => Reuse::search(&directory, pieces, rest, channel),
        None => Reuse::default(),
    };
    channel.send(Kind::Begin(StorageBegin {
        offset,
        size: asked.size,
        executable: asked.executable,
        skipped: reuse.skipped(),
    }))?;
    let mut writer = Writer {
        file: &file,
        path,
        digest,
        offset,
        unwritten: Bytes::new(),
    };
    if !writer.fill(asked.size, &reuse, channel)? || writer.digest.finish().as_ref() != sha256 {
        let _ = unlinkat(&directory, &part, UnlinkatFlags::NoRemoveDir);
        let text = format!(
            "{} does not match its announced checksum, because it was changed during the upload; send it again",
            path.display()
        );
        return Err(Failure::new(Code::DataLoss, text).into());
    }
    fchmod(&*file, mode).map_err(|error| failed(error.into()))?;
    if let Some(wanted) = asked.attributes {
        // An object store would need a second upload for a later change of the time.
        attributes::apply(
            &*file,
            &FileAttributes {
                mode: mode.bits(),
                ..wanted
            },
        );
    }
    file.sync_all().map_err(failed)?;
    renameat(&directory, &part, &directory, &name).map_err(|error| failed(error.into()))?;
    channel.send(finish(&file))
}

/// Appends to an incomplete file.
struct Writer<'a> {
    file: &'a File,
    /// Its final path.
    path: &'a Path,
    digest: Digest,
    offset: u64,
    /// The rest of the client's last message.
    unwritten: Bytes,
}

impl Writer<'_> {
    /// Completes the file from the client and from earlier archives. Returns false if the client
    /// sent too much, or an archive can no longer be read.
    fn fill(
        &mut self,
        size: u64,
        reuse: &Reuse,
        channel: &mut AgentChannel,
    ) -> Result<bool, Abort> {
        let mut block = vec![0; COPY_BYTES];
        for found in &reuse.found {
            self.receive(found.range.start, channel)?;
            let (archive, start) = found.source;
            while self.offset < found.range.end {
                let block = &mut block[..self.until(found.range.end).min(COPY_BYTES)];
                let at = start + (self.offset - found.range.start);
                if reuse.archives[archive].read_exact_at(block, at).is_err() {
                    return Ok(false);
                }
                self.append(block)?;
                channel.report_progress(self.offset)?;
            }
        }
        self.receive(size, channel)?;
        Ok(self.unwritten.is_empty())
    }

    fn receive(&mut self, end: u64, channel: &mut AgentChannel) -> Result<(), Abort> {
        while self.offset < end {
            if self.unwritten.is_empty() {
                self.unwritten = channel.data()?;
            }
            let data = self
                .unwritten
                .split_to(self.until(end).min(self.unwritten.len()));
            self.append(&data)?;
        }
        Ok(())
    }

    fn until(&self, end: u64) -> usize {
        usize::try_from(end - self.offset).unwrap_or(usize::MAX)
    }

    fn append(&mut self, data: &[u8]) -> Result<(), Failure> {
        let written = self.file.write_all_at(data, self.offset);
        written.map_err(|error| Failure::at(self.path, &error))?;
        self.digest.update(data);
        let before = self.offset / WRITE_BACK_BYTES;
        self.offset += data.len() as u64;
        if self.offset / WRITE_BACK_BYTES > before {
            sys::start_writeback(self.file);
        }
        Ok(())
    }
}
