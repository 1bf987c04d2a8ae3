//! Signals for a running task other than those that stop it: the warning before the time limit, and those that users send.
//!
//! The agent writes them to one file for all tasks of an attempt and sends SIGHUP to the shims. Each shim remembers the last number that it
//! has delivered, so a restart of the agent or a repeated message delivers nothing twice.

use std::io;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

use super::protocol::{TaskSpec, Warning};
use super::stop;
use crate::os::clock;
use crate::os::file::replace;
use crate::os::processes::{Process, signal_all};

/// The content of [`TaskSpec::signal_file`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SignalFile {
    /// The warning for the current time limit.
    pub(crate) warning: Option<Warning>,
    /// Sequence number and signal, oldest first.
    pub(crate) sent: Vec<(u32, i32)>,
}

impl SignalFile {
    pub(crate) fn write(&self, path: &Path) -> io::Result<()> {
        replace(path, &serde_json::to_vec(self)?)
    }

    fn read(spec: &TaskSpec) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(spec.signal_file.as_ref()?).ok()?).ok()
    }

    fn last_number(&self) -> u32 {
        self.sent.last().map_or(0, |(number, _)| *number)
    }
}

/// What a shim has delivered, and what is due.
#[derive(Debug)]
pub(super) struct Delivery {
    warning: Option<Warning>,
    has_warned: bool,
    /// Whether any process had a handler for the warning when it was sent.
    had_handler: bool,
    last_number: u32,
    due: Vec<i32>,
}

impl Delivery {
    /// Signals that were sent before the task started are not for it.
    pub(super) fn new(spec: &TaskSpec) -> Self {
        Self {
            warning: spec.warning,
            has_warned: false,
            had_handler: false,
            last_number: SignalFile::read(spec).map_or(0, |file| file.last_number()),
            due: Vec::new(),
        }
    }

    /// Reads the file again.
    pub(super) fn reload(&mut self, spec: &TaskSpec) {
        let Some(file) = SignalFile::read(spec) else {
            return;
        };
        self.warning = file.warning;
        // After an extension the task is warned again, before the new limit.
        self.has_warned &= file
            .warning
            .is_none_or(|it| it.at_ns <= clock::boottime_ns());
        let new = file
            .sent
            .iter()
            .filter(|(number, _)| *number > self.last_number);
        self.due.extend(new.map(|(_, signal)| *signal));
        self.last_number = self.last_number.max(file.last_number());
    }

    /// Sends what is due to the processes of the task. Returns the time until the warning, if that is still to come.
    pub(super) fn deliver(&mut self, processes: impl Fn() -> Vec<Process>) -> Option<Duration> {
        for signal in self
            .due
            .drain(..)
            .filter_map(|number| Signal::try_from(number).ok())
        {
            let all = processes();
            // The default action of the other signals is what their sender asks for.
            let is_notification = matches!(signal, Signal::SIGUSR1 | Signal::SIGUSR2);
            if !send_to_handlers(&all, signal) && !is_notification {
                signal_all(&all, signal);
            }
        }
        let warning = self.warning.filter(|_| !self.has_warned)?;
        let left = warning.at_ns.saturating_sub(clock::boottime_ns());
        if left > 0 {
            return Some(Duration::from_nanos(left));
        }
        self.has_warned = true;
        if let Ok(signal) = Signal::try_from(warning.signal) {
            self.had_handler = send_to_handlers(&processes(), signal);
        }
        None
    }

    /// Whether a process received the warning for the current time limit.
    pub(super) fn was_warning_received(&self) -> bool {
        self.has_warned && self.had_handler
    }
}

/// Sends a signal to the processes that catch it. Returns whether there were any.
fn send_to_handlers(processes: &[Process], signal: Signal) -> bool {
    let handlers = processes.iter().filter(|it| stop::heeds(it, signal));
    let handlers: Vec<Process> = handlers.copied().collect();
    signal_all(&handlers, signal);
    !handlers.is_empty()
}
