//! Sends a signal only to the processes that handle it.
//!
//! Between `fork` and `exec`, a new process still has its parent's handlers. A signal that is sent
//! then can arrive after they are reset, and kills the command. Such a process is therefore
//! signalled later, and only if it still has a handler.

use std::time::Duration;

use nix::sys::signal::Signal;

use super::stop::heeds;
use crate::os::clock;
use crate::os::processes::{self, Process, signal_all};

/// How long a new process may take to start its program, on a busy host.
const START_TIME: Duration = Duration::from_secs(1);

/// The signals that wait for new processes.
#[derive(Debug, Default)]
pub(super) struct Handlers {
    deferred: Vec<(Process, Signal)>,
}

impl Handlers {
    /// Returns whether any process of the task has a handler.
    pub(super) fn send(&mut self, task: &[Process], signal: Signal) -> bool {
        let handlers = || task.iter().filter(|process| heeds(process, signal));
        for process in handlers() {
            // A process that sleeps has finished starting.
            let is_starting = process.state != 'S' && !start_time_left(process).is_zero();
            let mut parent = task.iter().filter(|other| other.pid == process.parent);
            if is_starting && parent.any(|parent| heeds(parent, signal)) {
                self.deferred.push((*process, signal));
            } else {
                signal_all(&[*process], signal);
            }
        }
        handlers().next().is_some()
    }

    /// Sends the deferred signals that are due. Returns the time until the next one.
    pub(super) fn send_deferred(&mut self) -> Option<Duration> {
        let is_due = |(process, _): &mut (Process, Signal)| start_time_left(process).is_zero();
        for (process, signal) in self.deferred.extract_if(.., is_due) {
            let current = processes::get(process.pid)
                .filter(|current| current.start == process.start && heeds(current, signal));
            signal_all(current.as_slice(), signal);
        }
        let waiting = self.deferred.iter();
        waiting.map(|(process, _)| start_time_left(process)).min()
    }
}

fn start_time_left(process: &Process) -> Duration {
    // A clock tick in `/proc` is 10 ms on all supported architectures.
    let start = Duration::from_millis(process.start.saturating_mul(10));
    (start + START_TIME).saturating_sub(Duration::from_nanos(clock::boottime_ns()))
}
