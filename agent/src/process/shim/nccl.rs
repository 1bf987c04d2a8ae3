//! Lets the job's NCCL configuration files choose the network interface.
//!
//! NCCL ignores its files for a variable that is set, so a task does not get the node's default
//! `NCCL_SOCKET_IFNAME` if one of them names an interface. Only the task itself can tell: it sees
//! the files as its user, in its container, and after the job preparation.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use super::protocol::TaskSpec;

const VARIABLE: &str = "NCCL_SOCKET_IFNAME=";
/// Bytes of a file that are read.
const FILE_MAX: u64 = 64 << 10;

/// Removes the default from the `NAME=VALUE` entries of an environment, if a file overrides it. The
/// process must be the user's.
pub(super) fn yield_to_files<E>(
    spec: &TaskSpec,
    entries: &mut Vec<E>,
    bytes: impl Fn(&E) -> &[u8],
) {
    let Some(default) = &spec.default_interface else {
        return;
    };
    let value = |prefix: &str| {
        let mut all = entries.iter().map(&bytes);
        all.find_map(|entry| entry.strip_prefix(prefix.as_bytes()))
    };
    let interface = value(VARIABLE).map(|it| it.strip_prefix(b"=").unwrap_or(it));
    if interface != Some(default.as_bytes()) {
        return;
    }
    let path = |prefix| value(prefix).map(|it| PathBuf::from(OsStr::from_bytes(it)));
    let own = path("NCCL_CONF_FILE=").filter(|it| !it.as_os_str().is_empty());
    let own = own.or_else(|| Some(path("HOME=")?.join(".nccl.conf")));
    // The agent has read the host's file, but an image can have its own.
    let of_image = spec.container.map(|_| PathBuf::from("/etc/nccl.conf"));
    if own
        .iter()
        .chain(&of_image)
        .any(|file| names_interface(file))
    {
        entries.retain(|entry| !bytes(entry).starts_with(VARIABLE.as_bytes()));
    }
}

fn names_interface(path: &Path) -> bool {
    let mut text = Vec::new();
    let file = File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(path);
    let _ = file.map(|file| file.take(FILE_MAX).read_to_end(&mut text));
    let mut lines = text.split(|byte| *byte == b'\n');
    lines.any(|line| line.starts_with(VARIABLE.as_bytes()))
}
