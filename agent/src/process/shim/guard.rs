//! The guard: a shell beside each task that kills all of the task's processes when the shim dies.
//!
//! The kernel kills only the first process with its parent, and a PID namespace would change the process ids that MPI, NCCL and
//! `job exec` share between tasks. The guard waits on a pipe that only the shim holds. It is `/bin/sh` in a session of its own, and its
//! script and paths are in its environment, so that killing processes by Trainyard's name, arguments or executable does not reach it.

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use super::protocol::TaskSpec;

/// The shim's end of a guard. Unless it is dismissed, the task is killed when this is dropped.
#[derive(Debug)]
pub(super) struct Guard(Child);

impl Guard {
    /// Starts the guard of a task.
    pub(super) fn start(spec: &TaskSpec) -> io::Result<Guard> {
        let mut command = Command::new("/bin/sh");
        command
            .args(["-c", "eval \"$SCRIPT\"", "task-guard"])
            .env_clear()
            .env("SCRIPT", include_str!("guard.sh"))
            .env("PATH", "/usr/bin:/bin")
            .env("SESSION", std::process::id().to_string())
            .env("STDOUT", &spec.stdout.spool)
            .env("STDERR", &spec.stderr.spool)
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        if let Some(group) = &spec.group {
            command.env("TASK_GROUP", group);
        }
        // cgroup v1 has groups for whole jobs only. A job outlives the commands that users run in it.
        let job = spec.bounds.iter().find(|bound| bound.joined);
        if let Some(job) = job.filter(|_| spec.attendant.is_none()) {
            command.env("JOB_GROUP", &job.group);
        }
        // SAFETY: `setsid` is async-signal-safe, and nothing is allocated.
        #[allow(unsafe_code)]
        unsafe {
            command.pre_exec(|| Ok(nix::unistd::setsid().map(drop)?));
        }
        command.spawn().map(Guard)
    }

    /// Its process id.
    pub(super) fn pid(&self) -> i32 {
        self.0.id().cast_signed()
    }

    /// The pipe that a fork of the shim must close.
    pub(super) fn pipe(&self) -> Option<RawFd> {
        self.0.stdin.as_ref().map(AsRawFd::as_raw_fd)
    }

    /// Ends the guard without harm to any other process.
    pub(super) fn dismiss(mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
