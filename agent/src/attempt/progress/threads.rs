//! Follows what the kernel counts for each thread of an attempt: CPU time, wake-ups, reads and
//! writes.

use std::collections::BTreeMap;

use trainyard_runtime::proc;

/// Most threads of one process.
const THREADS_MAX: usize = 512;
/// A thread is busy from this part of a CPU. A clock tick is 10 ms.
const BUSY_PERCENT: u64 = 8;
pub(super) const TICK_MS: u64 = 10;
/// A thread is established once the ranks have worked beside it in this many samples.
const ESTABLISHED: u32 = 3;
/// A thread runs steadily once it has run in this many samples in a row.
const STEADY: u8 = 4;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Counters {
    pub(super) pid: i32,
    pub(super) id: i32,
    pub(super) start: u64,
    pub(super) is_runnable: bool,
    /// It is a main thread, and waits for the exit of a child or on a pipe.
    pub(super) awaits_process: bool,
    pub(super) ticks: u64,
    pub(super) switches: u64,
    pub(super) read: u64,
    pub(super) written: u64,
}

/// The threads of a process. Blocks.
pub(super) fn read(pid: i32) -> Vec<Counters> {
    let counters = |id: i32| {
        let file = |name| proc::text(format_args!("{pid}/task/{id}/{name}")).ok();
        let stat = proc::stat(format_args!("{pid}/task/{id}"))?;
        let named = file("status")? + &file("io").unwrap_or_default();
        let count = |name| proc::number(&named, name).unwrap_or(0);
        let channel = (id == pid)
            .then(|| file("wchan"))
            .flatten()
            .unwrap_or_default();
        Some(Counters {
            pid,
            id,
            start: stat.starttime,
            is_runnable: stat.state == 'R',
            awaits_process: channel == "do_wait" || channel.contains("pipe_"),
            ticks: stat.utime + stat.stime,
            switches: count("voluntary_ctxt_switches:") + count("nonvoluntary_ctxt_switches:"),
            read: count("rchar:"),
            written: count("wchar:"),
        })
    };
    let entries = std::fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    ids.take(THREADS_MAX).filter_map(counters).collect()
}

/// What one thread did between the last two samples.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Thread {
    counters: Counters,
    /// In how many samples the ranks have worked beside it, and in how many of these it ran.
    age: u32,
    runs: u32,
    /// In how many samples in a row it has run.
    streak: u8,
    /// In how many samples it has run since the ranks last worked.
    pub(super) wakes: u8,
    /// The time between the two samples.
    pub(super) elapsed_ms: u64,
    pub(super) is_new: bool,
    pub(super) has_run: bool,
    pub(super) has_read: bool,
    pub(super) is_busy: bool,
    /// It was busy in the sample before, too. A monitor is busy only for a moment.
    pub(super) stays_busy: bool,
    /// For how many more samples its last write counts. Output may reach the log later, as through
    /// `tee`.
    writes: u8,
    /// For how long it has not run.
    pub(super) asleep_ms: u64,
}

impl Thread {
    pub(super) fn id(&self) -> i32 {
        self.counters.id
    }

    pub(super) fn is_main(&self) -> bool {
        self.counters.id == self.counters.pid
    }

    pub(super) fn awaits_process(&self) -> bool {
        self.counters.awaits_process
    }

    pub(super) fn has_written(&self) -> bool {
        self.writes > 0
    }

    /// Whether it ran beside the job's work for a while, as a monitor does. A thread that mostly
    /// slept then and runs steadily now has been given work.
    pub(super) fn is_established(&self) -> bool {
        let has_woken = self.streak >= STEADY && self.runs <= self.age / 3;
        self.age >= ESTABLISHED && !has_woken
    }
}

/// The threads of one attempt, by process and thread ID. Pure.
#[derive(Debug, Default)]
pub(super) struct Threads(BTreeMap<(i32, i32), Thread>);

impl Threads {
    pub(super) fn advance(&mut self, all: Vec<Counters>, elapsed_ms: u64) {
        let next = |now: Counters| {
            let known = self
                .0
                .get(&(now.pid, now.id))
                .filter(|known| known.counters.start == now.start);
            let before = known.copied().unwrap_or_default();
            let old = before.counters;
            let used_ms = now.ticks.saturating_sub(old.ticks) * TICK_MS;
            // A thread that waits for a CPU is busy, however little it gets.
            let is_busy = used_ms * 100 >= elapsed_ms.max(250) * BUSY_PERCENT
                || now.is_runnable && old.is_runnable;
            let has_run = now != old || now.is_runnable;
            let thread = Thread {
                counters: now,
                age: before.age,
                runs: before.runs,
                wakes: before.wakes.saturating_add(has_run.into()),
                streak: if has_run {
                    before.streak.saturating_add(1)
                } else {
                    0
                },
                elapsed_ms,
                is_new: known.is_none(),
                has_run,
                has_read: now.read > old.read,
                is_busy,
                stays_busy: is_busy && before.is_busy,
                writes: if now.written > old.written {
                    2
                } else {
                    before.writes.saturating_sub(1)
                },
                asleep_ms: if has_run {
                    0
                } else {
                    before.asleep_ms + elapsed_ms
                },
            };
            ((now.pid, now.id), thread)
        };
        self.0 = all.into_iter().map(next).collect();
    }

    /// The ranks have worked beside all present threads.
    pub(super) fn age(&mut self) {
        for thread in self.0.values_mut() {
            thread.wakes = 0;
            thread.age = thread.age.saturating_add(1);
            thread.runs = thread.runs.saturating_add(thread.has_run.into());
        }
    }

    pub(super) fn of(&self, pid: i32) -> impl Iterator<Item = &Thread> {
        self.0
            .range((pid, i32::MIN)..=(pid, i32::MAX))
            .map(|(_, thread)| thread)
    }

    pub(super) fn main(&self, pid: i32) -> Option<&Thread> {
        self.get(pid, pid)
    }

    pub(super) fn get(&self, pid: i32, id: i32) -> Option<&Thread> {
        self.0.get(&(pid, id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_real_thread_that_waits_does_not_run_and_one_that_computes_is_busy() {
        let pid = i32::try_from(std::process::id()).unwrap();
        let mut sleeper = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        let asleep = i32::try_from(sleeper.id()).unwrap();
        let (own, mut threads) = (nix::unistd::gettid().as_raw(), Threads::default());
        let has_settled = (0..500).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(20));
            threads.advance([read(pid), read(asleep)].concat(), 20);
            !threads.main(asleep).unwrap().has_run
        });
        sleeper.kill().unwrap();
        sleeper.wait().unwrap();
        assert!(has_settled);
        let reader = threads.of(pid).find(|thread| thread.id() == own).unwrap();
        assert!(reader.is_busy && reader.has_read && !reader.is_new);
    }
}
