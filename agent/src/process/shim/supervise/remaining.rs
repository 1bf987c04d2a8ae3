//! Decides whether the processes that a task's first process leaves behind keep running.

use std::time::Instant;

use super::{Supervisor, living};
use crate::process::shim::background::{Background, write_result};
use crate::process::shim::detached::write_detached;
use crate::process::shim::relay;

impl Supervisor<'_> {
    /// Whether the first process has ended, and the rest of the task must end with it.
    pub(super) fn is_over(&self) -> bool {
        self.status.is_some_and(|status| {
            let lingers = self.background != Background::Refused
                && (status.code == 0 || self.session.is_some());
            !self.detached && !lingers
        })
    }

    /// Lets the background processes continue. If the exit status cannot be recorded they are
    /// killed, so that the caller does not hang.
    pub(super) fn detach(&mut self) {
        let is_ending = self.ending.is_some() || self.kill_until.is_some() || self.had_survivors;
        if let Some(status) = self.status
            && self.spec.detaches
            && !self.detached
            && !is_ending
        {
            (self.detached, self.input) = (true, None);
            self.unrecorded = Some(status.code);
            self.relay.iter().for_each(relay::Relay::flush);
        }
        // The caller stops reading when it has the status, so the relay must have stored the output
        // by then.
        let relay = self.relay.as_mut();
        if let Some(code) = self.unrecorded
            && let Some(is_stored) = relay.map_or(Some(true), relay::Relay::flushed)
        {
            self.unrecorded = None;
            self.detached = is_stored && write_detached(&self.spec.dir, code).is_ok();
        }
    }

    /// Records the result of a lingering task once its filters have finished, and returns when to
    /// call this again. Without the record the rest is killed, so that the job does not hang.
    pub(super) fn linger(&mut self, now: Instant) -> Option<Instant> {
        let is_due = self.status.is_some() && self.ending.is_none() && !self.is_over();
        if !is_due || self.background != Background::Allowed {
            return None;
        }
        let task = || living(&self.copiers, self.guard.as_ref());
        let next = self.filters.wait_without_killing(now, task);
        if next.is_none() {
            self.pipes.flush();
            self.background = match write_result(&self.spec.dir, &self.record(Vec::new())) {
                Ok(()) => Background::Running,
                Err(_) => Background::Refused,
            };
        }
        next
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
