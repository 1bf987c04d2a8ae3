//! The streams between a command and its client: a terminal, or one pipe per stream.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;

use nix::fcntl::OFlag;
use tokio::net::unix::pipe;
use trainyard_proto::v1::{ExecStart, TerminalSize};

use crate::attempt::exec::command::Streams;
use crate::os::terminal::{Size, Terminal, TerminalPeer};
use crate::os::user::Credentials;

#[derive(Debug)]
pub(crate) enum AgentEnds {
    Terminal(Terminal),
    /// stdout and stderr.
    Pipes(pipe::Receiver, pipe::Receiver),
}

/// Keeps the command's ends of the streams open until it has started.
#[derive(Debug)]
pub(crate) struct ChildEnds {
    _terminal: Option<TerminalPeer>,
    _pipes: Vec<OwnedFd>,
}

/// Creates the terminal or the pipes that the request specifies.
pub(crate) fn open(
    start: &ExecStart,
    user: &Credentials,
) -> io::Result<(AgentEnds, Streams, ChildEnds)> {
    let mut streams = Streams {
        terminal: None,
        term: String::new(),
        input: start.input || start.terminal.is_some(),
        stdout: PathBuf::new(),
        stderr: PathBuf::new(),
    };
    if let Some(size) = &start.terminal {
        let (terminal, other) = Terminal::open(self::size(size), user)?;
        streams.terminal = Some(other.path.clone());
        // Input goes through the terminal.
        streams.input = false;
        streams.term = match start.term.as_str() {
            "" => "xterm".to_owned(),
            term => term.to_owned(),
        };
        let held = ChildEnds {
            _terminal: Some(other),
            _pipes: Vec::new(),
        };
        return Ok((AgentEnds::Terminal(terminal), streams, held));
    }
    let (stdout, write_stdout) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;
    let (stderr, write_stderr) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;
    if Credentials::own().is_root() {
        // Lets the command open /dev/stdout.
        for pipe in [&stdout, &stderr] {
            std::os::unix::fs::fchown(pipe, Some(user.uid), Some(user.gid))?;
        }
    }
    streams.stdout = by_number(&write_stdout);
    streams.stderr = by_number(&write_stderr);
    let ours = AgentEnds::Pipes(
        pipe::Receiver::from_owned_fd(stdout)?,
        pipe::Receiver::from_owned_fd(stderr)?,
    );
    let held = ChildEnds {
        _terminal: None,
        _pipes: vec![write_stdout, write_stderr],
    };
    Ok((ours, streams, held))
}

/// By which another process opens the same pipe.
fn by_number(end: &OwnedFd) -> PathBuf {
    PathBuf::from(format!(
        "/proc/{}/fd/{}",
        std::process::id(),
        end.as_raw_fd()
    ))
}

/// Converts a terminal size from the protocol.
pub(crate) fn size(size: &TerminalSize) -> Size {
    let bounded = |count: u32| u16::try_from(count).unwrap_or(u16::MAX);
    Size {
        rows: bounded(size.rows),
        columns: bounded(size.columns),
    }
}
