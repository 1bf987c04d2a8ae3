//! Enters a task's [`Snapshot`], unless the submitted directory is on storage that hangs. A job
//! with a context may never need that directory.
#![allow(unsafe_code)] // The task's first process has one thread.

use std::io;

use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork};

use super::protocol::TaskSpec;
use crate::isolation::snapshot::Snapshot;

/// How long the submitted directory may take to respond.
const PATIENCE_SECONDS: u32 = 5;

/// The process must be root, and otherwise have the task's view of the files.
pub(super) fn enter(spec: &TaskSpec, snapshot: &Snapshot) -> io::Result<()> {
    // SAFETY: the process has one thread.
    let ForkResult::Parent { child } = (unsafe { fork() })? else {
        // SAFETY: plain system calls. The signal ends a wait for a file server.
        unsafe {
            libc::alarm(PATIENCE_SECONDS);
            libc::_exit(snapshot.is_visible(&spec.user).into())
        }
    };
    if waitpid(child, None)? != WaitStatus::Exited(child, 1) {
        return Ok(());
    }
    let of_slurm = (spec.slurm.iter()).flat_map(|task| task.argv.iter().chain(&task.environment));
    let of_slurm = of_slurm.map(|text| String::from_utf8_lossy(text).into_owned());
    let texts = spec.argv.iter().chain(spec.env.values()).cloned();
    snapshot.enter(&spec.user, &Vec::from_iter(texts.chain(of_slurm)))
}
