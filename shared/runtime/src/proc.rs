//! Reads the files of `/proc`.
//!
//! They are not UTF-8: a path can have any bytes, and the kernel cuts a program's name at 15 bytes,
//! even inside a character. That must never make a process look absent.

use std::fmt::Display;
use std::io;

use procfs_core::net::TcpNetEntries;
pub use procfs_core::net::{TcpNetEntry, TcpState};
pub use procfs_core::process::Stat;
use procfs_core::{ExplicitSystemInfo, FromRead, FromReadSI};

/// The file at this path below `/proc`, such as `self/status`.
///
/// # Errors
/// The process has exited, or belongs to another user.
pub fn text(path: impl Display) -> io::Result<String> {
    std::fs::read(format!("/proc/{path}")).map(String::from_utf8_lossy_owned)
}

/// The rest of the line that starts with this name, such as `Uid:`.
#[must_use]
pub fn field<'t>(text: &'t str, name: &str) -> Option<&'t str> {
    text.lines().find_map(|line| line.strip_prefix(name))
}

/// The first number of that line.
#[must_use]
pub fn number(text: &str, name: &str) -> Option<u64> {
    field(text, name)?.split_whitespace().next()?.parse().ok()
}

/// The state of a process, such as `42` or `self`, or of a thread, such as `42/task/43`. Never
/// waits for the process.
#[must_use]
pub fn stat(process: impl Display) -> Option<Stat> {
    Stat::from_file(format!("/proc/{process}/stat")).ok()
}

/// The TCP sockets in the network namespace of this process.
#[must_use]
pub fn tcp_sockets(process: impl Display) -> Vec<TcpNetEntry> {
    // The tables depend only on the byte order.
    let host = ExplicitSystemInfo {
        boot_time_secs: 0,
        ticks_per_second: 0,
        page_size: 0,
        is_little_endian: cfg!(target_endian = "little"),
    };
    let table = |name| TcpNetEntries::from_file(format!("/proc/{process}/net/{name}"), &host);
    let tables = ["tcp", "tcp6"].into_iter().flat_map(table);
    tables.flat_map(|table| table.0).collect()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_ends_inside_a_character_hides_nothing() {
        let read = || {
            std::fs::write("/proc/thread-self/comm", "a) bобучение").unwrap();
            assert!(std::fs::read_to_string("/proc/thread-self/stat").is_err());
            assert_eq!(stat("thread-self").unwrap().comm, "a) bобуче\u{fffd}");
            let status = text("thread-self/status").unwrap();
            assert_eq!(number(&status, "Tgid:"), Some(std::process::id().into()));
        };
        std::thread::spawn(read).join().unwrap();
    }
}
