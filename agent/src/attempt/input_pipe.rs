//! Writes to the stdin of a subtask, and records the offset so that the next agent can continue.
//!
//! A pipe and a file cannot be written atomically. If the agent is killed between the two, the next
//! one reports an error, and never repeats or skips a byte.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use tokio::net::unix::pipe;
use tokio::time::Instant;

use crate::os::file::open_private;
use crate::process::shim::{self, FULL_DISK_WAIT};

/// The file with a task's offset, in the task's directory.
const OFFSET_FILE: &str = "input-offset";
/// Stored instead of the offset during a write, whose result a crash would hide.
const WRITING: u64 = u64::MAX;

#[derive(Debug)]
pub(super) struct InputPipe {
    pipe: pipe::Sender,
    record: File,
    offset: u64,
}

impl InputPipe {
    /// `None`: the task has closed its stdin or exited.
    pub(super) async fn open(task_dir: &Path) -> io::Result<Option<Self>> {
        let Ok(pipe) = pipe::OpenOptions::new().open_sender(task_dir.join(shim::INPUT)) else {
            return Ok(None);
        };
        let record = until_stored(|| open_private(&task_dir.join(OFFSET_FILE))).await?;
        let mut bytes = [0; 8];
        record.read_at(&mut bytes, 0)?;
        match u64::from_le_bytes(bytes) {
            WRITING => Err(io::Error::other("the agent crashed during a write")),
            offset => Ok(Some(Self {
                pipe,
                record,
                offset,
            })),
        }
    }

    /// The number of bytes that the task has been given.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    pub(super) async fn writable(&self) -> io::Result<()> {
        self.pipe.writable().await
    }

    /// Writes as much as fits into the pipe. Returns whether the task still reads.
    pub(super) async fn write(&mut self, data: &[u8]) -> io::Result<bool> {
        self.store(WRITING).await?;
        let written = self.pipe.try_write(data);
        self.offset += *written.as_ref().unwrap_or(&0) as u64;
        self.store(self.offset).await?;
        Ok(!written.is_err_and(|error| error.kind() != io::ErrorKind::WouldBlock))
    }

    async fn store(&self, value: u64) -> io::Result<()> {
        until_stored(|| self.record.write_all_at(&value.to_le_bytes(), 0)).await
    }
}

/// Repeats a write for as long as a task would wait for a full disk.
pub(super) async fn until_stored<T>(mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let end = Instant::now() + FULL_DISK_WAIT;
    let is_full = |error: &io::Error| {
        matches!(
            error.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
        )
    };
    loop {
        match write() {
            Err(error) if is_full(&error) && Instant::now() < end => {}
            result => return result,
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
