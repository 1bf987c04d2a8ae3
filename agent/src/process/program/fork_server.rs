//! The fork server (`trainyard-agent forks`): a small process of this program that forks itself for
//! each helper and shim.
//!
//! It is single-threaded and stateless. A request names a [`Role`] and carries two streams; the
//! response is the PID of the new process, which is a child of the agent. The server exits with the
//! agent, and the processes that it forked do not depend on it.

use std::ffi::CString;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitCode, Stdio};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, ControlMessage, MsgFlags, SockFlag, SockType, recv, send, sendmsg, setsockopt,
    socketpair, sockopt,
};
use nix::sys::time::{TimeVal, TimeValLike};
use parking_lot::Mutex;

use super::{Role, command, numbers};
use crate::os::sys;

/// Its hidden subcommand. No role has a longer name, since the kernel shows the name in its place.
pub const SUBCOMMAND: &str = "forks";
/// The deadline for a response, in case the server has been stopped.
const ANSWER_MAX_S: i64 = 5;

/// The agent's side.
#[derive(Debug)]
pub(super) struct ForkServer {
    program: PathBuf,
    running: Mutex<Option<Running>>,
}

#[derive(Debug)]
struct Running {
    connection: OwnedFd,
    /// Taken by `drop`.
    process: Option<Child>,
}

impl ForkServer {
    /// A failure to start shows at the first fork.
    pub(super) fn start(program: PathBuf) -> ForkServer {
        let running = Mutex::new(Running::start(&program).ok());
        ForkServer { program, running }
    }

    /// Forks a process with these streams, and returns its pid. After an error the streams must not
    /// be reused: a slow or dead server may have forked a process that reads them.
    pub(super) fn fork(&self, role: Role, streams: [BorrowedFd<'_>; 2]) -> io::Result<i32> {
        let mut running = self.running.lock();
        // A server that fails is dropped, because its late response would be mistaken for the next
        // one.
        let server = match running.take() {
            Some(server) => server,
            None => Running::start(&self.program)?,
        };
        let answer = server.ask(role, streams)?;
        *running = Some(server);
        match answer {
            pid if pid > 0 => Ok(pid),
            error => Err(io::Error::from_raw_os_error(-error)),
        }
    }
}

impl Running {
    fn start(program: &Path) -> io::Result<Running> {
        let flags = SockFlag::SOCK_CLOEXEC;
        let (connection, its_end) =
            socketpair(AddressFamily::Unix, SockType::SeqPacket, None, flags)?;
        let limit = TimeVal::seconds(ANSWER_MAX_S);
        setsockopt(&connection, sockopt::ReceiveTimeout, &limit)?;
        let process = command(program, SUBCOMMAND)
            .stdin(its_end)
            .stdout(Stdio::null())
            // Ctrl-C in a terminal is for the agent.
            .process_group(0)
            .spawn()?;
        Ok(Running {
            connection,
            process: Some(process),
        })
    }

    /// Returns a pid, or a negative errno.
    fn ask(&self, role: Role, streams: [BorrowedFd<'_>; 2]) -> io::Result<i32> {
        let connection = self.connection.as_raw_fd();
        let (word, files) = ([role as u8], numbers(streams));
        let rights = [ControlMessage::ScmRights(&files)];
        let flags = MsgFlags::MSG_NOSIGNAL;
        sendmsg::<()>(connection, &[IoSlice::new(&word)], &rights, flags, None)?;
        let mut answer = [0; 4];
        loop {
            return match recv(connection, &mut answer, MsgFlags::empty()) {
                Ok(4) => Ok(i32::from_ne_bytes(answer)),
                Ok(_) => Err(io::ErrorKind::UnexpectedEof.into()),
                // Another child has exited. The kernel does not restart a call that has a timeout.
                Err(Errno::EINTR) => continue,
                Err(error) => Err(error.into()),
            };
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let Some(mut process) = self.process.take() else {
            return;
        };
        let _ = process.kill();
        // Apart from the agent's only thread: a process that hangs in the kernel does not even die.
        let _ = std::thread::Builder::new().spawn(move || process.wait());
    }
}

/// Entry point of the hidden subcommand: stdin is the connection to the agent. `run` is what a
/// forked process does.
pub fn main(run: fn(Role) -> ExitCode) -> ExitCode {
    let _ = nix::sys::prctl::set_name(c"trainyard-forks");
    let argument = sys::FirstArgument::find();
    let connection = io::stdin();
    loop {
        let mut word = [0];
        let (length, streams) =
            match sys::receive_files(connection.as_fd(), &mut IoSliceMut::new(&mut word)) {
                Ok(received) => received,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(_) => return ExitCode::FAILURE,
            };
        if length == 0 {
            // The agent has exited.
            return ExitCode::SUCCESS;
        }
        let role = Role::ALL.into_iter().find(|role| *role as u8 == word[0]);
        let forked = match role {
            Some(_) => sys::fork_sibling(),
            None => Err(io::Error::from_raw_os_error(libc::EINVAL)),
        };
        let answer = match (forked, role) {
            (Ok(0), Some(role)) => {
                if let Some(argument) = argument {
                    argument.replace(role.name());
                }
                return match take_streams(role, streams) {
                    Ok(()) => run(role),
                    Err(_) => ExitCode::FAILURE,
                };
            }
            (Ok(pid), _) => pid,
            (Err(error), _) => -error.raw_os_error().unwrap_or(libc::EINVAL),
        };
        let answer = answer.to_ne_bytes();
        if send(connection.as_raw_fd(), &answer, MsgFlags::MSG_NOSIGNAL).is_err() {
            return ExitCode::SUCCESS;
        }
    }
}

/// In the new process: takes its streams, and lets go of the connection, which is its stdin until
/// then.
fn take_streams(role: Role, streams: Vec<OwnedFd>) -> io::Result<()> {
    if role != Role::Shim {
        // A helper gets a process group, so that its children are killed with it. A shim creates a
        // session, and names itself.
        nix::unistd::setpgid(nix::unistd::Pid::this(), nix::unistd::Pid::this())?;
        let name = CString::new(format!("trainyard-{}", role.name()))?;
        let _ = nix::sys::prctl::set_name(&name);
    }
    let [input, output]: [OwnedFd; 2] = streams
        .try_into()
        .map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    nix::unistd::dup2_stdin(&input)?;
    nix::unistd::dup2_stdout(&output)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fit_where_that_of_the_server_stands() {
        for role in Role::ALL {
            assert!(role.name().len() <= SUBCOMMAND.len());
        }
    }
}
