//! The guard: a shell beside each task that kills all of the task's processes when the shim dies.
//!
//! The kernel kills only the first process with its parent, and a PID namespace would change the
//! process ids that MPI, NCCL and `job exec` share between tasks. The guard waits on a pipe that
//! only the shim holds. It is `/bin/sh` in a session of its own, and its script and paths are in
//! its environment, so that killing processes by Trainyard's name, arguments or executable does not
//! reach it.

use std::ffi::{CString, OsStr};
use std::fs::File;
use std::io::{self, PipeWriter};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::ffi::OsStrExt;

use nix::errno::Errno;
use nix::spawn::{PosixSpawnAttr, PosixSpawnFileActions, PosixSpawnFlags, posix_spawn};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

use super::log_pipes::LogPipes;
use super::protocol::TaskSpec;

/// `POSIX_SPAWN_SETSID` of glibc and musl, which nix does not name.
const NEW_SESSION: PosixSpawnFlags = PosixSpawnFlags::from_bits_retain(0x80);

/// The shim's end of a guard. Unless it is dismissed, the task is killed when this is dropped.
#[derive(Debug)]
pub(super) struct Guard {
    pid: Pid,
    pipe: PipeWriter,
}

impl Guard {
    /// Uses `posix_spawn`, because `Command` needs a full fork of the shim to start a session.
    pub(super) fn start(spec: &TaskSpec, logs: &LogPipes) -> io::Result<Guard> {
        let (stdin, pipe) = io::pipe()?;
        let null = File::options().write(true).open("/dev/null")?;
        let mut streams = PosixSpawnFileActions::init()?;
        streams.add_dup2(stdin.as_raw_fd(), 0)?;
        streams.add_dup2(null.as_raw_fd(), 1)?;
        streams.add_dup2(1, 2)?;
        // By these it finds the writers of the logs. The shim has opened other files first, so no
        // pipe has one of the numbers.
        for (pipe, number) in logs.ends().zip([3, 4]) {
            streams.add_dup2(pipe.as_raw_fd(), number)?;
        }
        let mut attributes = PosixSpawnAttr::init()?;
        attributes.set_flags(NEW_SESSION)?;
        let argv = [c"/bin/sh", c"-c", c"eval \"$SCRIPT\"", c"task-guard"];
        let pid = posix_spawn(
            argv[0],
            &streams,
            &attributes,
            &argv,
            &environment(spec, logs)?,
        )?;
        Ok(Guard { pid, pipe })
    }

    pub(super) fn pid(&self) -> i32 {
        self.pid.as_raw()
    }

    /// The pipe that a fork of the shim must close.
    pub(super) fn pipe(&self) -> RawFd {
        self.pipe.as_raw_fd()
    }

    /// Ends the guard without harm to any other process.
    pub(super) fn dismiss(self) {
        let _ = kill(self.pid, Signal::SIGKILL);
        while waitpid(self.pid, None) == Err(Errno::EINTR) {}
    }
}

fn environment(spec: &TaskSpec, logs: &LogPipes) -> io::Result<Vec<CString>> {
    let session = std::process::id().to_string();
    let mut variables = vec![
        ("SCRIPT=", OsStr::new(include_str!("guard.sh"))),
        ("PATH=", OsStr::new("/usr/bin:/bin")),
        ("SESSION=", OsStr::new(&session)),
        ("STDOUT=", spec.stdout.spool.as_os_str()),
        ("STDERR=", spec.stderr.spool.as_os_str()),
    ];
    if logs.ends().next().is_some() {
        variables.push(("HAS_PIPES=", OsStr::new("yes")));
    }
    if let Some(group) = &spec.group {
        variables.push(("TASK_GROUP=", group.as_os_str()));
    }
    // cgroup v1 has groups for whole jobs only. A job outlives the commands that users run in it.
    let job = spec.bounds.iter().find(|bound| bound.joined);
    if let Some(job) = job.filter(|_| spec.attendant.is_none()) {
        variables.push(("JOB_GROUP=", job.group.as_os_str()));
    }
    variables
        .into_iter()
        .map(|(name, value)| Ok(CString::new([name.as_bytes(), value.as_bytes()].concat())?))
        .collect()
}
