//! Signals for a running task other than those that stop it: the warning before the time limit, and
//! those that users send.
//!
//! The agent writes them to one file for all tasks of an attempt and sends SIGHUP to the shims.
//! Each shim remembers the last number that it has delivered, so a restart of the agent or a
//! repeated message delivers nothing twice.

use std::io;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use serde::{Deserialize, Serialize};

use super::handlers::Handlers;
use super::protocol::{TaskSpec, Warning};
use super::slurm_signals::recipients;
use super::stop;
use super::traps::{self, TrapQuery};
use crate::os::clock;
use crate::os::file::replace_json;
use crate::os::processes::{Process, signal_all};

/// How long Slurm may take to signal all processes of an allocation, which it does in no fixed
/// order.
pub(crate) const SLURM_SIGNAL_SPREAD: Duration = Duration::from_millis(250);

/// The content of [`TaskSpec::signal_file`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SignalFile {
    /// The warning for the current time limit.
    pub(crate) warning: Option<Warning>,
    /// Sequence number and signal, oldest first.
    pub(crate) sent: Vec<(u32, i32)>,
    /// In a Slurm job: the `SignalAudience` of each sequence number.
    #[serde(default)]
    pub(crate) audiences: Vec<(u32, i32)>,
    /// In a Slurm job: the `SignalAudience` of the warning.
    #[serde(default)]
    pub(crate) warning_audience: i32,
    /// In a Slurm job: the line for the script's stderr when it is stopped.
    #[serde(default)]
    pub(crate) stop_notice: String,
    /// Whether the agent itself runs in a Slurm allocation, at whose end root sends SIGTERM to
    /// every process.
    #[serde(default)]
    pub(crate) in_allocation: bool,
}

impl SignalFile {
    pub(crate) fn write(&self, path: &Path) -> io::Result<()> {
        replace_json(path, self)
    }

    pub(super) fn read(spec: &TaskSpec) -> Option<Self> {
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
    pub(super) in_allocation: bool,
    /// Whether any process had a handler for the warning when it was sent.
    had_handler: bool,
    last_number: u32,
    /// Signals and their audiences.
    due: Vec<(i32, i32)>,
    warning_audience: i32,
    handlers: Handlers,
    traps: Option<TrapQuery>,
}

impl Delivery {
    /// Signals that were sent before the task started are not for it, unless it is the script of a
    /// Slurm job.
    pub(super) fn new(spec: &TaskSpec) -> Self {
        let file = SignalFile::read(spec).unwrap_or_default();
        let is_past = |warning: Warning| warning.at_ns <= clock::boottime_ns();
        let mut delivery = Self {
            warning: spec.warning,
            // It would kill a program that has had no time to install a handler.
            has_warned: spec.slurm.is_some() && spec.warning.is_some_and(is_past),
            had_handler: false,
            in_allocation: file.in_allocation,
            last_number: file.last_number(),
            due: Vec::new(),
            warning_audience: file.warning_audience,
            handlers: Handlers::default(),
            traps: None,
        };
        if spec.slurm.as_ref().is_some_and(|task| task.is_script) {
            delivery.last_number = 0;
            delivery.reload(spec);
        }
        delivery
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
        let audience = |number: u32| {
            let found = file.audiences.iter().find(|(other, _)| *other == number);
            found.map_or(0, |(_, audience)| *audience)
        };
        self.due
            .extend(new.map(|(number, signal)| (*signal, audience(*number))));
        self.last_number = self.last_number.max(file.last_number());
    }

    /// Sends what is due to the processes of the task. Returns the time until the next signal.
    pub(super) fn deliver(
        &mut self,
        spec: &TaskSpec,
        main: i32,
        processes: impl Fn() -> Vec<Process>,
    ) -> Option<Duration> {
        let now = clock::boottime_ns();
        let warning = self
            .warning
            .filter(|it| !self.has_warned && it.at_ns <= now);
        if self.due.is_empty() && warning.is_none() {
            self.traps = None;
        } else {
            let Some(all) = self.with_traps(spec, processes) else {
                return Some(traps::CHECK_INTERVAL);
            };
            self.send_due(spec, main, &all);
            if let Some(warning) = warning {
                self.warn(spec, main, all, warning);
            }
        }
        let next = self.warning.filter(|_| !self.has_warned);
        let left = next.map(|it| Duration::from_nanos(it.at_ns.saturating_sub(now)));
        left.into_iter().chain(self.handlers.send_deferred()).min()
    }

    /// The task's processes, or `None` while the traps of its shells are being read.
    fn with_traps(
        &mut self,
        spec: &TaskSpec,
        processes: impl Fn() -> Vec<Process>,
    ) -> Option<Vec<Process>> {
        if self.traps.as_ref().is_some_and(TrapQuery::is_pending) {
            return None;
        }
        let mut all = processes();
        match self.traps.take() {
            Some(query) => query.apply(&mut all),
            // Slurm's rules do not depend on handlers.
            None if spec.slurm.is_some() => {}
            None => self.traps = TrapQuery::start(&spec.user, &all),
        }
        self.traps.is_none().then_some(all)
    }

    /// Whether a signal that is due waits for the traps of a shell.
    pub(super) fn is_in_progress(&self) -> bool {
        self.traps.is_some()
    }

    fn send_due(&mut self, spec: &TaskSpec, main: i32, all: &[Process]) {
        for (number, audience) in self.due.drain(..) {
            let Ok(signal) = Signal::try_from(number) else {
                continue;
            };
            if let Some(task) = &spec.slurm {
                signal_all(&recipients(task, audience, main, all.to_vec()), signal);
                continue;
            }
            // The default action of the other signals is what their sender asks for.
            let is_notification = matches!(signal, Signal::SIGUSR1 | Signal::SIGUSR2);
            if !self.handlers.send(all, signal) && !is_notification {
                signal_all(all, signal);
            }
        }
    }

    fn warn(&mut self, spec: &TaskSpec, main: i32, all: Vec<Process>, warning: Warning) {
        self.has_warned = true;
        if let Ok(signal) = Signal::try_from(warning.signal) {
            self.had_handler = match &spec.slurm {
                Some(task) => {
                    let chosen = recipients(task, self.warning_audience, main, all);
                    signal_all(&chosen, signal);
                    chosen.iter().any(|it| stop::heeds(it, signal))
                }
                None => self.handlers.send(&all, signal),
            };
        }
    }

    /// Makes the warning due, if the job has one.
    pub(super) fn warn_now(&mut self) {
        if let Some(warning) = &mut self.warning {
            warning.at_ns = 0;
        }
    }

    /// Whether a process received the warning for the current time limit.
    pub(super) fn was_warning_received(&self) -> bool {
        self.has_warned && self.had_handler
    }
}

/// Blocks the signals by which the shim gets its orders, and returns the descriptor from which they
/// are read.
pub(super) fn take_signals() -> nix::Result<SignalFd> {
    let mut taken = SigSet::empty();
    for signal in [
        Signal::SIGCHLD,
        Signal::SIGTERM,
        Signal::SIGINT,
        Signal::SIGQUIT,
        Signal::SIGUSR1,
        Signal::SIGUSR2,
        Signal::SIGHUP,
    ] {
        taken.add(signal);
    }
    taken.thread_block()?;
    SignalFd::with_flags(&taken, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
}
