//! What the shim of a `job exec` command does when the command's client has left.
//!
//! As with SSH, the command is stopped, but not what it has detached: processes in a session of
//! their own (`setsid`, tmux), and those that ignore SIGHUP (`nohup`). The shim discards their
//! output, because a broken pipe would kill them.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::unistd::{Pid, getpgid, getpid};

use super::protocol::{Stream, TaskSpec};
use crate::os::processes::{Process, descendants, signal_all};

/// The capacity of a pipe.
const CHUNK_BYTES: usize = 64 * 1024;

pub(super) struct Session {
    /// The reading ends of stdout and stderr. The agent reads them while the client is there.
    output: Vec<File>,
    has_client: bool,
    grace: Duration,
    /// When the attached processes are killed.
    kill_at: Option<Instant>,
}

impl Session {
    /// `None`: the task has no client, or nothing of it may outlive its client.
    pub(super) fn open(spec: &TaskSpec) -> Option<Self> {
        let open = |stream: &Stream| {
            let mut options = File::options();
            let options = options.read(true).custom_flags(libc::O_NONBLOCK);
            options.open(&stream.spool).ok()
        };
        let pipes = [&spec.stdout, &spec.stderr].into_iter();
        let pipes = pipes.filter(|_| spec.terminal.is_none());
        (spec.lingers && spec.attendant.is_some()).then(|| Self {
            output: pipes.filter_map(open).collect(),
            has_client: true,
            grace: Duration::from_millis(spec.stop_grace_ms),
            kill_at: None,
        })
    }

    /// Notes that the client has left. `command`: the first process, if it is still running.
    pub(super) fn hang_up(&mut self, command: Option<Pid>, task: &[Process]) {
        if std::mem::take(&mut self.has_client)
            && let Some(command) = command
        {
            let attached = attached(command, task);
            signal_all(&attached, Signal::SIGTERM);
            signal_all(&attached, Signal::SIGCONT);
            self.kill_at = Some(Instant::now() + self.grace);
        }
    }

    /// Discards output and kills what is overdue. Returns when to call this again.
    pub(super) fn advance(
        &mut self,
        now: Instant,
        command: Pid,
        task: impl FnOnce() -> Vec<Process>,
    ) -> Option<Instant> {
        if self.has_client {
            return None;
        }
        let mut chunk = vec![0; CHUNK_BYTES];
        self.output.retain_mut(|pipe| match pipe.read(&mut chunk) {
            Ok(length) => length > 0,
            Err(error) => error.kind() == io::ErrorKind::WouldBlock,
        });
        if self.kill_at.take_if(|time| *time <= now).is_some() {
            signal_all(&attached(command, &task()), Signal::SIGKILL);
        }
        self.kill_at
    }

    /// Whether only detached processes are left. An earlier end of stdin would look like the end of
    /// the client's data.
    pub(super) fn is_over(&self) -> bool {
        !self.has_client && self.kill_at.is_none()
    }

    /// Descriptors that become readable when [`Self::advance`] has something to do.
    pub(super) fn awaited(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let output = self.output.iter().filter(|_| !self.has_client);
        output.map(File::as_fd)
    }
}

/// The processes that end with the client. A command without a terminal is in the shim's session.
/// On a terminal, the hang-up and the user's shell decide about the other process groups.
fn attached(command: Pid, task: &[Process]) -> Vec<Process> {
    let ignores_hang_up = |process: &&Process| process.ignored & (1 << (libc::SIGHUP - 1)) != 0;
    let mut spared = Vec::new();
    for process in task.iter().filter(ignores_hang_up) {
        spared.push(process.pid);
        spared.extend(descendants(task, process.pid, None).iter().map(|it| it.pid));
    }
    let is_attached = |process: &&Process| {
        process.session == getpid().as_raw()
            || getpgid(Some(Pid::from_raw(process.pid))) == Ok(command)
    };
    let others = task.iter().filter(|it| !spared.contains(&it.pid));
    others.filter(is_attached).copied().collect()
}
