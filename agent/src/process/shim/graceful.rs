//! A graceful stop in progress: sends the stop signal in the rounds that [`stop`] chooses.
//!
//! torchrun kills its workers 30 seconds after it decides to stop them, whatever the job's grace
//! time. So the workers are signalled directly, and torchrun is suspended before it can take that
//! decision: when a worker exits with an error, or at once on nodes other than the master, where it
//! would react to the master's exit. On the master it otherwise keeps running, because it serves
//! the workers' store.
//!
//! A shell is suspended until its own round. Otherwise it would continue as soon as its program
//! exits: with the commands that are meant for a finished run, or with a cleanup that the signal of
//! that round would interrupt. A shell that reads its program's output must keep running, so its
//! pipe is held open instead.

use std::collections::BTreeSet;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::filters::Filters;
use super::protocol::TaskSpec;
use super::{ranks, shells, slurm_signals, stop};
use crate::os::processes::{self, Process, signal_all};
use crate::os::sys;

/// How long torchrun has to exit once it has no workers. It ignores signals while it waits for the
/// other nodes in its exit barrier.
const IDLE_GRACE: Duration = Duration::from_secs(2);
/// Most pipes that are held open, so that a task cannot use up the shim's descriptors.
const PIPES_MAX: usize = 64;

/// A graceful stop.
pub(super) struct Stop {
    /// When the remaining processes are killed.
    pub(super) until: Instant,
    /// The pids and start times of the processes that existed when the stop started and were not
    /// signalled yet.
    open: BTreeSet<(i32, u64)>,
    /// The processes of the current round that have not exited yet.
    asked: Vec<(i32, OwnedFd)>,
    /// The torchrun processes above those.
    torchruns: Vec<Process>,
    /// The suspended shells above them.
    shells: Vec<Process>,
    /// The write ends of the pipes that the other shells above them read.
    pipes: Vec<OwnedFd>,
    /// Whether all processes have the stop signal already, so that there are no rounds.
    is_signalled: bool,
}

impl Stop {
    pub(super) fn start(spec: &TaskSpec, task: &[Process]) -> Self {
        Self {
            until: Instant::now() + Duration::from_millis(spec.stop_grace_ms),
            open: task.iter().map(identity).collect(),
            asked: Vec::new(),
            torchruns: Vec::new(),
            shells: Vec::new(),
            pipes: Vec::new(),
            is_signalled: false,
        }
    }

    /// Notes that all processes have received SIGTERM from elsewhere. A second one could interrupt
    /// a checkpoint.
    pub(super) fn skip_sigterm(&mut self, spec: &TaskSpec) {
        self.is_signalled = stop_signal(spec) == Signal::SIGTERM;
    }

    /// Whether time is left, and a process handles the stop signal and so may be saving.
    pub(super) fn has_savers(&self, spec: &TaskSpec, task: &[Process]) -> bool {
        Instant::now() < self.until && task.iter().any(|it| stop::heeds(it, stop_signal(spec)))
    }

    /// Descriptors that become readable when [`Self::advance`] has something to do.
    pub(super) fn awaited(&self) -> impl Iterator<Item = &OwnedFd> {
        self.asked.iter().map(|(_, process)| process)
    }

    /// Starts the next round once all processes of the last one have exited. `living`: the task's
    /// processes. `held`: a process that must stay suspended.
    pub(super) fn advance(
        &mut self,
        spec: &TaskSpec,
        filters: &Filters,
        held: Option<i32>,
        living: impl Fn() -> Vec<Process>,
    ) {
        if self.is_signalled {
            return;
        }
        let signal = stop_signal(spec);
        let reads_pipe = |process: &Process| filters.is_filter(process);
        if spec.slurm.is_some() {
            // Slurm's rule has one round.
            if !std::mem::take(&mut self.open).is_empty() {
                let mut all = slurm_signals::without_srun(living());
                all.retain(|process| Some(process.pid) != held);
                signal_all(&all, Signal::SIGCONT);
                // Without its filter, a program would die of a broken pipe while it saves.
                all.retain(|process| !stop::is_filter(process, reads_pipe));
                signal_all(&all, signal);
            }
            return;
        }
        let mut has_failed = false;
        self.asked.retain(|(pid, process)| {
            let has_ended = sys::pidfd_has_ended(process.as_fd());
            has_failed |= has_ended && ranks::wait_status(*pid) != Some(0);
            !has_ended
        });
        if spec.has_ranks && self.asked.len() <= 1 && stop::is_only_torchrun(&living()) {
            self.until = self.until.min(Instant::now() + IDLE_GRACE);
        }
        if !self.asked.is_empty() {
            if has_failed {
                self.suspend_torchruns();
            }
            return;
        }
        let task = shells::name_scripts(living());
        let is_open = |process: &Process| self.open.contains(&identity(process));
        let mut turn = stop::next(&task, signal, is_open, reads_pipe);
        let with_trap = turn.iter().filter(|it| stop::has_trap(it, signal));
        let writers: Vec<Process> = with_trap
            .flat_map(|shell| shells::leftover_writers(shell, &task))
            .collect();
        for writer in writers {
            if is_open(&writer) && !contains(&turn, &writer) {
                turn.push(writer);
            }
        }
        let (waiting, running): (Vec<Process>, Vec<Process>) =
            (stop::shells_above(&task, &turn, signal).into_iter())
                .partition(|it| contains(&self.shells, it) || shells::can_suspend(it, &task));
        signal_all(&waiting, Signal::SIGSTOP);
        let pipes = running.iter().flat_map(|it| shells::hold_inputs(it, &task));
        let pipes = pipes.take(PIPES_MAX).collect();
        for process in &turn {
            self.open.remove(&identity(process));
            // The descriptor first: afterwards the start time proves whose it is.
            if let Ok(descriptor) = sys::pidfd_open(process.pid)
                && processes::is_alive(process.pid, process.start)
                && sys::pidfd_send_signal(descriptor.as_fd(), signal as i32).is_ok()
            {
                self.asked.push((process.pid, descriptor));
            }
        }
        // A suspended process could not exit. The others do not get SIGCONT, because mpirun would
        // print a message about it.
        let suspended = task.iter().filter(|process| process.state == 'T');
        let mut suspended: Vec<Process> = suspended.copied().collect();
        // Their SIGSTOP may still be pending.
        suspended.extend(
            task.iter()
                .filter(|it| contains(&self.torchruns, it) || contains(&self.shells, it)),
        );
        suspended.retain(|it| !contains(&waiting, it) && Some(it.pid) != held);
        self.shells = waiting;
        // Only now, so that a shell of this round has its signal before the end of its input.
        self.pipes = pipes;
        signal_all(&suspended, Signal::SIGCONT);
        if self.asked.is_empty() {
            // The round is already over, so no exit would wake the shim to resume them.
            signal_all(&std::mem::take(&mut self.shells), Signal::SIGCONT);
            self.pipes.clear();
        }
        self.torchruns = stop::torchruns_above(&task, &turn);
        if spec.has_ranks && !is_on_master(spec) && !self.asked.is_empty() {
            self.suspend_torchruns();
        }
    }

    fn suspend_torchruns(&mut self) {
        self.torchruns
            .retain(|process| processes::is_alive(process.pid, process.start));
        signal_all(&self.torchruns, Signal::SIGSTOP);
    }
}

pub(super) fn is_on_master(spec: &TaskSpec) -> bool {
    let is_master = spec.env.get("AZ_BATCHAI_IS_CURRENT_NODE_MASTER");
    is_master.is_none_or(|value| value != "false")
}

fn stop_signal(spec: &TaskSpec) -> Signal {
    let signal = spec.stop_signal.and_then(|n| Signal::try_from(n).ok());
    signal.unwrap_or(Signal::SIGTERM)
}

fn contains(all: &[Process], process: &Process) -> bool {
    all.iter().any(|it| identity(it) == identity(process))
}

fn identity(process: &Process) -> (i32, u64) {
    (process.pid, process.start)
}
