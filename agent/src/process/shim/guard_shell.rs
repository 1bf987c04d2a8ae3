//! Starts the shell of a guard.
//!
//! It is `/bin/sh` in a session of its own, and its script and paths are in its environment, so
//! that killing processes by Trainyard's name, arguments or executable does not reach it.

use std::ffi::{CStr, CString, OsStr};
use std::fs::File;
use std::io::{self, PipeWriter};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;

use nix::spawn::{PosixSpawnAttr, PosixSpawnFileActions, PosixSpawnFlags, posix_spawn};
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::Pid;

/// `POSIX_SPAWN_SETSID` of glibc and musl, which nix does not name.
const NEW_SESSION: PosixSpawnFlags = PosixSpawnFlags::from_bits_retain(0x80);

/// Runs the script in the variable `SCRIPT`, and returns the pipe to its stdin. The names of
/// `variables` end with `=`. `files` become the descriptors from 3 on, and must not have such a
/// number now.
///
/// Uses `posix_spawn`, because `Command` needs a full fork to start a session.
pub(super) fn start(
    name: &CStr,
    variables: &[(&str, &OsStr)],
    files: &[BorrowedFd<'_>],
) -> io::Result<(Pid, PipeWriter)> {
    let (stdin, pipe) = io::pipe()?;
    let null = File::options().write(true).open("/dev/null")?;
    let mut streams = PosixSpawnFileActions::init()?;
    streams.add_dup2(stdin.as_raw_fd(), 0)?;
    streams.add_dup2(null.as_raw_fd(), 1)?;
    streams.add_dup2(1, 2)?;
    for (file, number) in files.iter().zip(3..) {
        streams.add_dup2(file.as_raw_fd(), number)?;
    }
    let mut blocked = SigSet::thread_get_mask()?;
    blocked.remove(Signal::SIGIO);
    let mut attributes = PosixSpawnAttr::init()?;
    attributes.set_sigmask(&blocked)?;
    attributes.set_flags(NEW_SESSION | PosixSpawnFlags::POSIX_SPAWN_SETSIGMASK)?;
    let environment = variables
        .iter()
        .map(|(name, value)| CString::new([name.as_bytes(), value.as_bytes()].concat()))
        .collect::<Result<Vec<_>, _>>()?;
    let argv = [c"/bin/sh", c"-c", c"eval \"$SCRIPT\"", name];
    let pid = posix_spawn(argv[0], &streams, &attributes, &argv, &environment)?;
    Ok((pid, pipe))
}
