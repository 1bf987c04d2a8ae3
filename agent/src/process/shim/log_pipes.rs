//! The pipes through which a task without a relay writes its logs.
//!
//! A task never gets a log's spool itself: programs open `/dev/stderr`, which would be refused for
//! a file of the agent, and would truncate a file of their own. The shim copies the pipes, because
//! the spool is on the node's disk, and because a job cannot kill the shim. What a full disk
//! refuses is dropped, and the log says so once it can be written again.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Instant;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::copier::timeout_until;
use super::protocol::{Stream, TaskSpec};
use super::task::{Pipes, StartError, open_spool, output_pipe};

/// The capacity of a pipe.
const CHUNK_BYTES: usize = 64 * 1024;
/// Most chunks after the task's end: a process outside the task may hold a pipe and keep writing.
const LAST_CHUNKS: usize = 64;

/// The shim's ends of stdout and stderr. Empty unless the task has [`TaskSpec::has_logs`].
#[derive(Default)]
pub(super) struct LogPipes {
    logs: Vec<Log>,
    buffer: Vec<u8>,
    copied_bytes: u64,
}

struct Log {
    pipe: File,
    spool: Spool<File>,
    /// False once all writers have closed the pipe.
    is_open: bool,
}

/// A log file that marks the place where writes failed.
struct Spool<W> {
    file: W,
    /// The first error since the last mark.
    error: Option<io::Error>,
}

impl<W: Write> Spool<W> {
    /// Returns whether all bytes were written.
    fn append(&mut self, bytes: &[u8]) -> bool {
        if let Some(error) = &self.error {
            let mark = format!(
                "\ntrainyard: output is missing here, because the node could not store it: {error}\n"
            );
            if self.file.write_all(mark.as_bytes()).is_err() {
                return false;
            }
        }
        self.error = self.file.write_all(bytes).err();
        self.error.is_none()
    }
}

impl LogPipes {
    /// Also returns the task's ends.
    pub(super) fn open(spec: &TaskSpec) -> Result<(Self, Option<Pipes>), StartError> {
        let mut own = Self::default();
        if !spec.has_logs || spec.has_relay() || spec.terminal.is_some() {
            return Ok((own, None));
        }
        let mut add = |stream: &Stream| -> Result<File, StartError> {
            let spool = Spool {
                file: open_spool(&stream.spool)?,
                error: None,
            };
            let (pipe, write) = output_pipe(spec)?;
            own.logs.push(Log {
                pipe,
                spool,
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
            let ready = poll(&mut fds, deadline.map_or(PollTimeout::NONE, timeout_until));
            let is_ready = |fd: &PollFd<'_>| fd.any() != Some(false);
            let has_event = fds.iter().take(events.len()).any(is_ready);
            if ready.is_err() || !fds.iter().skip(events.len()).any(is_ready) {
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

    /// Appends a line to the task's stderr.
    pub(super) fn notify(&mut self, line: &str) {
        if let Some(stderr) = self.logs.last_mut() {
            stderr.spool.append(line.as_bytes());
        }
    }

    /// Copies one chunk of each pipe. Returns whether there was any.
    fn pass(&mut self) -> bool {
        let mut has_moved = false;
        for log in self.logs.iter_mut().filter(|log| log.is_open) {
            if self.buffer.is_empty() {
                self.buffer = vec![0; CHUNK_BYTES];
            }
            match log.pipe.read(&mut self.buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Ok(0) | Err(_) => {
                    // The last chance to mark missing output.
                    log.spool.append(&[]);
                    log.is_open = false;
                }
                Ok(length) => {
                    has_moved = true;
                    if log.spool.append(&self.buffer[..length]) {
                        self.copied_bytes += length as u64;
                    }
                }
            }
        }
        has_moved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_that_a_full_disk_refuses_leaves_one_mark() {
        let file = File::options().write(true).open("/dev/full").unwrap();
        let mut full = Spool { file, error: None };
        assert!(!full.append(b"one\n") && !full.append(b"two\n"));
        let mut freed = Spool {
            file: Vec::new(),
            error: full.error,
        };
        assert!(freed.append(b"three\n") && freed.append(b"four\n"));
        let text = String::from_utf8(freed.file).unwrap();
        assert_eq!(text.matches("No space left").count(), 1, "{text}");
        assert!(text.ends_with("\nthree\nfour\n"), "{text}");
    }
}
