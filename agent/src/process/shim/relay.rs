//! Copies the output of a Slurm task from pipes to its spool and to the files that the user named.
//!
//! The relay is a process of the job's user, so a hung file system blocks only the task that writes. It always appends, which lets several
//! tasks share a file. The task gets pipes instead of the spool itself, because scripts open `/dev/stderr`, which would truncate a file.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;

use nix::fcntl::{FallocateFlags, FcntlArg, OFlag, fallocate, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{Whence, lseek};

use super::copier::{Copier, KEPT, MOVED, free, is_remote};
use super::protocol::{SlurmTask, Stream, StreamFiles, TaskSpec, leave_pipes};
use super::signals::SignalFile;
use super::slurm_exec::OPENED;
use super::task::{Pipes, StartError, open_spool, pipe};
use crate::isolation::paths::{AsUser, UserPath};
use crate::os::user::Credentials;

/// The message that the task has ended.
pub(super) const END: &str = "\0";
/// The capacity of a pipe, so that a read does not split what the task wrote at once.
const CHUNK_BYTES: usize = 64 * 1024;
/// Most chunks after the task's end: a process outside the task may hold a pipe and keep writing.
const LAST_CHUNKS: usize = 64;

/// Output of a step that its client has not confirmed, at which the task's writes block. The agent frees what is confirmed.
const BACKLOG_MAX: u64 = 64 << 20;
/// Milliseconds between two checks of a full spool.
const BACKLOG_CHECK_MS: u16 = 10;

/// One pipe and its destinations.
struct Channel {
    /// `None` at its end.
    pipe: Option<File>,
    spool: Option<File>,
    /// Whether old bytes of the spool are freed, because the user's file has them and no copier needs them.
    is_trimmed: bool,
    /// Whether [`BACKLOG_MAX`] applies.
    is_limited: bool,
    spooled: u64,
    freed: u64,
    path: Option<UserPath>,
    file: Option<File>,
    /// The first failure to write the file.
    error: Option<String>,
}

/// Starts the relay of a Slurm task that has no terminal. `closed`: a descriptor that it must not keep open.
pub(super) fn start(
    spec: &TaskSpec,
    closed: Option<RawFd>,
) -> Result<Option<(Copier, Pipes)>, StartError> {
    let Some(task) = spec.slurm.as_ref().filter(|_| spec.terminal.is_none()) else {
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
    let relay = Copier::fork(spec, closed, move |user, control, report| {
        let _ = leave_pipes();
        umask(Mode::from_bits_truncate(task.umask));
        let user = user?;
        if let Some(mut answer) = answer {
            let result = open_files(&user, files, truncated, &mut channels).err();
            let _ = answer.write_all(result.as_deref().unwrap_or(OPENED).as_bytes());
        }
        follow(&mut channels, control, report);
        channels.iter_mut().try_for_each(Channel::finish)
    })?;
    Ok(Some((relay, pipes)))
}

/// Writes to the script's stderr why it is being stopped.
pub(super) fn announce_stop(spec: &TaskSpec, relay: &Copier) {
    if spec.slurm.as_ref().is_some_and(|task| task.is_script)
        && let Some(file) = SignalFile::read(spec)
    {
        relay.notify(&file.stop_notice);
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
                std::fs::create_dir_all(user.path(&parent)).and_then(|()| open())
            }
            _ => Err(error),
        });
        let file = file.and_then(|file| match files.append {
            true => Ok(file),
            false => truncate_once(&file, path, truncated.as_ref()).map(|()| file),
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
fn follow(channels: &mut [Channel], control: &OwnedFd, mut report: &File) {
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut has_ended = false;
    while !has_ended {
        let count = channels.len();
        let mut open: Vec<_> = channels.iter_mut().filter(|it| !it.is_full()).collect();
        let timeout = (open.len() < count).then_some(BACKLOG_CHECK_MS);
        let pipes = open.iter().filter_map(|it| it.pipe.as_ref());
        let fds = std::iter::once(control.as_fd()).chain(pipes.map(File::as_fd));
        let mut fds: Vec<_> = fds.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        let _ = poll(&mut fds, PollTimeout::from(timeout));
        let has_message = fds.first().and_then(PollFd::any).unwrap_or(false);
        for channel in &mut open {
            channel.pass(&mut buffer);
        }
        if has_message {
            let length = nix::unistd::read(control, &mut buffer).unwrap_or(0);
            let notice = buffer[..length].strip_suffix(END.as_bytes());
            has_ended = length == 0 || notice.is_some();
            if let Some(stderr) = channels.last_mut() {
                stderr.write(notice.unwrap_or(&buffer[..length]));
            }
        }
    }
    for channel in channels {
        for _ in 0..LAST_CHUNKS {
            if !channel.pass(&mut buffer) {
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
        let (read, write) = pipe(OFlag::empty())?;
        fcntl(&read, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).map_err(io::Error::from)?;
        if Credentials::own().is_root() {
            // Lets the task open /dev/stdout.
            std::os::unix::fs::fchown(&write, Some(spec.user.uid), Some(spec.user.gid))?;
        }
        let channel = Self {
            pipe: Some(read),
            spool: (task.is_script || path.is_none()).then_some(spool),
            is_trimmed: task.is_script && stream.share.is_none(),
            is_limited: !task.is_script,
            spooled: 0,
            freed: 0,
            path: path.clone(),
            file: None,
            error: None,
        };
        Ok((channel, write))
    }

    /// Never true on a file system that cannot free a part of a file, where the task would block for ever.
    fn is_full(&self) -> bool {
        let is_large = self.is_limited && self.spooled > BACKLOG_MAX;
        let Some(spool) = self.spool.as_ref().filter(|_| is_large) else {
            return false;
        };
        let punch = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        // Blocks would count what XFS allocates ahead of a growing file.
        let first = lseek(spool, 0, Whence::SeekData).map_or(self.spooled, i64::cast_unsigned);
        self.spooled.saturating_sub(first) > BACKLOG_MAX
            && fallocate(spool, punch, self.spooled.cast_signed() + (1 << 30), 1).is_ok()
    }

    /// Copies one chunk. Returns whether there was one.
    fn pass(&mut self, buffer: &mut [u8]) -> bool {
        match self.pipe.as_mut().map(|pipe| pipe.read(buffer)) {
            Some(Ok(0)) => self.pipe = None,
            Some(Ok(length)) => {
                self.write(&buffer[..length]);
                return true;
            }
            Some(Err(_)) | None => {}
        }
        false
    }

    /// Bytes that a full disk refuses are dropped, so that the task keeps running.
    fn write(&mut self, bytes: &[u8]) {
        let written = self.file.as_mut().map(|file| file.write_all(bytes));
        self.write_spool(bytes);
        if let Some(Err(error)) = written {
            self.fail(&error);
        }
    }

    fn write_spool(&mut self, bytes: &[u8]) {
        let Some(spool) = &mut self.spool else { return };
        if spool.write_all(bytes).is_ok() {
            self.spooled += bytes.len() as u64;
        }
        if self.is_trimmed && self.spooled >= self.freed + 2 * KEPT {
            free(spool, self.freed, self.spooled - KEPT);
            self.freed = self.spooled - KEPT;
        }
    }

    fn fail(&mut self, error: &io::Error) {
        if let (None, Some(path)) = (&self.error, &self.path) {
            let message = format!("the output file {path} is incomplete: {error}");
            self.write_spool(format!("\ntrainyard: error: {message}\n").as_bytes());
            self.error = Some(message);
        }
    }

    /// Makes the file complete for readers on other hosts.
    fn finish(&mut self) -> Result<(), String> {
        let remote = self.file.as_ref().filter(|file| is_remote(file));
        if let Some(Err(error)) = remote.map(File::sync_data) {
            self.fail(&error);
        }
        self.error.take().map_or(Ok(()), Err)
    }
}
