//! Starts this program as a shim or a helper, and provides the connection to a helper.
//!
//! Executing the agent again costs milliseconds of CPU time, and every task needs such a process,
//! so a small copy of the daemon, the [`fork_server`], forks them. They are still the agent's own
//! children. The fork server may exit or be killed at any time: one process is then started with
//! exec, and a new fork server is started for the next.

pub mod fork_server;

use std::collections::BTreeMap;
use std::io::{self, PipeReader, PipeWriter, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::Serialize;
use tokio::io::BufReader;
use tokio::net::unix::pipe;

use crate::os::driver_libraries::{self, LIBRARY_PATH};
use crate::os::sys;

use fork_server::ForkServer;

/// Where helpers find `mount`, `umount` and the programs of mount commands.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The kind of a child process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// See [`crate::process::shim`].
    Shim,
    /// See [`crate::process::helper`].
    Helper,
    /// See [`crate::files::job`].
    Share,
    /// See [`crate::files::workspace`].
    Store,
}

impl Role {
    const ALL: [Role; 4] = [Role::Shim, Role::Helper, Role::Share, Role::Store];

    /// Its hidden subcommand.
    fn name(self) -> &'static str {
        match self {
            Role::Shim => "shim",
            Role::Helper => "mount",
            Role::Share => "share",
            Role::Store => "store",
        }
    }
}

/// This program, as it is started again.
#[derive(Debug, Clone)]
pub struct Program {
    path: PathBuf,
    server: Option<Arc<ForkServer>>,
}

impl From<&Path> for Program {
    fn from(path: &Path) -> Program {
        path.to_owned().into()
    }
}

impl From<PathBuf> for Program {
    fn from(path: PathBuf) -> Program {
        Program { path, server: None }
    }
}

impl From<&Program> for Program {
    fn from(program: &Program) -> Program {
        program.clone()
    }
}

/// A process that was just started, with the agent's ends of its streams.
pub(crate) struct Started {
    pub(crate) pid: i32,
    pub(crate) pidfd: OwnedFd,
    pub(crate) input: PipeWriter,
    pub(crate) output: PipeReader,
}

impl Program {
    /// Also starts a fork server.
    #[must_use]
    pub fn with_fork_server(path: PathBuf) -> Program {
        let server = Some(Arc::new(ForkServer::start(path.clone())));
        Program { path, server }
    }

    /// The path of the executable.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Starts a process, which the caller must reap.
    pub(crate) fn start(&self, role: Role) -> io::Result<Started> {
        if let Some(server) = &self.server {
            match begin(|streams| server.fork(role, streams)) {
                Ok(started) => return Ok(started),
                Err(error) => {
                    tracing::debug!(%error, "the fork server is not responding; starting the process with exec instead");
                }
            }
        }
        begin(|streams| self.exec(role, streams))
    }

    /// Starts a helper, to talk to it without blocking.
    pub(crate) fn start_helper(&self, role: Role) -> io::Result<HelperProcess> {
        let started = self.start(role)?;
        let process = ChildGuard {
            pid: started.pid,
            pidfd: Some(started.pidfd),
            is_done: false,
        };
        Ok(HelperProcess {
            process,
            input: pipe::Sender::from_owned_fd(started.input.into())?,
            output: BufReader::with_capacity(
                64 * 1024,
                pipe::Receiver::from_owned_fd(started.output.into())?,
            ),
        })
    }

    fn exec(&self, role: Role, [input, output]: [BorrowedFd<'_>; 2]) -> io::Result<i32> {
        let mut command = command(&self.path, role.name());
        command
            .stdin(input.try_clone_to_owned()?)
            .stdout(output.try_clone_to_owned()?);
        if role != Role::Shim {
            command.process_group(0);
        }
        let child = command.spawn()?;
        i32::try_from(child.id()).map_err(io::Error::other)
    }
}

/// Each try gets new pipes, because a process from a failed try may still read the old ones.
fn begin(start: impl FnOnce([BorrowedFd<'_>; 2]) -> io::Result<i32>) -> io::Result<Started> {
    let (its_input, input) = io::pipe()?;
    let (output, its_output) = io::pipe()?;
    let pid = start([its_input.as_fd(), its_output.as_fd()])?;
    // The child has not been reaped, so its pid cannot have been reused.
    let pidfd = sys::pidfd_open(pid)?;
    Ok(Started {
        pid,
        pidfd,
        input,
        output,
    })
}

/// The environment of helpers and of mount commands.
pub(crate) fn environment() -> BTreeMap<String, String> {
    let variables = [("PATH", PATH), ("LC_ALL", "C.UTF-8")];
    variables
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into()
}

/// Writes a response to the agent as one line of JSON. Called in a shim or helper.
pub(crate) fn write_line(output: &mut impl Write, response: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(response)?;
    line.push(b'\n');
    output.write_all(&line)?;
    output.flush()
}

fn command(program: &Path, subcommand: &str) -> Command {
    let mut command = Command::new(program);
    command
        .arg0("trainyard-agent")
        .arg(subcommand)
        .env_clear()
        .envs(environment())
        .current_dir("/")
        .stderr(Stdio::null());
    if let directories @ [_, ..] = driver_libraries::directories() {
        command.env(LIBRARY_PATH, directories.join(":"));
    }
    command
}

/// A helper at work, with its streams.
#[derive(Debug)]
pub(crate) struct HelperProcess {
    pub(crate) process: ChildGuard,
    pub(crate) input: pipe::Sender,
    pub(crate) output: BufReader<pipe::Receiver>,
}

/// Dropping this kills an unfinished helper and its children. The drop never waits, because a
/// process that hangs in the kernel does not die.
#[derive(Debug)]
pub(crate) struct ChildGuard {
    pid: i32,
    pidfd: Option<OwnedFd>,
    is_done: bool,
}

impl ChildGuard {
    /// Whether the helper has exited or was killed.
    pub(crate) fn has_ended(&self) -> bool {
        let pidfd = self.pidfd.as_ref();
        pidfd.is_none_or(|pidfd| sys::pidfd_has_ended(pidfd.as_fd()))
    }

    /// Returns when the helper has exited, which may be never.
    pub(crate) async fn exited(&self) {
        let copy = self.pidfd.as_ref().map(OwnedFd::try_clone);
        if let Some(Ok(pidfd)) = copy.map(|copy| copy.and_then(sys::watch)) {
            let _ = pidfd.readable().await;
        }
        // Without a free descriptor, only polling remains.
        while !self.has_ended() {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    }

    /// Lets a helper that has responded exit without being killed.
    pub(crate) fn leave(mut self) {
        self.is_done = true;
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let Some(pidfd) = self.pidfd.take() else {
            return;
        };
        if !self.is_done {
            // A process that was just forked may have no group yet.
            let _ = killpg(Pid::from_raw(self.pid), Signal::SIGKILL);
            let _ = sys::pidfd_send_signal(pidfd.as_fd(), Signal::SIGKILL as i32);
        }
        // Without a runtime the agent is exiting, and init reaps the helper.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                if let Ok(pidfd) = sys::watch(pidfd) {
                    let _ = pidfd.readable().await;
                    sys::reap(pidfd.get_ref().as_fd());
                }
            });
        }
    }
}

/// Descriptors as the kernel takes them.
fn numbers<const N: usize>(files: [BorrowedFd<'_>; N]) -> [i32; N] {
    files.map(|file| file.as_raw_fd())
}
