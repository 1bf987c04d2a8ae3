//! Copies the output of a Slurm task or of a command of `trainyard-run` from pipes to its spool and
//! to the files that the user named.
//!
//! The relay is a process of the job's user, so a hung file system blocks only the task that
//! writes. It opens files in the job's sandbox, and always appends, which lets several tasks share
//! a file. The task gets pipes instead of the spool itself, because scripts open `/dev/stderr`,
//! which would truncate a file.
//!
//! The spool of a script is a log: what a full disk refuses is replaced by a mark. Any other spool
//! is the only way to `srun` or `trainyard-run`, so the task blocks while the disk is full, and
//! fails if its output cannot be stored in the end. Secrets are masked only in logs.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};

use nix::fcntl::{FallocateFlags, OFlag, fallocate};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{Whence, lseek};

use super::copier::{Copier, MOVED, is_remote, timeout_until};
use super::dropped_output::DroppedOutput;
use super::log_mask::LogMask;
use super::protocol::{SlurmTask, Stream, StreamFiles, TaskSpec, leave_pipes};
use super::signals::SignalFile;
use super::slurm_exec::OPENED;
use super::task::{Pipes, StartError, open_spool, output_pipe, pipe};
use crate::isolation::paths::{AsUser, UserPath};
use crate::process::log_gaps::Room;

/// Follows the error of an output file whose directory this node lacks.
const NO_DIRECTORY: &str = "while creating its directory";
/// Starts the error of an output file that could not be written completely.
const OUTPUT_FILE: &str = "the output file ";
/// The message that the task has ended.
const END: &str = "\0";
/// The message that asks for what is in the pipes to be stored.
const FLUSH: &str = "\x01";
/// How long a task blocks because the node's disk refuses its output or its input. The job itself
/// may have filled the disk.
pub(crate) const FULL_DISK_WAIT: Duration = Duration::from_secs(300);
/// The wait for the last output of a task that has exited, which delays the cleanup of its job.
const LAST_OUTPUT_WAIT: Duration = Duration::from_secs(20);
/// Time between two attempts to store that output.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The capacity of a pipe, so that a read does not split what the task wrote at once.
const CHUNK_BYTES: usize = 64 * 1024;
/// Most chunks after the task's end: a process outside the task may hold a pipe and keep writing.
const LAST_CHUNKS: usize = 64;

/// Output of a step that its client has not confirmed, at which the task's writes block. The agent
/// frees what is confirmed.
const BACKLOG_MAX: u64 = 64 << 20;
/// The backlog on a disk with little room. It must exceed what a client receives before it
/// confirms.
const BACKLOG_MIN: u64 = 2 << 20;
/// Time between two checks of a full spool.
const BACKLOG_CHECK: Duration = Duration::from_millis(10);

/// One pipe and its destinations.
struct Channel {
    /// `None` at its end.
    pipe: Option<File>,
    spool: Option<File>,
    /// Whether [`BACKLOG_MAX`] applies.
    is_limited: bool,
    /// Whether the task's client reads the output from the spool alone.
    is_data: bool,
    /// Data that the spool has refused so far, and since when.
    unstored: Vec<u8>,
    refused_at: Option<Instant>,
    /// See [`StreamFiles::logs`].
    log: Option<File>,
    /// Only for a log.
    dropped: DroppedOutput,
    mask: LogMask,
    spooled: u64,
    path: Option<UserPath>,
    file: Option<File>,
    /// The first failure to write the file.
    error: Option<String>,
}

/// The shim's end of a relay.
pub(super) struct Relay {
    pub(super) process: Copier,
    /// For a command: gets one byte when the relay has carried out [`FLUSH`], and is closed if
    /// output was lost.
    flushed: Option<File>,
}

impl Relay {
    /// Asks the relay of a command to store what the task has written so far.
    pub(super) fn flush(&self) {
        if self.flushed.is_some() {
            self.process.notify(FLUSH);
        }
    }

    /// Readable when [`Relay::flushed`] has a result.
    pub(super) fn flush_reply(&self) -> Option<BorrowedFd<'_>> {
        self.flushed.as_ref().map(File::as_fd)
    }

    /// Whether the output was stored. `None`: it is not known yet.
    pub(super) fn flushed(&mut self) -> Option<bool> {
        match self.flushed.as_mut().map(|reply| reply.read(&mut [0])) {
            None | Some(Ok(1)) => Some(true),
            Some(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => None,
            Some(_) => Some(false),
        }
    }

    /// Tells the relay that the task has ended.
    pub(super) fn end(self) -> Copier {
        self.process.notify(END);
        self.process
    }
}

/// Starts the relay of a Slurm task or a command, unless it has a terminal. `closed`: descriptors
/// that it must not keep open.
pub(super) fn start(
    spec: &TaskSpec,
    closed: &[RawFd],
) -> Result<Option<(Relay, Pipes)>, StartError> {
    let command = (spec.slurm.is_none() && spec.detaches).then(SlurmTask::default);
    let task = spec.slurm.as_deref().or(command.as_ref());
    let Some(task) = task.filter(|_| spec.has_relay()) else {
        return Ok(None);
    };
    let files = &task.files;
    let (first, stdout) = Channel::new(spec, task, &spec.stdout, &files.stdout)?;
    let mut channels = vec![first];
    let stderr = if files.stdout.is_some() && files.stdout == files.stderr {
        open_spool(&spec.stderr.spool)?;
        stdout.try_clone()?
    } else {
        let (second, stderr) = Channel::new(spec, task, &spec.stderr, &files.stderr)?;
        channels.push(second);
        stderr
    };
    for (channel, log) in channels.iter_mut().zip(&files.logs) {
        channel.log = log.as_deref().and_then(|path| open_spool(path).ok());
    }
    let has_files = channels.iter().any(|channel| channel.path.is_some());
    let (opened, answer) = has_files.then(|| pipe(OFlag::empty())).transpose()?.unzip();
    let truncated = files.truncated.as_ref().filter(|_| has_files).map(|path| {
        let mut options = File::options();
        let options = options.read(true).append(true).create(true).mode(0o600);
        options.open(path)
    });
    let truncated = truncated.transpose()?;
    let pipes = Pipes {
        stdout,
        stderr,
        opened,
    };
    let reply = command.as_ref().map(|_| pipe(OFlag::O_NONBLOCK));
    let (flushed, reply) = reply.transpose()?.unzip();
    let sandbox = has_files.then_some(&spec.sandbox);
    let process = Copier::fork(spec, closed, sandbox, move |user, control, report| {
        let _ = leave_pipes();
        umask(Mode::from_bits_truncate(task.umask));
        if let Some(mut answer) = answer {
            let opened = user.as_ref().map_err(String::clone);
            let result = opened
                .and_then(|user| open_files(user, files, truncated, &mut channels))
                .err();
            let _ = answer.write_all(result.as_deref().unwrap_or(OPENED).as_bytes());
        }
        user?;
        follow(&mut channels, control, report, reply);
        channels.iter_mut().try_for_each(Channel::finish)
    })?;
    Ok(Some((Relay { process, flushed }, pipes)))
}

/// Writes to the script's stderr why it is being stopped.
pub(super) fn announce_stop(spec: &TaskSpec, relay: &Relay) {
    if spec.slurm.as_ref().is_some_and(|task| task.is_script)
        && let Some(file) = SignalFile::read(spec)
    {
        relay.process.notify(&file.stop_notice);
    }
}

fn open_files(
    user: &AsUser<'_>,
    files: &StreamFiles,
    truncated: Option<File>,
    channels: &mut [Channel],
) -> Result<(), String> {
    let base = UserPath::from(OsStr::from_bytes(&files.directory));
    // First, or creating a file's directory would hide that this one is missing.
    let directory = user.open_directory(&base).map_err(|error| {
        format!("cannot enter the working directory {base}: {error}; it must exist on the job's nodes, or choose another with --chdir")
    })?;
    for channel in channels {
        let Some(path) = &channel.path else { continue };
        let whole = base.join(path.clone());
        let flags = OFlag::O_WRONLY | OFlag::O_APPEND | OFlag::O_CREAT;
        let open = || user.open_file(&directory, path, flags);
        let file = open().or_else(|error| match whole.split() {
            Some((parent, _)) if error.kind() == io::ErrorKind::NotFound => {
                let created = std::fs::create_dir_all(user.path(&parent));
                created.map_err(|error| io::Error::other(format!("{error} {NO_DIRECTORY}")))?;
                open()
            }
            _ => Err(error),
        });
        let file = file.and_then(|file| {
            if files.append {
                Ok(file)
            } else {
                truncate_once(&file, path, truncated.as_ref()).map(|()| file)
            }
        });
        channel.file = Some(file.map_err(|error| {
            format!("cannot open the output file {whole}: {error}; choose a path that the job's user can write to")
        })?);
        channel.path = Some(whole);
    }
    Ok(())
}

/// Truncates a regular file, unless it is in the list of the files that other tasks have truncated.
fn truncate_once(file: &File, path: &UserPath, list: Option<&File>) -> io::Result<()> {
    let truncate = || match file.metadata()? {
        found if found.is_file() && found.len() > 0 => file.set_len(0),
        _ => Ok(()),
    };
    let Some(mut list) = list else {
        return truncate();
    };
    list.lock()?;
    let mut listed = String::new();
    let entry = format!("{path}\0");
    let result = (|| {
        io::Seek::rewind(&mut list)?;
        list.read_to_string(&mut listed)?;
        if listed.split_inclusive('\0').any(|other| other == entry) {
            return Ok(());
        }
        truncate()?;
        list.write_all(entry.as_bytes())
    })();
    list.unlock().and(result)
}

/// Copies until the task has ended and the pipes are empty.
fn follow(channels: &mut [Channel], control: &OwnedFd, report: &File, mut reply: Option<File>) {
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut has_ended = false;
    while !has_ended {
        let count = channels.len();
        for channel in &mut *channels {
            channel.write_held(LogMask::release);
            channel.store(
                channel
                    .refused_at
                    .is_some_and(|at| at.elapsed() > FULL_DISK_WAIT),
            );
        }
        let mut open: Vec<_> = channels.iter_mut().filter(|it| !it.is_full()).collect();
        let check = (open.len() < count).then(|| Instant::now() + BACKLOG_CHECK);
        let releases = open.iter().filter_map(|it| it.mask.release_at());
        let until = releases.chain(check).min();
        let pipes = open.iter().filter_map(|it| it.pipe.as_ref());
        let fds = std::iter::once(control.as_fd()).chain(pipes.map(File::as_fd));
        let mut fds: Vec<_> = fds.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        let _ = poll(&mut fds, until.map_or(PollTimeout::NONE, timeout_until));
        let has_message = fds.first().and_then(PollFd::any).unwrap_or(false);
        for channel in &mut open {
            channel.pass(&mut buffer);
        }
        if has_message {
            let length = nix::unistd::read(control, &mut buffer).unwrap_or(0);
            let notice = buffer[..length].strip_suffix(END.as_bytes());
            has_ended = length == 0 || notice.is_some();
            let message = notice.unwrap_or(&buffer[..length]);
            if message == FLUSH.as_bytes() {
                drain(channels, &mut buffer, report);
                let is_stored = channels.iter().all(|channel| channel.error.is_none());
                if let Some(mut reply) = reply.take().filter(|_| is_stored) {
                    let _ = reply.write_all(&[MOVED]);
                }
            } else if let Some(stderr) = channels.last_mut() {
                // A notice must not come between the halves of a secret in the mask.
                stderr.write(message, &mut LogMask::default());
            }
        }
    }
    drain(channels, &mut buffer, report);
}

/// Copies what is in the pipes now.
fn drain(channels: &mut [Channel], buffer: &mut [u8], mut report: &File) {
    let end = Instant::now() + LAST_OUTPUT_WAIT;
    for channel in channels {
        for chunk in 0..=LAST_CHUNKS {
            while !channel.store(Instant::now() > end) {
                let _ = report.write_all(&[MOVED]);
                std::thread::sleep(RETRY_PAUSE);
            }
            if chunk == LAST_CHUNKS || !channel.pass(buffer) {
                break;
            }
            let _ = report.write_all(&[MOVED]);
        }
    }
}

impl Channel {
    /// Also returns the task's end of the pipe.
    fn new(
        spec: &TaskSpec,
        task: &SlurmTask,
        stream: &Stream,
        path: &Option<UserPath>,
    ) -> Result<(Self, File), StartError> {
        let spool = open_spool(&stream.spool)?;
        let (read, write) = output_pipe(spec)?;
        let channel = Self {
            pipe: Some(read),
            spool: (task.is_script || path.is_none()).then_some(spool),
            // The shim limits the output of a command.
            is_limited: !task.is_script && spec.slurm.is_some(),
            is_data: !task.is_script,
            unstored: Vec::new(),
            refused_at: None,
            log: None,
            dropped: DroppedOutput::default(),
            mask: LogMask::new(&spec.masked),
            spooled: 0,
            path: path.clone(),
            file: None,
            error: None,
        };
        Ok((channel, write))
    }

    /// Whether the task must wait. A backlog never counts on a file system that cannot free a part
    /// of a file.
    fn is_full(&self) -> bool {
        if !self.unstored.is_empty() {
            return true;
        }
        let is_large = self.is_limited && self.spooled > BACKLOG_MIN;
        let Some(spool) = self.spool.as_ref().filter(|_| is_large) else {
            return false;
        };
        let punch = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        // Blocks would count what XFS allocates ahead of a growing file.
        let first = lseek(spool, 0, Whence::SeekData).map_or(self.spooled, i64::cast_unsigned);
        let most = Room::of(spool).map_or(BACKLOG_MAX, Room::most_bytes);
        self.spooled.saturating_sub(first) > most.clamp(BACKLOG_MIN, BACKLOG_MAX)
            && fallocate(spool, punch, self.spooled.cast_signed() + (1 << 30), 1).is_ok()
    }

    /// Copies one chunk. Returns whether there was one.
    fn pass(&mut self, buffer: &mut [u8]) -> bool {
        match self.pipe.as_mut().map(|pipe| pipe.read(buffer)) {
            Some(Ok(0)) => self.pipe = None,
            Some(Ok(length)) => {
                let mut mask = std::mem::take(&mut self.mask);
                self.write(&buffer[..length], &mut mask);
                self.mask = mask;
                return true;
            }
            Some(Err(_)) | None => {}
        }
        false
    }

    fn write(&mut self, bytes: &[u8], mask: &mut LogMask) {
        let written = self.file.as_mut().map(|file| file.write_all(bytes));
        if self.is_data {
            self.write_spool(bytes);
        }
        self.write_log(mask.push(bytes));
        if let Some(Err(error)) = written {
            self.fail(&error);
        }
    }

    fn write_log(&mut self, masked: &[u8]) {
        if !self.is_data {
            self.write_spool(masked);
        } else if let Some(log) = &mut self.log {
            self.dropped.append(log, masked);
        }
    }

    /// Logs output that the mask has held back.
    fn write_held(&mut self, take: fn(&mut LogMask) -> &[u8]) {
        let held = take(&mut self.mask).to_vec();
        if !held.is_empty() {
            self.write_log(&held);
        }
    }

    /// Writes the data that the spool has not taken yet, and returns whether none is left. After a
    /// failure on the last try the pipe is closed, so that the task does not continue with a gap in
    /// its output.
    fn store(&mut self, is_last_try: bool) -> bool {
        while let Some(spool) = self.spool.as_mut().filter(|_| !self.unstored.is_empty()) {
            match spool.write(&self.unstored) {
                Ok(length) => {
                    self.spooled += length as u64;
                    self.unstored.drain(..length);
                    self.refused_at = None;
                }
                Err(error) if is_last_try => {
                    self.error = Some(format!(
                        "its output is incomplete, because the node's disk refused it: {error}"
                    ));
                    (self.pipe, self.spool, self.unstored) = (None, None, Vec::new());
                }
                Err(_) => {
                    self.refused_at.get_or_insert_with(Instant::now);
                    return false;
                }
            }
        }
        true
    }

    fn write_spool(&mut self, bytes: &[u8]) {
        let Some(spool) = &mut self.spool else { return };
        if self.is_data {
            self.unstored.extend_from_slice(bytes);
            self.store(false);
            return;
        }
        if self.dropped.append(spool, bytes) {
            self.spooled += bytes.len() as u64;
        }
    }

    fn fail(&mut self, error: &io::Error) {
        if let (None, Some(path)) = (&self.error, &self.path) {
            let message = format!("{OUTPUT_FILE}{path} is incomplete: {error}");
            self.write_spool(format!("\ntrainyard: error: {message}\n").as_bytes());
            self.error = Some(message);
        }
    }

    /// Marks output that the log lacks at its end, and makes the file complete for readers on other
    /// hosts.
    fn finish(&mut self) -> Result<(), String> {
        self.write_held(LogMask::finish);
        self.write_spool(&[]);
        let remote = self.file.as_ref().filter(|file| is_remote(file));
        if let Some(Err(error)) = remote.map(File::sync_data) {
            self.fail(&error);
        }
        self.error.take().map_or(Ok(()), Err)
    }
}

/// Whether a task did not start because of the path or the permissions of an output file in an
/// existing directory. Each task can have its own file, so the start of other tasks says nothing
/// about its node. Errors of the file system, such as a read-only mount, may be the node's.
pub(crate) fn is_about_own_file(message: &str) -> bool {
    let has_error = |code| message.contains(&io::Error::from_raw_os_error(code).to_string());
    message.starts_with("cannot open the output file ")
        && !message.contains(NO_DIRECTORY)
        && [libc::EACCES, libc::EISDIR, libc::ENOTDIR, libc::ELOOP]
            .into_iter()
            .any(has_error)
}

/// Whether the error in an exit record is about a file that the user named. Unlike a log on the
/// share, it cannot be completed later.
pub(crate) fn is_incomplete_file(error: &str) -> bool {
    error.starts_with(OUTPUT_FILE)
}
