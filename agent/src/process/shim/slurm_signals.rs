//! Slurm's rules for which processes of a task receive a signal, and the signals that the client of
//! a step sends to its tasks.
//!
//! `srun` never receives a signal that its tasks also get: it would forward a second copy, or kill
//! them on SIGTERM.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use nix::sys::signal::Signal;
use trainyard_proto::v1::SignalAudience;

use super::filters::Filters;
use super::protocol::{SlurmTask, TaskSpec};
use super::stop;
use crate::os::file::append_private;
use crate::os::processes::{Process, signal_all};

/// The file in a task's directory to which [`send_signal`] appends.
const FILE: &str = "signals";
/// An entry of it: the sequence number, the signal, and whether it is dropped during a stop.
type Entry = [u8; 6];

/// The processes of a task that a signal for this `SignalAudience` goes to. `main` is the task's
/// first process.
pub(super) fn recipients(
    task: &SlurmTask,
    audience: i32,
    main: i32,
    mut all: Vec<Process>,
) -> Vec<Process> {
    use SignalAudience::{All, Script, Steps, Unspecified};
    let audience = SignalAudience::try_from(audience).unwrap_or_default();
    match (audience, task.is_script) {
        (All, _) | (Steps | Unspecified, false) => without_srun(all),
        (Script, true) => {
            all.retain(|process| process.pid == main);
            all
        }
        (Script, false) | (Steps | Unspecified, true) => Vec::new(),
    }
}

pub(super) fn without_srun(mut all: Vec<Process>) -> Vec<Process> {
    all.retain(|process| process.name.as_str() != "srun");
    all
}

/// Queues a signal for a step's task and its children; [`super::Control::reload_signals`] delivers
/// it. A number that is not higher than all earlier ones is ignored, except 0, which is for signals
/// that are sent only once.
///
/// # Errors
/// A file operation fails, or the signal is unknown.
pub fn send_signal(dir: &Path, number: u32, signal: i32, unless_stopping: bool) -> io::Result<()> {
    let signal = u8::try_from(signal).map_err(|_| io::ErrorKind::InvalidInput)?;
    let [a, b, c, d] = number.to_le_bytes();
    let entry: Entry = [a, b, c, d, signal, unless_stopping.into()];
    append_private(&dir.join(FILE))?.write_all(&entry)
}

/// How far a shim has delivered the signals of [`send_signal`].
#[derive(Debug, Default)]
pub(super) struct StepSignals {
    offset: u64,
    last_number: u32,
    /// Whether the client has stopped the step with SIGTERM.
    pub(super) is_terminated: bool,
}

impl StepSignals {
    pub(super) fn deliver(
        &mut self,
        spec: &TaskSpec,
        filters: &Filters,
        is_stopping: bool,
        processes: impl Fn() -> Vec<Process>,
    ) {
        let Ok(file) = File::open(spec.dir.join(FILE)) else {
            return;
        };
        let mut entry = Entry::default();
        while file.read_exact_at(&mut entry, self.offset).is_ok() {
            self.offset += entry.len() as u64;
            let [a, b, c, d, signal, unless_stopping] = entry;
            let number = u32::from_le_bytes([a, b, c, d]);
            let is_new = number == 0 || number > self.last_number;
            let is_wanted = is_new && !(is_stopping && unless_stopping != 0);
            self.last_number = self.last_number.max(number);
            if is_wanted && let Ok(signal) = Signal::try_from(i32::from(signal)) {
                let mut task = processes();
                if signal == Signal::SIGTERM && unless_stopping != 0 {
                    self.is_terminated = true;
                    // Without its filter, a program would die of a broken pipe while it saves.
                    task.retain(|process| !stop::is_filter(process, |it| filters.is_filter(it)));
                }
                signal_all(&task, signal);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::processes::Name;

    #[test]
    fn each_audience_has_its_own_processes() {
        let all = [(1, "bash"), (2, "srun"), (3, "sleep")].map(|(pid, name)| Process {
            pid,
            state: 'S',
            parent: 1,
            session: 1,
            start: 0,
            ticks: 0,
            child_ticks: 0,
            name: Name::new(name),
            ignored: 0,
            caught: 0,
        });
        let pids = |audience: SignalAudience, is_script| {
            let task = SlurmTask {
                is_script,
                ..SlurmTask::default()
            };
            let chosen = recipients(&task, audience.into(), 1, all.to_vec());
            chosen.iter().map(|it| it.pid).collect::<Vec<_>>()
        };
        let cases: [(SignalAudience, &[i32], &[i32]); 4] = [
            (SignalAudience::Unspecified, &[], &[1, 3]),
            (SignalAudience::Steps, &[], &[1, 3]),
            (SignalAudience::Script, &[1], &[]),
            (SignalAudience::All, &[1, 3], &[1, 3]),
        ];
        for (audience, of_script, of_step) in cases {
            assert_eq!(pids(audience, true), of_script, "{audience:?}");
            assert_eq!(pids(audience, false), of_step, "{audience:?}");
        }
    }
}
