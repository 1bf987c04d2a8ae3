//! Writes files in pieces, as Azure clients send them: in place for a file share, or as blocks that
//! are joined at the end for a blob container.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat, renameat};
use nix::sys::stat::{Mode, SFlag, fstat, mkdirat};
use nix::unistd::{UnlinkatFlags, unlinkat};
use ring::digest::{SHA256, digest};
use tonic::Code;
use trainyard_proto::v1::storage_response::Kind;
use trainyard_proto::v1::{StorageBegin, StorageBlock, StorageEnd, StorageJoin, StoragePatch};

use super::common::parent;
use super::stale;
use super::write::{open_part, part_of};
use crate::files::channel::{Abort, AgentChannel, Failure};
use crate::isolation::paths::beneath;

/// The piece ID of a file that is being created or joined.
const WHOLE: &str = "whole file";
const MODE: Mode = Mode::from_bits_truncate(0o644);
const FLAGS: OFlag = OFlag::O_CLOEXEC
    .union(OFlag::O_NOFOLLOW)
    .union(OFlag::O_NONBLOCK);

fn done(channel: &mut AgentChannel) -> Result<(), Abort> {
    channel.send(Kind::End(StorageEnd::default()))
}

/// The name of a piece until the file is complete.
fn piece(name: &Path, id: &str) -> PathBuf {
    part_of(name, digest(&SHA256, id.as_bytes()).as_ref())
}

/// Makes a directory; those above must be there.
pub(super) fn make(
    storage: &OwnedFd,
    path: &Path,
    channel: &mut AgentChannel,
) -> Result<(), Abort> {
    let (directory, name) = parent(storage, path, false)?;
    match mkdirat(&directory, &name, Mode::from_bits_truncate(0o777)) {
        Ok(()) => done(channel),
        Err(Errno::EEXIST) => {
            let text = format!("{} exists", path.display());
            Err(Failure::new(Code::AlreadyExists, text).into())
        }
        Err(error) => Err(Failure::at(path, &error.into()).into()),
    }
}

/// Makes a file of zeros, in place of any that is there.
pub(super) fn blank(
    storage: &OwnedFd,
    path: &Path,
    size: u64,
    channel: &mut AgentChannel,
) -> Result<(), Abort> {
    let failed = |error: io::Error| Failure::at(path, &error);
    let (directory, name) = parent(storage, path, false)?;
    let part = piece(&name, WHOLE);
    let file = open_part(&directory, &part, MODE, path)?;
    file.set_len(0)
        .and_then(|()| file.set_len(size))
        .map_err(failed)?;
    renameat(&directory, &part, &directory, &name).map_err(|error| failed(error.into()))?;
    done(channel)
}

/// Writes at a place of a file that is there, and never behind its end.
pub(super) fn patch(
    storage: &OwnedFd,
    path: &Path,
    asked: &StoragePatch,
    channel: &mut AgentChannel,
) -> Result<(), Abort> {
    let failed = |error: io::Error| Failure::at(path, &error);
    let (directory, name) = parent(storage, path, false)?;
    let file = openat(&directory, &name, OFlag::O_WRONLY | FLAGS, Mode::empty());
    let file = file.map_err(|error| failed(error.into()))?;
    let status = fstat(&file).map_err(|error| failed(error.into()))?;
    if beneath::kind(&status) != SFlag::S_IFREG {
        let text = format!("{} is not a file", path.display());
        return Err(Failure::new(Code::FailedPrecondition, text).into());
    }
    let size = u64::try_from(status.st_size).unwrap_or(0);
    let end = asked.offset.checked_add(asked.length);
    if end.is_none_or(|end| end > size) {
        let text = format!(
            "{} has {size} bytes, and the range is outside the file",
            path.display()
        );
        return Err(Failure::new(Code::OutOfRange, text).into());
    }
    receive(&File::from(file), asked.offset, asked.length, path, channel)?;
    done(channel)
}

/// Keeps a piece beside the file until it is joined. The next piece of the same id replaces it.
pub(super) fn block(
    storage: &OwnedFd,
    path: &Path,
    asked: &StorageBlock,
    channel: &mut AgentChannel,
) -> Result<(), Abort> {
    let (directory, name) = parent(storage, path, true)?;
    let file = open_part(&directory, &piece(&name, &asked.id), MODE, path)?;
    stale::remove(&directory, stale::FEW, channel)?;
    file.set_len(0).map_err(|error| Failure::at(path, &error))?;
    receive(&file, 0, asked.length, path, channel)?;
    done(channel)
}

/// Joins pieces into a file, which replaces an existing one once it is complete.
pub(super) fn join(
    storage: &OwnedFd,
    path: &Path,
    asked: &StorageJoin,
    channel: &mut AgentChannel,
) -> Result<(), Abort> {
    let failed = |error: io::Error| Failure::at(path, &error);
    let (directory, name) = parent(storage, path, true)?;
    let pieces: Vec<PathBuf> = asked.ids.iter().map(|id| piece(&name, id)).collect();
    let missing = |index: usize| {
        let text = format!(
            "{}: piece {} of {} is missing; send the file again",
            path.display(),
            index + 1,
            pieces.len()
        );
        Failure::new(Code::InvalidArgument, text)
    };
    let whole = match pieces.as_slice() {
        [one] => one.clone(),
        several => {
            let whole = piece(&name, WHOLE);
            let mut file = open_part(&directory, &whole, MODE, path)?;
            file.set_len(0).map_err(failed)?;
            let mut length = 0;
            for (index, one) in several.iter().enumerate() {
                let one = openat(&directory, one, OFlag::O_RDONLY | FLAGS, Mode::empty());
                let one = one.map_err(|error| match error {
                    Errno::ENOENT => missing(index),
                    error => failed(error.into()),
                })?;
                length += io::copy(&mut File::from(one), &mut *file).map_err(failed)?;
                channel.report_progress(length)?;
            }
            file.sync_all().map_err(failed)?;
            whole
        }
    };
    renameat(&directory, &whole, &directory, &name).map_err(|error| match error {
        Errno::ENOENT => missing(0),
        error => failed(error.into()),
    })?;
    // A leftover piece is harmless: listings omit it.
    for one in pieces.iter().filter(|one| **one != whole) {
        let _ = unlinkat(&directory, one, UnlinkatFlags::NoRemoveDir);
    }
    done(channel)
}

/// Writes the bytes that follow, until they are on the disk.
fn receive(
    file: &File,
    offset: u64,
    length: u64,
    path: &Path,
    channel: &mut AgentChannel,
) -> Result<(), Abort> {
    let failed = |error: io::Error| Failure::at(path, &error);
    channel.send(Kind::Begin(StorageBegin {
        offset,
        size: length,
        ..StorageBegin::default()
    }))?;
    let mut done = 0;
    while done < length {
        let data = channel.data()?;
        if data.len() as u64 > length - done {
            let text = format!(
                "{}: received more bytes than were announced",
                path.display()
            );
            return Err(Failure::new(Code::InvalidArgument, text).into());
        }
        file.write_all_at(&data, offset + done).map_err(failed)?;
        done += data.len() as u64;
    }
    file.sync_data().map_err(failed)?;
    Ok(())
}
