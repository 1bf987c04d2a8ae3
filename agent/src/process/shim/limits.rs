//! Raises a task's resource limits: locked memory for RDMA and pinned buffers, and open files for data loaders.
//!
//! A shim that runs as root raises the limits that it and its task inherit. Must never lower a limit or prevent a task from starting.

use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};

/// Files that a program may open without asking for more. Some close every number up to this one when they start.
const FILES: u64 = 65_536;
/// Files for which it may ask: the most that the kernel allows by default.
const MAX_FILES: u64 = 1_048_576;

/// Raises the limits of this process as far as it may.
pub(super) fn raise() {
    raise_to(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY);
    raise_to(Resource::RLIMIT_NOFILE, FILES, MAX_FILES);
}

fn raise_to(resource: Resource, soft: u64, hard: u64) {
    let Ok((old_soft, old_hard)) = getrlimit(resource) else {
        return;
    };
    let (soft, hard) = (soft.max(old_soft), hard.max(old_hard));
    if setrlimit(resource, soft, hard).is_err() {
        // Only root with all its powers may raise the upper one.
        let _ = setrlimit(resource, soft.min(old_hard), old_hard);
    }
}
