//! The exit record of a task, and its file, whose inode and block are allocated before the task
//! starts.
//!
//! The file is filled with zeros and later overwritten in place, so a full disk cannot refuse the
//! record. The first byte is written last: while it is zero there is no record. The record does not
//! survive a power cut, after which the attempt counts as lost anyway.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

use super::usage::Usage;
use crate::os::file::open_private;
use crate::os::processes;

/// Bytes that are reserved.
const RESERVED_BYTES: u16 = 4096;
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
        let file = open_private(&path(dir))?;
        // Copy-on-write file systems overwrite only preallocated blocks in place.
        match fallocate(&file, FallocateFlags::empty(), 0, RESERVED_BYTES.into()) {
            Ok(()) => {}
            Err(Errno::EOPNOTSUPP) => file.write_all_at(&[0; RESERVED_BYTES as usize], 0)?,
            Err(error) => return Err(error.into()),
        }
        Ok(ExitFile(file))
    }

    /// Writes the record; shortened, if it is long and the disk is full.
    pub(super) fn write(&self, record: &ExitRecord) -> io::Result<()> {
        self.write_whole(record).or_else(|_| {
            self.0.set_len(RESERVED_BYTES.into())?;
            self.write_whole(&shortened(record))
        })
    }

    fn write_whole(&self, record: &ExitRecord) -> io::Result<()> {
        let mut bytes = serde_json::to_vec(record)?;
        bytes.resize(bytes.len().max(RESERVED_BYTES.into()), b' ');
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

/// How a task ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitRecord {
    /// Exit status; 128+N for signal N; -1 if it never started.
    pub exit_code: i32,
    /// The signal that ended it.
    pub signal: Option<i32>,
    /// Why it ended.
    pub reason: ExitReason,
    /// An explanation for the user; may be empty.
    pub message: String,
    /// When it ended, in Unix milliseconds.
    pub time_ms: u64,
    /// When it ended, by [`crate::os::clock::boottime_ns`]; `None`: unknown.
    #[serde(default)]
    pub end_ns: Option<u64>,
    /// Why the stdouterr directory lacks bytes that the spool has.
    pub share_error: Option<String>,
    /// Processes that hang in the kernel and survived SIGKILL. The node is not clean until they
    /// have exited.
    pub leftover: Vec<Leftover>,
    /// It was asked to end, and something of it still ran when its grace was over: names of the
    /// processes that were killed then.
    #[serde(default)]
    pub overdue: Vec<String>,
    /// A process that handles the warning signal received it for the current time limit.
    #[serde(default)]
    pub warned: bool,
    /// When the first rank of a launcher failed without being stopped, in Unix milliseconds.
    #[serde(default)]
    pub failed_ms: Option<u64>,
    /// The kernel killed a process of its job meanwhile, because there was no memory for it.
    #[serde(default)]
    pub out_of_memory: bool,
    /// Bytes that its processes wrote, to any file system.
    #[serde(default)]
    pub written_bytes: u64,
    /// What a Slurm task has used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<Usage>,
}

impl ExitRecord {
    /// The record of a task of which nothing else is known.
    #[must_use]
    pub fn new(reason: ExitReason, exit_code: i32, time_ms: u64) -> ExitRecord {
        ExitRecord {
            exit_code,
            signal: None,
            reason,
            message: String::new(),
            time_ms,
            end_ns: None,
            share_error: None,
            leftover: Vec::new(),
            overdue: Vec::new(),
            warned: false,
            failed_ms: None,
            out_of_memory: false,
            written_bytes: 0,
            usage: None,
        }
    }

    /// The explanation for the user of how a task that had started has ended.
    pub(super) fn describe(&self, stop_grace_ms: u64) -> String {
        let cause = match (self.reason, self.signal) {
            (ExitReason::Stopped, _) if !self.overdue.is_empty() => format!(
                "killed: still running {} s after it was asked to stop",
                stop_grace_ms.div_ceil(1_000)
            ),
            (ExitReason::Stopped, _) => "stopped on request".to_owned(),
            (ExitReason::Killed, _) => "killed on request".to_owned(),
            (ExitReason::Lease, _) => {
                "killed because this host lost contact with the schedulers for longer than its lease".to_owned()
            }
            (ExitReason::Exited | ExitReason::NotStarted, Some(signal)) => match Signal::try_from(signal) {
                Ok(signal) => format!("terminated by {signal}"),
                Err(_) => format!("terminated by signal {signal}"),
            },
            (ExitReason::Exited | ExitReason::NotStarted, None) => String::new(),
        };
        if self.leftover.is_empty() {
            return cause;
        }
        let pids: Vec<String> = self.leftover.iter().map(|it| it.pid.to_string()).collect();
        format!(
            "{cause}; processes that survived SIGKILL: {}",
            pids.join(", ")
        )
    }

    /// The exit status for `srun` or `trainyard-run`: never 0 if the output is incomplete.
    pub(crate) fn subtask_status(&self) -> i32 {
        match self.exit_code {
            0 if self.share_error.is_some() => 1,
            status => status,
        }
    }

    /// The end of a launcher whose rank failed: it exits with 1 once it notices, but is often asked
    /// to end before that, since other nodes have failed because of this one. Any other end stays
    /// as it is.
    pub(crate) fn of_ranks(mut self) -> ExitRecord {
        if self.failed_ms.is_some()
            && matches!(self.reason, ExitReason::Stopped | ExitReason::Killed)
        {
            self.exit_code = 1;
            self.reason = ExitReason::Exited;
        }
        self
    }
}

/// A process that does not end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leftover {
    /// Process id.
    pub pid: i32,
    /// Start time, in clock ticks since boot: tells it from a later process of the same number.
    pub start: u64,
}

impl Leftover {
    /// Whether it still runs.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        processes::is_alive(self.pid, self.start)
    }
}

/// Why a task ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExitReason {
    /// The task exited, or was killed by a signal that the shim did not send.
    Exited,
    /// After a request to stop.
    Stopped,
    /// After a request to kill.
    Killed,
    /// Because the node's lease passed.
    Lease,
    /// It never ran: the message says why.
    NotStarted,
}

/// Reads the exit record of a task's directory, if it has ended.
///
/// # Errors
/// The record is unreadable or damaged.
pub fn read_exit(dir: &Path) -> io::Result<Option<ExitRecord>> {
    read_json(&path(dir))
}

pub(super) fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match std::fs::read(path) {
        // Reserved and not written yet, or a power cut left the name without the bytes.
        Ok(bytes) if bytes.first().is_none_or(|byte| *byte == 0) => Ok(None),
        Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes).map_err(|error| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{} is damaged: {error}", path.display()),
            )
        })?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::new(
            error.kind(),
            format!("{}: {error}", path.display()),
        )),
    }
}
