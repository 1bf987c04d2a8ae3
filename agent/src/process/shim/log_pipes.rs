//! The pipes through which a task without a relay writes its logs.
//!
//! A task never gets a log's spool itself: programs open `/dev/stderr`, which would be refused for
//! a file of the agent, and would truncate a file of their own. The shim copies the pipes, because
//! the spool is on the node's disk, and because a job cannot kill the shim.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::PathBuf;
use std::time::Instant;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use trainyard_shared::job::files::ORDER_PREFIX;

use super::copier::timeout_until;
use super::dropped_output::DroppedOutput;
use super::log_mask::LogMask;
use super::protocol::{Stream, TaskSpec};
use super::task::{Pipes, StartError, open_spool, output_pipe};

/// The capacity of a pipe.
const CHUNK_BYTES: usize = 64 * 1024;
/// Bounds the record of the order at a few megabytes.
const MAX_CHANGES: u32 = 200_000;
/// Most chunks after the task's end: a process outside the task may hold a pipe and keep writing.
const LAST_CHUNKS: usize = 64;

/// The shim's ends of stdout and stderr. Empty unless the task has [`TaskSpec::has_logs`].
#[derive(Default)]
pub(super) struct LogPipes {
    logs: Vec<Log>,
    buffer: Vec<u8>,
    copied_bytes: u64,
    order: Order,
}

/// Records in which order the task wrote to its logs: see [`ORDER_PREFIX`].
#[derive(Default)]
struct Order {
    path: PathBuf,
    file: Option<File>,
    /// Index of the log that was written last.
    last: Option<usize>,
    changes: u32,
}

impl Order {
    /// To be called before a write. Without the record, readers get one log after the other.
    fn note(&mut self, index: usize, logs: &[Log]) -> Option<()> {
        if self.last.replace(index)? == index || self.changes == MAX_CHANGES {
            return None;
        }
        self.changes += 1;
        let length = |index: usize| Some(logs.get(index)?.spool.metadata().ok()?.len());
        let line = format!("{} {}\n", length(0)?, length(1)?);
        let file = self.file.take().or_else(|| open_spool(&self.path).ok())?;
        self.file.insert(file).write_all(line.as_bytes()).ok()
    }
}

struct Log {
    pipe: File,
    spool: File,
    dropped: DroppedOutput,
    mask: LogMask,
    /// False once all writers have closed the pipe.
    is_open: bool,
}

impl Log {
    fn append(&mut self, bytes: &[u8]) -> bool {
        self.dropped.append(&mut self.spool, bytes)
    }
}

/// The next output for a log.
#[derive(Clone, Copy)]
enum Piece {
    /// This many bytes of the buffer.
    Read(usize),
    /// What the mask releases in a pause.
    Released,
    /// What the mask holds at the end.
    Last,
}

impl LogPipes {
    /// Also returns the task's ends.
    pub(super) fn open(spec: &TaskSpec) -> Result<(Self, Option<Pipes>), StartError> {
        let mut own = Self::default();
        if !spec.has_logs || spec.has_relay() || spec.terminal.is_some() {
            return Ok((own, None));
        }
        let name = spec.stdout.spool.file_name().unwrap_or_default().display();
        own.order.path = spec
            .stdout
            .spool
            .with_file_name(format!("{ORDER_PREFIX}{name}"));
        let mut add = |stream: &Stream| -> Result<File, StartError> {
            let spool = open_spool(&stream.spool)?;
            let (pipe, write) = output_pipe(spec)?;
            own.logs.push(Log {
                pipe,
                spool,
                dropped: DroppedOutput::default(),
                mask: LogMask::new(&spec.masked),
                is_open: true,
            });
            Ok(write)
        };
        let pipes = Pipes {
            stdout: add(&spec.stdout)?,
            stderr: add(&spec.stderr)?,
            opened: None,
        };
        Ok((own, Some(pipes)))
    }

    /// The pipes of stdout and stderr.
    pub(super) fn ends(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.logs.iter().map(|log| log.pipe.as_fd())
    }

    pub(super) fn copied_bytes(&self) -> u64 {
        self.copied_bytes
    }

    /// Copies output until one of `events` is readable, or until the deadline.
    pub(super) fn copy_until(&mut self, events: &[BorrowedFd<'_>], deadline: Option<Instant>) {
        loop {
            let open = self.logs.iter().filter(|log| log.is_open);
            let fds = (events.iter().copied()).chain(open.map(|log| log.pipe.as_fd()));
            let mut fds: Vec<_> = fds.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
            let releases = self.logs.iter().filter_map(|log| log.mask.release_at());
            let until = releases.chain(deadline).min();
            let ready = poll(&mut fds, until.map_or(PollTimeout::NONE, timeout_until));
            let is_ready = |fd: &PollFd<'_>| fd.any() != Some(false);
            let has_event = fds.iter().take(events.len()).any(is_ready);
            let has_output = fds.iter().skip(events.len()).any(is_ready);
            if ready.is_err() || !has_output && until == deadline {
                return;
            }
            self.pass();
            if has_event || deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return;
            }
        }
    }

    /// Copies what is in the pipes now.
    pub(super) fn flush(&mut self) {
        for _ in 0..LAST_CHUNKS {
            if !self.pass() {
                return;
            }
        }
    }

    /// Copies the last output of a task that has ended.
    pub(super) fn finish(&mut self) {
        self.flush();
        for index in 0..self.logs.len() {
            self.store(index, Piece::Last);
        }
    }

    /// Appends a line to the task's stderr.
    pub(super) fn notify(&mut self, line: &str) {
        if let Some(stderr) = self.logs.last_mut() {
            stderr.append(line.as_bytes());
        }
    }

    /// Copies one chunk of each pipe. Returns whether there was any.
    fn pass(&mut self) -> bool {
        let mut has_moved = false;
        for index in 0..self.logs.len() {
            let log = &mut self.logs[index];
            if !log.is_open {
                continue;
            }
            if self.buffer.is_empty() {
                self.buffer = vec![0; CHUNK_BYTES];
            }
            match log.pipe.read(&mut self.buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.store(index, Piece::Released);
                }
                Ok(0) | Err(_) => {
                    log.append(&[]);
                    log.is_open = false;
                    self.store(index, Piece::Last);
                }
                Ok(length) => {
                    has_moved = true;
                    self.store(index, Piece::Read(length));
                }
            }
        }
        has_moved
    }

    /// Appends what the log's mask lets pass.
    fn store(&mut self, index: usize, piece: Piece) {
        let mut mask = std::mem::take(&mut self.logs[index].mask);
        let bytes = match piece {
            Piece::Read(length) => mask.push(&self.buffer[..length]),
            Piece::Released => mask.release(),
            Piece::Last => mask.finish(),
        };
        if !bytes.is_empty() {
            self.order.note(index, &self.logs);
            if self.logs[index].append(bytes) {
                self.copied_bytes += bytes.len() as u64;
            }
        }
        self.logs[index].mask = mask;
    }
}
