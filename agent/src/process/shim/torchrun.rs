//! Keeps torchrun from killing its workers before a long grace time is over.
//!
//! When a worker fails, or torchrun receives a signal, it sends SIGTERM to the workers and kills
//! them 30 seconds later. After a failure, no setting changes that time. So torchrun is suspended
//! shortly before, until its workers have exited or have had the job's grace time. Suspending it at
//! once would block its store, and make it name the wrong worker as the first that failed.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use trainyard_shared::job::programs::Program;

use super::protocol::TaskSpec;
use super::ranks::{Ranks, children};
use crate::os::processes::{self, Process, signal_all};

const KILLS_AFTER: Duration = Duration::from_secs(30);
/// Leaves room for the shim's interval between two looks, and for a busy host.
const SUSPEND_AFTER: Duration = Duration::from_secs(25);

/// The torchrun of one task.
#[derive(Debug, Default)]
pub(super) struct Torchrun {
    process: Option<Process>,
    pub(super) ranks: Ranks,
    /// Its process ID, while it is suspended.
    pub(super) suspended: Option<i32>,
}

impl Torchrun {
    /// Whether [`Self::look`] must be called regularly.
    pub(super) fn is_watched(spec: &TaskSpec) -> bool {
        spec.has_ranks || Duration::from_millis(spec.stop_grace_ms) > KILLS_AFTER
    }

    /// Notes the exits of workers, and suspends or resumes torchrun. `main`: the task's first
    /// process. A task that is stopping has its own deadline.
    pub(super) fn look(&mut self, spec: &TaskSpec, main: i32, is_stopping: bool) {
        let known = (self.process).filter(|it| processes::is_alive(it.pid, it.start));
        self.process = known.or_else(|| find(spec, main));
        self.ranks
            .look(self.process.map_or(0, |it| it.pid), is_stopping);
        let grace = Duration::from_millis(spec.stop_grace_ms);
        let passed = self.ranks.at_risk_since.as_ref().map(Instant::elapsed);
        let must_wait = grace > KILLS_AFTER
            && self.ranks.living().next().is_some()
            && passed.is_some_and(|time| time >= SUSPEND_AFTER && (is_stopping || time < grace));
        if must_wait {
            signal_all(self.process.as_slice(), Signal::SIGSTOP);
            self.suspended = self.process.map(|it| it.pid);
        } else if self.suspended.take().is_some() {
            signal_all(self.process.as_slice(), Signal::SIGCONT);
        }
    }
}

fn find(spec: &TaskSpec, main: i32) -> Option<Process> {
    let mut queue = vec![main];
    while let Some(process) = queue.pop().and_then(processes::get) {
        if spec.has_ranks || Program::of(process.name.as_str()) == Some(Program::Torchrun) {
            return Some(process);
        }
        queue.extend(children(process.pid));
    }
    None
}
