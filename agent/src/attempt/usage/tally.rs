//! Aggregates samples into the average and peak usage of each job. Pure: [`super`] takes the
//! samples.

use std::collections::{BTreeMap, VecDeque};

use crate::layout::AttemptKey;
use crate::node::inventory::gpus::GpuLoad;

/// Looks that averages go back to.
const KEPT: usize = 90;

/// One sample of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sample {
    /// Process id and start: an id may be used again.
    pub(super) process: (i32, u64),
    /// CPU time since the process started.
    pub(super) cpu_ms: u64,
}

/// One sample of an attempt.
#[derive(Debug, Clone, Default)]
pub(super) struct Usage {
    pub(super) processes: Vec<Sample>,
    /// CPU time of the exited children of these processes.
    pub(super) reaped_ms: u64,
    /// Memory without the page cache. Shared pages count once.
    pub(super) memory_bytes: u64,
}

/// One sample of the host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Totals {
    /// Busy time of all CPUs since the boot.
    pub(super) cpu_ms: u64,
    /// Memory that is not available to programs.
    pub(super) memory_bytes: u64,
}

/// The aggregate of all samples.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// When the host was looked at last, by a clock that never goes back.
    at_ms: Option<u64>,
    totals: Totals,
    /// Recently busy CPUs.
    pub(super) cpus: f64,
    attempts: BTreeMap<AttemptKey, AttemptUsage>,
    gpus: BTreeMap<String, Idle>,
}

/// What one attempt uses.
#[derive(Debug, Clone, Default)]
pub(super) struct AttemptUsage {
    known: BTreeMap<(i32, u64), u64>,
    recent: VecDeque<f64>,
    /// CPU time of the processes and their exited children in the last sample.
    tree_ms: u64,
    /// CPU time of all processes that were seen.
    pub(super) cpu_ms: u64,
    /// Recently busy CPUs.
    pub(super) cpus: f64,
    /// Memory now.
    pub(super) memory_bytes: u64,
    /// The highest sample.
    pub(super) peak_memory_bytes: u64,
    pub(super) processes: usize,
}

/// Since when a GPU has had nothing to do.
#[derive(Debug, Clone, Copy, Default)]
struct Idle(Option<u64>);

impl AttemptUsage {
    /// Busy CPUs, averaged over the last 15 minutes.
    pub(super) fn average_cpus(&self) -> f64 {
        let count = self.recent.len().max(1);
        #[allow(clippy::cast_precision_loss, reason = "at most 90")]
        let count = count as f64;
        self.recent.iter().sum::<f64>() / count
    }

    fn take(&mut self, usage: &Usage, passed_ms: Option<u64>) {
        let samples = &usage.processes;
        let mut used_ms = 0;
        let mut known = BTreeMap::new();
        for sample in samples {
            let before = self.known.get(&sample.process).copied().unwrap_or(0);
            used_ms += sample.cpu_ms.saturating_sub(before);
            known.insert(sample.process, sample.cpu_ms);
        }
        // Includes processes that started and exited between two samples, but falls when a whole
        // task exits.
        let tree_ms = known.values().sum::<u64>() + usage.reaped_ms;
        used_ms = used_ms.max(tree_ms.saturating_sub(self.tree_ms));
        self.tree_ms = tree_ms;
        // The first sample does not show when the CPU time was used.
        if let Some(passed_ms) = passed_ms.filter(|_| !self.known.is_empty()) {
            self.cpus = ratio(used_ms, passed_ms);
            self.recent.push_back(self.cpus);
            if self.recent.len() > KEPT {
                self.recent.pop_front();
            }
        }
        self.known = known;
        self.cpu_ms += used_ms;
        self.processes = samples.len();
        self.memory_bytes = usage.memory_bytes;
        self.peak_memory_bytes = self.peak_memory_bytes.max(self.memory_bytes);
    }
}

impl Tally {
    /// Adds a sample of the host and of all its attempts.
    pub(super) fn take(&mut self, at_ms: u64, totals: Totals, attempts: Vec<(AttemptKey, Usage)>) {
        let passed_ms = self.at_ms.map(|before| at_ms.saturating_sub(before));
        if let Some(passed_ms) = passed_ms {
            let used_ms = totals.cpu_ms.saturating_sub(self.totals.cpu_ms);
            self.cpus = ratio(used_ms, passed_ms);
        }
        self.totals = totals;
        self.at_ms = Some(at_ms);
        let mut before = std::mem::take(&mut self.attempts);
        for (key, usage) in attempts {
            let mut used = before.remove(&key).unwrap_or_default();
            used.take(&usage, passed_ms);
            self.attempts.insert(key, used);
        }
    }

    /// Takes in how busy the GPUs are.
    pub(super) fn take_gpus(&mut self, at_ms: u64, loads: &[GpuLoad]) {
        let before = std::mem::take(&mut self.gpus);
        self.gpus = loads
            .iter()
            .map(|load| {
                let since = before.get(&load.uuid).and_then(|idle| idle.0);
                let idle = (load.busy_percent == 0).then(|| since.unwrap_or(at_ms));
                (load.uuid.clone(), Idle(idle))
            })
            .collect();
    }

    /// How long a GPU has been idle.
    pub(super) fn idle_ms(&self, uuid: &str, now_ms: u64) -> Option<u64> {
        let since = self.gpus.get(uuid)?.0?;
        Some(now_ms.saturating_sub(since))
    }

    /// Memory of the host that is in use.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.totals.memory_bytes
    }

    /// CPUs, memory and processes of all attempts.
    pub(super) fn sums(&self) -> (f64, u64, usize) {
        let all = self.attempts.values();
        all.fold((0.0, 0, 0), |(cpus, memory, processes), used| {
            (
                cpus + used.cpus,
                memory + used.memory_bytes,
                processes + used.processes,
            )
        })
    }

    pub(super) fn of(&self, key: &AttemptKey) -> Option<&AttemptUsage> {
        self.attempts.get(key)
    }
}

#[allow(
    clippy::cast_precision_loss,
    reason = "a share of time needs no more digits"
)]
fn ratio(part_ms: u64, whole_ms: u64) -> f64 {
    part_ms as f64 / whole_ms.max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(uid: &str) -> AttemptKey {
        AttemptKey::new(uid, 1)
    }

    fn usage(processes: &[(i32, u64)], memory_bytes: u64) -> Usage {
        let sample = |&(pid, cpu_ms): &(i32, u64)| Sample {
            process: (pid, 1),
            cpu_ms,
        };
        Usage {
            processes: processes.iter().map(sample).collect(),
            reaped_ms: 0,
            memory_bytes,
        }
    }

    fn totals(cpu_ms: u64) -> Totals {
        Totals {
            cpu_ms,
            memory_bytes: 1_000,
        }
    }

    #[test]
    fn cpu_time_counts_from_the_second_sample_and_peak_memory_is_kept() {
        let mut tally = Tally::default();
        let first = usage(&[(1, 50_000), (2, 0)], 160);
        tally.take(0, totals(0), vec![(key("a"), first)]);
        let used = tally.of(&key("a")).unwrap();
        assert_eq!(
            (used.cpus, used.memory_bytes, used.processes),
            (0.0, 160, 2)
        );
        // Process 2 has ended, 3 is new: all of its time was since the last look.
        let second = usage(&[(1, 65_000), (3, 5_000)], 50);
        tally.take(10_000, totals(30_000), vec![(key("a"), second)]);
        let used = tally.of(&key("a")).unwrap();
        assert_eq!((used.cpus, tally.cpus), (2.0, 3.0));
        assert_eq!((used.memory_bytes, used.peak_memory_bytes), (50, 160));
        tally.take(20_000, totals(30_000), Vec::new());
        assert!(tally.of(&key("a")).is_none());
    }

    #[test]
    fn the_cpu_time_of_an_exited_child_counts_once() {
        let mut tally = Tally::default();
        tally.take(
            0,
            totals(0),
            vec![(key("a"), usage(&[(1, 0), (2, 4_000)], 1))],
        );
        let later = Usage {
            reaped_ms: 9_000,
            ..usage(&[(1, 0)], 1)
        };
        tally.take(10_000, totals(0), vec![(key("a"), later)]);
        let used = tally.of(&key("a")).unwrap();
        assert_eq!((used.cpus, used.cpu_ms), (0.5, 9_000));
    }

    #[test]
    fn averages_are_kept_for_a_quarter_of_an_hour() {
        let mut tally = Tally::default();
        for look in 0..=200_u64 {
            // Two CPUs for the first half, then none.
            let cpu_ms = look.min(100) * 20_000;
            let seen = vec![(key("a"), usage(&[(1, cpu_ms)], 1))];
            tally.take(look * 10_000, totals(0), seen);
        }
        let used = tally.of(&key("a")).unwrap();
        assert_eq!((used.recent.len(), used.average_cpus()), (KEPT, 0.0));
    }

    #[test]
    fn a_gpu_is_idle_since_it_was_first_seen_without_work() {
        let mut tally = Tally::default();
        let load = |busy_percent| GpuLoad {
            uuid: "g".to_owned(),
            busy_percent,
            ..GpuLoad::default()
        };
        tally.take_gpus(0, &[load(70)]);
        assert_eq!(tally.idle_ms("g", 10), None);
        tally.take_gpus(60, &[load(0)]);
        tally.take_gpus(120, &[load(0)]);
        assert_eq!(tally.idle_ms("g", 130), Some(70));
        tally.take_gpus(180, &[load(1)]);
        assert_eq!(tally.idle_ms("g", 200), None);
        assert_eq!(tally.idle_ms("other", 200), None);
    }
}
