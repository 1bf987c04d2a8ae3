//! The node's guard: one shell that guards all tasks until they get a [guard](super::guard) of
//! their own, which a short task never does.
//!
//! A shell can wait on only one pipe. So each shim holds both ends of another pipe, and asks the
//! kernel to send the shell SIGIO when they close. The shell then reads the PID files of the node's
//! tasks, and kills the cgroups of those whose shim is dead. It exits when neither its agent nor a
//! shim holds its stdin.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, PipeWriter};
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::path::{Path, PathBuf};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::wait::waitpid;
use serde::{Deserialize, Serialize};

use super::guard_shell;
use crate::os::processes::{self, Process};
use crate::os::sys;

/// The agent's end of the node's guard.
#[derive(Debug)]
pub struct NodeGuard {
    address: GuardAddress,
    _stdin: PipeWriter,
}

/// Where a shim finds the node's guard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardAddress {
    pid: i32,
    start: u64,
    /// The link in `/proc` to the agent's end of the guard's stdin, and its target.
    agent_end: (PathBuf, PathBuf),
    attempts: PathBuf,
}

impl NodeGuard {
    /// Starts the guard of the tasks in `attempts/*/tasks/*`. The host must have `cgroup.kill`.
    ///
    /// # Errors
    /// The shell cannot be started.
    pub fn start(attempts: PathBuf) -> io::Result<Self> {
        let signal = libc::SIGIO.to_string();
        let variables = [
            ("SCRIPT=", OsStr::new(include_str!("node_guard.sh"))),
            ("ATTEMPTS=", attempts.as_os_str()),
            ("SIGIO=", OsStr::new(&signal)),
        ];
        let (ready, report) = io::pipe()?;
        let (parent, stdin) = guard_shell::start(c"node-guard", &variables, &[report.as_fd()])?;
        drop(report);
        let _ = waitpid(parent, None);
        let pid = io::read_to_string(ready)?.trim().parse().ok();
        let guard = pid
            .and_then(processes::get)
            .ok_or(io::ErrorKind::NotFound)?;
        let link = format!("/proc/{}/fd/{}", std::process::id(), stdin.as_raw_fd());
        let pipe = fs::read_link(&link)?;
        Ok(Self {
            address: GuardAddress {
                pid: guard.pid,
                start: guard.start,
                agent_end: (link.into(), pipe),
                attempts,
            },
            _stdin: stdin,
        })
    }

    /// For [`super::TaskSpec::node_guard`].
    #[must_use]
    pub fn address(&self) -> GuardAddress {
        self.address.clone()
    }
}

impl GuardAddress {
    pub(super) fn is_running(&self) -> bool {
        let is_it = |it: Process| it.start == self.start && matches!(it.state, 'R' | 'S');
        processes::get(self.pid).is_some_and(is_it)
    }

    /// Whether the script finds the PID file in `dir`, and can read `group` from its JSON.
    fn covers(&self, dir: &Path, group: &Path) -> bool {
        let is_plain = |text: &str| !text.contains(|c: char| c.is_control() || "\"\\".contains(c));
        let below = dir.strip_prefix(&self.attempts).ok().and_then(Path::to_str);
        let names: Vec<&str> = below.unwrap_or_default().split('/').collect();
        matches!(names[..], [_, "tasks", _])
            && !names.iter().any(|name| name.starts_with('.'))
            && group.to_str().is_some_and(is_plain)
    }
}

/// A shim's registration with the node's guard.
#[derive(Debug)]
pub(super) struct Registration {
    /// Stays open after a panic: the guard would be woken while the shim is still alive.
    alarm: ManuallyDrop<[File; 2]>,
    stdin: ManuallyDrop<File>,
}

impl Registration {
    /// `None`: the node's guard cannot guard the task with this directory and cgroup.
    pub(super) fn new(guard: &GuardAddress, dir: &Path, group: &Path) -> Option<Self> {
        if !guard.covers(dir, group) || !guard.is_running() {
            return None;
        }
        let path = format!("/proc/{}/fd/0", guard.pid);
        let stdin = File::options().write(true).open(path).ok()?;
        let (link, pipe) = &guard.agent_end;
        if fs::read_link(link).ok()? != *pipe {
            // The agent has released the guard, which may have seen the end of its stdin.
            return None;
        }
        let alarm: [_; 2] = nix::unistd::pipe2(OFlag::O_CLOEXEC).ok()?.into();
        // The end that closes first causes the signal of the other.
        for end in &alarm {
            sys::set_owner(end.as_fd(), guard.pid).ok()?;
            fcntl(end, FcntlArg::F_SETFL(OFlag::O_ASYNC)).ok()?;
        }
        Some(Self {
            alarm: ManuallyDrop::new(alarm.map(File::from)),
            stdin: ManuallyDrop::new(stdin),
        })
    }

    /// The descriptors that a fork of the shim must close.
    pub(super) fn descriptors(&self) -> Vec<RawFd> {
        let all = self.alarm.iter().chain([&*self.stdin]);
        all.map(AsRawFd::as_raw_fd).collect()
    }

    /// Ends the registration without waking the guard.
    pub(super) fn cancel(self) {
        for end in self.alarm.iter() {
            let _ = fcntl(end, FcntlArg::F_SETFL(OFlag::empty()));
        }
        drop(ManuallyDrop::into_inner(self.alarm));
        drop(ManuallyDrop::into_inner(self.stdin));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tasks_that_the_script_finds_are_covered() {
        let guard = GuardAddress {
            pid: 2,
            start: 1,
            agent_end: Default::default(),
            attempts: "/d/attempts".into(),
        };
        let covers = |dir: &str, group: &str| guard.covers(dir.as_ref(), group.as_ref());
        assert!(covers("/d/attempts/u-1/tasks/main", "/g/a b/ü"));
        assert!(!covers("/d/attempts/u-1/tasks/main", r"/g/a\x2db.scope"));
        for dir in ["/d/visits/a", "/d/attempts/u-1/tasks/.a", "/d/attempts/a"] {
            assert!(!covers(dir, "/g"), "{dir}");
        }
    }
}
