//! Finds the signals that a bash script handles.
//!
//! With `trap ... EXIT`, bash catches every fatal signal, only to run that trap and then die of the
//! signal. The kernel shows no difference from a real handler, so the sampler reads the shell's
//! traps. The shim never blocks on the sampler, because it must keep checking its lease.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};
use std::process::{ChildStdout, Stdio};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::signal::Signal;
use trainyard_shared::job::samples::Request;

use super::stop::has;
use crate::os::processes::Process;
use crate::os::sys;
use crate::os::user::Credentials;
use crate::process::sampler::{self, TARGETS_MAX};

/// Time between two checks of a running sampler.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// How long signals wait for the sampler.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A running sampler, which is killed when this is dropped. The shim's main loop reaps it.
#[derive(Debug)]
pub(super) struct TrapQuery {
    shells: Vec<i32>,
    process: OwnedFd,
    output: ChildStdout,
    deadline: Instant,
}

impl TrapQuery {
    /// `None`: no process needs to be read, or the sampler cannot run.
    pub(super) fn start(user: &Credentials, task: &[Process]) -> Option<Self> {
        let shells = task.iter().filter(|process| may_have_exit_trap(process));
        let shells: Vec<i32> = shells.map(|process| process.pid).collect();
        if shells.is_empty() {
            return None;
        }
        let request = Request {
            shells: shells.iter().copied().take(TARGETS_MAX).collect(),
            ..Request::default()
        };
        let mut command = sampler::command(user, request)?;
        command.stdin(Stdio::null()).stderr(Stdio::null());
        let child = command.stdout(Stdio::piped()).spawn().ok()?;
        Some(Self {
            shells,
            process: sys::pidfd_open(child.id().cast_signed()).ok()?,
            output: child.stdout?,
            deadline: Instant::now() + TIMEOUT,
        })
    }

    pub(super) fn is_pending(&self) -> bool {
        !sys::pidfd_has_ended(self.process.as_fd()) && Instant::now() < self.deadline
    }

    /// Removes the signals without a trap from each shell's `caught`. A process that could not be
    /// read stays as it is, because it may be another program with real handlers.
    pub(super) fn apply(self, task: &mut [Process]) {
        let traps = self.read().unwrap_or_default();
        for process in task.iter_mut().filter(|it| may_have_exit_trap(it)) {
            if !self.shells.contains(&process.pid) {
                // It has started, or set its trap, since the signal was due.
                process.caught = 0;
            } else if let Some(trapped) = traps.get(&process.pid) {
                process.caught &= trapped;
            }
        }
    }

    fn read(&self) -> Option<BTreeMap<i32, u32>> {
        fcntl(&self.output, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).ok()?;
        let mut buffer = [0; 32 * TARGETS_MAX];
        let length = nix::unistd::read(&self.output, &mut buffer).ok()?;
        let lines = buffer[..length].split(|byte| *byte == b'\n');
        let pairs = lines.filter_map(|line| serde_json::from_slice::<(i32, u32)>(line).ok());
        Some(pairs.collect())
    }
}

impl Drop for TrapQuery {
    fn drop(&mut self) {
        let _ = sys::pidfd_send_signal(self.process.as_fd(), libc::SIGKILL);
    }
}

/// Few other programs catch these signals. The name does not help, because it may be the script's.
fn may_have_exit_trap(process: &Process) -> bool {
    let rare = [Signal::SIGILL, Signal::SIGSYS, Signal::SIGVTALRM];
    rare.into_iter().all(|signal| has(process.caught, signal))
}
