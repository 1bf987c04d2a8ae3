//! Pseudo-terminals: the agent has one side, a process that it starts has the other as its
//! terminal.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::pty::{self, OpenptFlags};
use rustix::termios::{Winsize, tcsetwinsize};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::user::Credentials;

/// Size in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) rows: u16,
    pub(crate) columns: u16,
}

/// The agent's side. Dropping it hangs up.
#[derive(Debug)]
pub(crate) struct Terminal {
    side: AsyncFd<OwnedFd>,
}

/// The other side.
#[derive(Debug)]
pub(crate) struct TerminalPeer {
    /// By which a process opens it.
    pub(crate) path: PathBuf,
    /// Without an open descriptor the terminal appears hung up.
    _held: File,
}

impl Terminal {
    /// Creates a terminal for a process of this user. Must be called within the runtime.
    ///
    /// # Errors
    /// The system has no more of them.
    #[allow(unsafe_code)] // Tokio's registration of a descriptor.
    pub(crate) fn open(size: Size, user: &Credentials) -> io::Result<(Terminal, TerminalPeer)> {
        let side = pty::openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
        rustix::io::ioctl_fionbio(&side, true)?;
        pty::unlockpt(&side)?;
        resize(side.as_fd(), size)?;
        let path = PathBuf::from(OsString::from_vec(pty::ptsname(&side, [])?.into_bytes()));
        let held = open_other(&path)?;
        if Credentials::own().is_root() {
            std::os::unix::fs::fchown(&held, Some(user.uid), None)?;
        }
        // SAFETY: nobody can close or replace the descriptor while the registration owns it.
        let side = unsafe { AsyncFd::register(side) }.map_err(io::Error::from)?;
        Ok((Terminal { side }, TerminalPeer { path, _held: held }))
    }

    /// Reads the next output; none once the other side is closed.
    pub(crate) async fn read(&self, block: &mut [u8]) -> io::Result<usize> {
        let read = |side: &OwnedFd| nix::unistd::read(side, block).map_err(io::Error::from);
        match self.side.async_io(Interest::READABLE, read).await {
            Err(error) if error.raw_os_error() == Some(libc::EIO) => Ok(0),
            read => read,
        }
    }

    /// Types all of this, as fast as the other side takes it.
    pub(crate) async fn write(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let write = |side: &OwnedFd| nix::unistd::write(side, bytes).map_err(io::Error::from);
            let written = self.side.async_io(Interest::WRITABLE, write).await?;
            bytes = &bytes[written..];
        }
        Ok(())
    }

    /// Sets the size, which signals the process.
    pub(crate) fn resize(&self, size: Size) -> io::Result<()> {
        resize(self.as_fd(), size)
    }
}

impl AsFd for Terminal {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.side.get_ref().as_fd()
    }
}

/// Opens the other side, without making it the terminal of this process.
///
/// # Errors
/// The system's.
pub(crate) fn open_other(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).custom_flags(libc::O_NOCTTY);
    options.open(path)
}

fn resize(side: BorrowedFd<'_>, size: Size) -> io::Result<()> {
    let size = Winsize {
        ws_row: size.rows,
        ws_col: size.columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    Ok(tcsetwinsize(side, size)?)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;

    #[tokio::test]
    async fn both_sides_hear_each_other_until_one_hangs_up() {
        let size = Size {
            rows: 24,
            columns: 80,
        };
        let (terminal, other) = Terminal::open(size, &Credentials::own()).unwrap();
        let mut process = open_other(&other.path).unwrap();
        drop(other);
        terminal.write(b"typed\n").await.unwrap();
        let mut block = [0; 64];
        assert_eq!(process.read(&mut block).unwrap(), 6);
        process.write_all(b"shown").unwrap();
        drop(process);
        let mut all = Vec::new();
        while let count @ 1.. = terminal.read(&mut block).await.unwrap() {
            all.extend_from_slice(&block[..count]);
        }
        // What is typed is shown as well.
        assert_eq!(all, b"typed\r\nshown");
    }
}
