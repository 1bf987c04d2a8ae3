//! Finds out who closes a file.
//!
//! The kernel reports the `close` of every copy of a descriptor, and tells only afterwards which
//! was the last. A program must not wait for an upload that it has not asked for, so `/proc` is
//! consulted. In doubt, a `close` counts as the last.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use trainyard_runtime::proc::{self, Stat};

use crate::tree::{Inode, Node, split};

/// Parts of `/proc` wait while their process is in `execve`, which may be waiting for this answer.
const WAIT_MAX: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Closing {
    Last,
    /// By another process than the opener, while that or its own parent still has the file open.
    Inherited,
    /// Before any data is written, by a process with another descriptor, as a shell does for `>`.
    Duplicate,
    /// By a process that a signal has ended while it replaced stored data.
    Killed,
}

/// `closer` and `opener` are threads.
pub(crate) fn classify(node: &Node, closer: u32, opener: u32) -> Closing {
    let draft = node.draft.as_deref().cloned().unwrap_or_default();
    let loses_data = draft.is_rewritten && node.stored.as_ref().is_some_and(|it| it.size > 0);
    let is_opener =
        closer == opener || Path::new(&format!("/proc/{closer}/task/{opener}")).exists();
    if is_opener && draft.is_written && !loses_data {
        return Closing::Last;
    }
    let (inode, name) = (node.inode, split(&node.path).1.to_owned());
    let classify = move || {
        let has_it = |process| has_descriptor(process, inode, &name);
        if !is_opener && (has_it(opener) || parent(closer).is_some_and(has_it)) {
            Closing::Inherited
        } else if !draft.is_written && has_it(closer) {
            Closing::Duplicate
        } else if loses_data && was_killed(closer) == Some(true) {
            Closing::Killed
        } else {
            Closing::Last
        }
    };
    let (sender, receiver) = mpsc::channel();
    let _ = std::thread::Builder::new().spawn(move || sender.send(classify()));
    receiver.recv_timeout(WAIT_MAX).unwrap_or(Closing::Last)
}

fn stat(thread: u32) -> Option<Stat> {
    proc::stat(format_args!("{thread}/task/{thread}"))
}

fn parent(thread: u32) -> Option<u32> {
    stat(thread)?.ppid.try_into().ok()
}

fn was_killed(thread: u32) -> Option<bool> {
    Some(libc::WIFSIGNALED(stat(thread)?.exit_code?))
}

/// Whether the process has the file open for writing. Asks no file system's server.
fn has_descriptor(process: u32, inode: Inode, name: &str) -> bool {
    let descriptors = fs::read_dir(format!("/proc/{process}/fd"));
    descriptors.into_iter().flatten().flatten().any(|entry| {
        let link = entry.path();
        link.read_link().is_ok_and(|target| target.ends_with(name))
            && entry
                .metadata()
                .is_ok_and(|it| it.mode() & libc::S_IWUSR != 0)
            && statx(CWD, &link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO)
                .is_ok_and(|found| found.stx_ino == inode)
    })
}
