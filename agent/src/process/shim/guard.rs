//! The guard: a shell that kills all of a task's processes when the shim dies.
//!
//! The kernel kills only the first process with its parent, and a PID namespace would change the
//! process ids that MPI, NCCL and `job exec` share between tasks. A task's own guard waits on a
//! pipe that only the shim holds. A task with a cgroup starts under the [node's
//! guard](super::node_guard), and gets its own if it keeps running, so that no single process
//! guards all jobs of a node.

use std::ffi::OsStr;
use std::io::{self, PipeWriter};
use std::os::fd::{AsRawFd, RawFd};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

use super::guard_shell;
use super::log_pipes::LogPipes;
use super::node_guard::Registration;
use super::protocol::TaskSpec;

/// How long a task runs before it gets its own guard. The shim must not have joined the job's
/// cgroups by then: see [`super::job_groups::Membership`].
const OWN_AFTER: Duration = Duration::from_millis(500);

/// The shim's end of a guard. Unless it is dismissed, the task is killed when the shim exits.
#[derive(Debug)]
pub(super) enum Guard {
    /// With the time of its replacement, unless that has failed.
    OfNode(Registration, Option<Instant>),
    Own(Pid, PipeWriter),
}

impl Guard {
    pub(super) fn start(spec: &TaskSpec, logs: &LogPipes) -> io::Result<Guard> {
        let shared = spec.node_guard.as_ref().zip(spec.group.as_ref());
        match shared.and_then(|(guard, group)| Registration::new(guard, &spec.dir, group)) {
            Some(registration) => Ok(Self::OfNode(registration, Some(Instant::now() + OWN_AFTER))),
            None => Self::start_own(spec, logs),
        }
    }

    pub(super) fn start_own(spec: &TaskSpec, logs: &LogPipes) -> io::Result<Guard> {
        let session = std::process::id().to_string();
        let mut variables = vec![
            ("SCRIPT=", OsStr::new(include_str!("guard.sh"))),
            ("PATH=", OsStr::new("/usr/bin:/bin")),
            ("SESSION=", OsStr::new(&session)),
            ("STDOUT=", spec.stdout.spool.as_os_str()),
            ("STDERR=", spec.stderr.spool.as_os_str()),
        ];
        // By these it finds the writers of the logs. The shim has opened other files first, so no
        // pipe has the number 3 or 4.
        let pipes: Vec<_> = logs.ends().collect();
        if !pipes.is_empty() {
            variables.push(("HAS_PIPES=", OsStr::new("yes")));
        }
        if let Some(group) = &spec.group {
            variables.push(("TASK_GROUP=", group.as_os_str()));
        }
        // cgroup v1 has groups for whole jobs only. A job outlives the commands that users run in
        // it.
        let job = spec.bounds.iter().find(|bound| bound.joined);
        if let Some(job) = job.filter(|_| spec.attendant.is_none()) {
            variables.push(("JOB_GROUP=", job.group.as_os_str()));
        }
        let (pid, pipe) = guard_shell::start(c"task-guard", &variables, &pipes)?;
        Ok(Self::Own(pid, pipe))
    }

    /// Gives the task its own guard if it is time, and otherwise returns when it will be.
    pub(super) fn replace_when_due(
        &mut self,
        spec: &TaskSpec,
        logs: &LogPipes,
        now: Instant,
    ) -> Option<Instant> {
        let Self::OfNode(_, due) = self else {
            return None;
        };
        if due.take_if(|due| *due <= now).is_none() {
            return *due;
        }
        std::mem::replace(self, Self::start_own(spec, logs).ok()?).dismiss();
        None
    }

    /// `None`: the guard is not a child of the shim.
    pub(super) fn pid(&self) -> Option<i32> {
        match self {
            Self::OfNode(..) => None,
            Self::Own(pid, _) => Some(pid.as_raw()),
        }
    }

    /// The descriptors that a fork of the shim must close.
    pub(super) fn descriptors(&self) -> Vec<RawFd> {
        match self {
            Self::OfNode(registration, _) => registration.descriptors(),
            Self::Own(_, pipe) => vec![pipe.as_raw_fd()],
        }
    }

    /// Ends the guarding without harm to any other process.
    pub(super) fn dismiss(self) {
        match self {
            Self::OfNode(registration, _) => registration.cancel(),
            Self::Own(pid, _pipe) => {
                let _ = kill(pid, Signal::SIGKILL);
                while waitpid(pid, None) == Err(Errno::EINTR) {}
            }
        }
    }
}
