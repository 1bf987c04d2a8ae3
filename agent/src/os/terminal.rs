//! Pseudo-terminals: the agent has one side, a process that it starts has the other as its
//! terminal.
#![allow(unsafe_code)] // System calls that nix has behind a feature which nothing else needs; each says why it is sound.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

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
    pub(crate) fn open(size: Size, user: &Credentials) -> io::Result<(Terminal, TerminalPeer)> {
        let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC | libc::O_NONBLOCK;
        // SAFETY: no pointers.
        let side = checked(unsafe { libc::posix_openpt(flags) })?;
        // SAFETY: the kernel has just made it for us.
        let side = unsafe { OwnedFd::from_raw_fd(side) };
        let (mut locked, mut number): (libc::c_int, libc::c_uint) = (0, 0);
        // SAFETY: the kernel reads one int and writes the other.
        unsafe {
            checked(libc::ioctl(
                side.as_raw_fd(),
                libc::TIOCSPTLCK,
                &raw mut locked,
            ))?;
            checked(libc::ioctl(
                side.as_raw_fd(),
                libc::TIOCGPTN,
                &raw mut number,
            ))?;
        }
        resize(side.as_raw_fd(), size)?;
        let path = PathBuf::from(format!("/dev/pts/{number}"));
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
        resize(self.side.get_ref().as_raw_fd(), size)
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

fn resize(side: RawFd, size: Size) -> io::Result<()> {
    let size = libc::winsize {
        ws_row: size.rows,
        ws_col: size.columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    // SAFETY: the kernel reads the struct.
    checked(unsafe { libc::ioctl(side, libc::TIOCSWINSZ, &raw const size) }).map(drop)
}

fn checked(result: libc::c_int) -> io::Result<libc::c_int> {
    Ok(nix::errno::Errno::result(result)?)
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
