//! Gives the job's user what a login has, in a container of podman or docker: a name, and the
//! host's terminals.
//!
//! Root writes these files before any directory of the host is writable in the container, and
//! follows no link to them.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{FchmodatFlags, Mode, SFlag, fchmodat, makedev, mknodat};
use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use nix::unistd::{UnlinkatFlags, unlinkat};
use serde::{Deserialize, Serialize};

use crate::isolation::paths::attach::Detached;
use crate::isolation::paths::beneath;
use crate::os::user::Credentials;

/// Larger files of accounts stay as they are.
const FILE_MAX: u64 = 16 << 20;

/// The job's user, as the container names them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// The login name.
    pub name: String,
    /// The home directory.
    pub home: String,
}

impl Account {
    /// Puts the user first in `/etc/passwd`, because the image may have the same ID. A file that is
    /// read-only or a link stays as it is. Devices must be unusable below `root`.
    pub(super) fn add(&self, root: &OwnedFd, user: &Credentials) {
        let (Self { name, home }, Credentials { uid, gid, .. }) = (self, user);
        if [name, home].iter().any(|it| it.contains([':', '\n'])) {
            return;
        }
        let _ = edit(root, "etc/passwd", |text| {
            let entry = format!("{name}:x:{uid}:{gid}::{home}:/bin/bash\n");
            [entry.as_bytes(), text].concat()
        });
        let _ = edit(root, "etc/group", |text| {
            let (id, lines) = (gid.to_string(), String::from_utf8_lossy(text));
            // podman names the group by its number.
            let names_it = |line: &str| {
                line.split(':').nth(2) == Some(&id) && line.split(':').next() != Some(&id)
            };
            let is_known = lines.lines().any(names_it);
            let entry = format!("{name}:x:{gid}:\n");
            [if is_known { b"" } else { entry.as_bytes() }, text].concat()
        });
    }
}

/// Rewrites a file in place, because podman mounts its own over the image's. `change` must not
/// shorten it.
fn edit(root: &OwnedFd, path: &str, change: impl Fn(&[u8]) -> Vec<u8>) -> io::Result<()> {
    let how = OpenHow::new()
        .flags(OFlag::O_RDWR | OFlag::O_CREAT | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC)
        .mode(Mode::from_bits_truncate(0o644))
        .resolve(ResolveFlag::RESOLVE_NO_SYMLINKS);
    let file = File::from(openat2(root, path, how)?);
    let status = file.metadata()?;
    if !status.is_file() || status.len() > FILE_MAX {
        return Ok(());
    }
    let mut text = Vec::new();
    (&file).take(FILE_MAX).read_to_end(&mut text)?;
    file.write_all_at(&change(&text), 0)
}

/// Mounts the host's `/dev/pts` over the container's. tmux and screen open their terminal by its
/// name, and the agent creates terminals on the host.
pub(super) fn share_terminals(root: &OwnedFd, terminals: &Detached) -> io::Result<()> {
    let dev = beneath::open_without_links(root, "dev".as_ref())?;
    if fstatfs(&dev)?.filesystem_type() != TMPFS_MAGIC {
        return Ok(());
    }
    // The runtime's link leads to `pts/ptmx`, which most hosts close to all users.
    let mode = Mode::from_bits_truncate(0o666);
    unlinkat(&dev, "ptmx", UnlinkatFlags::NoRemoveDir)?;
    mknodat(&dev, "ptmx", SFlag::S_IFCHR, mode, makedev(5, 2))?;
    fchmodat(&dev, "ptmx", mode, FchmodatFlags::NoFollowSymlink)?;
    terminals.attach(&beneath::open_without_links(&dev, "pts".as_ref())?)
}
