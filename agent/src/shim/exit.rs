//! The file of a task's exit record, which has its inode and its block before the task starts.
//!
//! The file is filled with zeros and later overwritten in place, so a full disk cannot refuse the record. The first byte is written
//! last: while it is zero there is no record. It survives no power cut, after which the attempt counts as lost anyway.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};

use super::ExitRecord;

/// Bytes that are reserved.
const ROOM: u16 = 4096;
/// Most characters of a text, and most processes, in a record that must fit the reserved bytes.
const TEXT_MAX: usize = 160;
const LEFTOVER_MAX: usize = 16;

pub(super) fn path(dir: &Path) -> PathBuf {
    dir.join("exit")
}

/// An open file for an exit record.
#[derive(Debug)]
pub(super) struct ExitFile(File);

impl ExitFile {
    /// Creates the file in a task's directory, or opens it, and allocates its block.
    pub(super) fn reserve(dir: &Path) -> io::Result<ExitFile> {
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path(dir))?;
        // Copy-on-write file systems overwrite only preallocated blocks in place.
        match fallocate(&file, FallocateFlags::empty(), 0, ROOM.into()) {
            Ok(()) => {}
            Err(Errno::EOPNOTSUPP) => file.write_all_at(&[0; ROOM as usize], 0)?,
            Err(error) => return Err(error.into()),
        }
        Ok(ExitFile(file))
    }

    /// Writes the record; shortened, if it is long and the disk is full.
    pub(super) fn write(&self, record: &ExitRecord) -> io::Result<()> {
        self.write_whole(record).or_else(|_| {
            self.0.set_len(ROOM.into())?;
            self.write_whole(&shortened(record))
        })
    }

    fn write_whole(&self, record: &ExitRecord) -> io::Result<()> {
        let mut bytes = serde_json::to_vec(record)?;
        bytes.resize(bytes.len().max(ROOM.into()), b' ');
        let (first, rest) = bytes.split_at(1);
        self.0.write_all_at(rest, 1)?;
        self.0.write_all_at(first, 0)
    }
}

fn shortened(record: &ExitRecord) -> ExitRecord {
    let cut = |text: &str| text.chars().take(TEXT_MAX).collect();
    let mut record = record.clone();
    record.message = cut(&record.message);
    record.share_error = record.share_error.as_deref().map(cut);
    record.leftover.truncate(LEFTOVER_MAX);
    record
}
