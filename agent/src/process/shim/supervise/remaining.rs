//! Decides what becomes of the processes that a task's first process leaves behind.
//!
//! The exit of the first process leads to one of four paths:
//!
//! ```text
//! WithFirst ─┬─► Saving                              it failed, and its ranks can still save
//!            ├─► Detaching ─► Flushing ─► Detached   TaskSpec::detaches
//!            ├─► AwaitingFilters ─► Lingering        TaskSpec::lingers
//!            └─► Ending                              all other tasks
//! ```
//!
//! `Flushing` and `AwaitingFilters` lead to `Ending` if their record cannot be written, because
//! the agent would wait for it forever. An order to stop applies in every state.

use std::time::Instant;

use super::{Supervisor, living};
use crate::process::shim::background::write_result;
use crate::process::shim::detached::write_detached;
use crate::process::shim::graceful::Stop;
use crate::process::shim::relay::Relay;

/// The state of a task's processes other than the first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Remaining {
    /// The first process is still running.
    WithFirst,
    /// They are killed as soon as the task's output filters have finished.
    Ending,
    /// As `Ending`, but after a graceful stop.
    Saving,
    /// They will continue as with SSH. The first process exited with this status.
    Detaching(i32),
    /// The relay is storing the output. The status is recorded afterwards, because the caller stops
    /// reading when it has the status.
    Flushing(i32),
    /// They continue, and the status is recorded.
    Detached,
    /// They may continue. The task's result is recorded when its output filters have finished.
    AwaitingFilters,
    /// They continue, and the result is recorded.
    Lingering,
}

impl Remaining {
    /// Whether the first process has ended, and the rest of the task must end with it.
    pub(super) fn must_end(self) -> bool {
        matches!(self, Self::Ending | Self::Saving)
    }

    pub(super) fn is_detached(self) -> bool {
        matches!(self, Self::Flushing(_) | Self::Detached)
    }
}

impl Supervisor<'_> {
    /// The state that follows the exit of the first process.
    pub(super) fn after_exit(&mut self, code: i32) -> Remaining {
        let was_stopped = self.ending.is_some();
        let has_failed = code != 0 || self.step_signals.is_terminated;
        if !was_stopped && has_failed && self.stop_survivors() {
            Remaining::Saving
        } else if self.spec.detaches && !was_stopped {
            Remaining::Detaching(code)
        } else if self.spec.lingers && (code == 0 || self.session.is_some()) {
            Remaining::AwaitingFilters
        } else {
            Remaining::Ending
        }
    }

    /// Stops the ranks that a failed launcher or wrapper has left behind, and returns whether any
    /// can save. As in Slurm, a batch script ends with all its processes, and as with SSH, those of
    /// a remote command continue.
    fn stop_survivors(&mut self) -> bool {
        let slurm = self.spec.slurm.as_ref();
        if self.session.is_some() || slurm.map_or(self.spec.detaches, |task| task.is_script) {
            return false;
        }
        let task = self.living();
        let mut stop = Stop::start(self.spec, &task);
        if self.step_signals.is_terminated {
            stop.skip_sigterm(self.spec);
        }
        self.stop = stop.has_savers(self.spec, &task).then_some(stop);
        self.stop.is_some()
    }

    /// Makes the transitions that are due, and returns when to call this again.
    pub(super) fn advance_remaining(&mut self, now: Instant) -> Option<Instant> {
        loop {
            self.remaining = match self.remaining {
                Remaining::Detaching(code) => {
                    self.input = None;
                    self.relay.iter().for_each(Relay::flush);
                    Remaining::Flushing(code)
                }
                Remaining::Flushing(code) => {
                    // Without a reply yet, the reply wakes the shim.
                    let is_stored = self.relay.as_mut().map_or(Some(true), Relay::flushed)?;
                    if is_stored && write_detached(&self.spec.dir, code).is_ok() {
                        Remaining::Detached
                    } else {
                        Remaining::Ending
                    }
                }
                Remaining::AwaitingFilters if self.ending.is_none() => {
                    let task = || living(&self.copiers, self.guard.as_ref());
                    if let Some(next) = self.filters.wait_without_killing(now, task) {
                        return Some(next);
                    }
                    self.pipes.flush();
                    match write_result(&self.spec.dir, &self.record(Vec::new())) {
                        Ok(()) => Remaining::Lingering,
                        Err(_) => Remaining::Ending,
                    }
                }
                _ => return None,
            };
        }
    }

    /// Stops a command whose client has left. Returns false if nothing of it may continue.
    pub(super) fn hang_up(&mut self) -> bool {
        let Some(session) = &mut self.session else {
            return false;
        };
        let command = self.status.is_none().then_some(self.main);
        session.hang_up(command, &living(&self.copiers, self.guard.as_ref()));
        true
    }

    /// Serves the processes of a command whose client has left, and returns when to call this
    /// again.
    pub(super) fn serve_session(&mut self, now: Instant) -> Option<Instant> {
        let session = self.session.as_mut()?;
        let task = || living(&self.copiers, self.guard.as_ref());
        let next = session.advance(now, self.main, task);
        if session.is_over() {
            self.input = None;
        }
        next
    }
}
