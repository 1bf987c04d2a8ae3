//! The metrics of a replay: job times, GPU utilisation, and fairness between teams.
//!
//! Utilisation is counted only while jobs arrive, because afterwards the cluster just empties.
//! Nothing here depends on the policy.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use serde_json::{Value, json};

use super::jobs::{TraceJob, Workload};
use crate::stats::{Samples, round};

/// Shorter run times count as this when a wait is set against them, in seconds: a minute is no
/// matter to anybody.
const BRIEF_S: f64 = 60.0;

/// A job that runs longer than this is a long one, in seconds.
const LONG_S: f64 = 600.0;

/// The results of one replay.
#[derive(Debug, Clone, Default)]
pub(crate) struct Figures {
    /// How long each job was there without getting on, in seconds, in order of their ends.
    pub(crate) waits_s: Vec<f64>,
    /// How long each look for something to start took.
    pub(crate) looks: Vec<Duration>,
    completions_s: Vec<f64>,
    long_waits_s: Vec<f64>,
    /// How long each submission waited until one of its jobs started, in seconds, by the position
    /// of its first job, with that job's GPUs.
    first_starts_s: BTreeMap<usize, (u32, f64)>,
    preemptions: u64,
    /// Of each team: jobs, and the sum of the shares of their time in which they got on.
    teams: HashMap<String, (u32, f64)>,
    /// Waits in seconds by GPUs of the job, rounded up to a power of two, and by user.
    waits_by_gpus: BTreeMap<u32, Vec<f64>>,
    waits_by_user: BTreeMap<String, Vec<f64>>,
    /// Errors of estimated starts, in seconds.
    pub(crate) estimate_errors_s: Vec<f64>,
    gpus_per_node: u32,
    free: Vec<u32>,
    free_gpus: u64,
    /// Free GPUs of nodes that are used in part.
    split_gpus: u64,
    /// Jobs that wait, by GPUs.
    waiting: BTreeMap<u32, u32>,
    now_ms: u64,
    /// When the last job arrives.
    until_ms: u64,
    /// GPU-milliseconds.
    used: f64,
    split: f64,
    idle_in_vain: f64,
}

impl Figures {
    /// For a cluster on which nothing runs.
    pub(crate) fn new(nodes: u32, gpus_per_node: u32, work: &Workload) -> Self {
        Self {
            gpus_per_node,
            free: vec![gpus_per_node; nodes as usize],
            free_gpus: u64::from(nodes) * u64::from(gpus_per_node),
            until_ms: work.jobs.last().map_or(0, |job| job.arrives_ms),
            ..Self::default()
        }
    }

    fn gpus(&self) -> f64 {
        self.free.len() as f64 * f64::from(self.gpus_per_node)
    }

    /// Counts the time that has passed since the last event.
    pub(crate) fn pass_to(&mut self, now_ms: u64) {
        let passed = now_ms.min(self.until_ms).saturating_sub(self.now_ms) as f64;
        self.now_ms = now_ms;
        let free = self.free_gpus as f64;
        self.used += (self.gpus() - free) * passed;
        self.split += self.split_gpus as f64 * passed;
        if self
            .waiting
            .keys()
            .next()
            .is_some_and(|least| u64::from(*least) <= self.free_gpus)
        {
            self.idle_in_vain += free * passed;
        }
    }

    /// A job is in the queue.
    pub(crate) fn waits(&mut self, job: &TraceJob) {
        *self.waiting.entry(job.gpus()).or_default() += 1;
    }

    /// It holds GPUs.
    pub(crate) fn starts(&mut self, job: &TraceJob, parts: &[(usize, u32)]) {
        if let Some(count) = self.waiting.get_mut(&job.gpus()) {
            *count -= 1;
            if *count == 0 {
                self.waiting.remove(&job.gpus());
            }
        }
        for (node, gpus) in parts {
            self.set_free(*node, self.free[*node] - gpus);
        }
    }

    /// A job of the submission that began with `first` has started.
    pub(crate) fn serves(&mut self, first: &TraceJob, now_ms: u64) {
        let wait_s = (now_ms - first.arrives_ms) as f64 / 1e3;
        self.first_starts_s
            .entry(first.submission)
            .or_insert((first.gpus(), wait_s));
    }

    /// The GPU time of a stopped trial does not count as used.
    pub(crate) fn discard(&mut self, job: &TraceJob, since_ms: u64) {
        let ran_ms = self.now_ms.min(self.until_ms).saturating_sub(since_ms);
        self.used -= f64::from(job.gpus()) * ran_ms as f64;
    }

    /// It is in the queue again.
    pub(crate) fn preempted(&mut self, job: &TraceJob, parts: &[(usize, u32)]) {
        self.preemptions += 1;
        self.release(parts);
        self.waits(job);
    }

    /// It is done.
    pub(crate) fn ends(&mut self, job: &TraceJob, parts: &[(usize, u32)], now_ms: u64) {
        self.release(parts);
        let completion_s = (now_ms - job.arrives_ms) as f64 / 1e3;
        let run_s = job.runs_ms as f64 / 1e3;
        self.completions_s.push(completion_s);
        let wait_s = (completion_s - run_s).max(0.0);
        self.waits_s.push(wait_s);
        self.long_waits_s.extend((run_s > LONG_S).then_some(wait_s));
        self.waits_by_gpus
            .entry(job.gpus().next_power_of_two())
            .or_default()
            .push(wait_s);
        self.waits_by_user
            .entry(job.team.clone())
            .or_default()
            .push(wait_s);
        let (jobs, sum) = self.teams.entry(job.team.clone()).or_default();
        *jobs += 1;
        *sum += run_s.max(BRIEF_S) / completion_s.max(BRIEF_S);
    }

    fn release(&mut self, parts: &[(usize, u32)]) {
        for (node, gpus) in parts {
            self.set_free(*node, self.free[*node] + gpus);
        }
    }

    fn set_free(&mut self, node: usize, now: u32) {
        let whole = self.gpus_per_node;
        let split = |free: u32| if free < whole { u64::from(free) } else { 0 };
        let before = std::mem::replace(&mut self.free[node], now);
        self.free_gpus = self.free_gpus + u64::from(now) - u64::from(before);
        self.split_gpus = self.split_gpus + split(now) - split(before);
    }

    /// The longest wait, in seconds.
    pub(crate) fn longest_wait_s(&self) -> f64 {
        self.waits_s.iter().copied().fold(0.0, f64::max)
    }

    /// How evenly teams are served (Jain's index): 1 if the jobs of all get on for the same share
    /// of their time, and one divided by the number of teams if those of only one do.
    fn fairness(&self) -> f64 {
        let shares: Vec<f64> = self
            .teams
            .values()
            .map(|(jobs, sum)| sum / f64::from(*jobs))
            .collect();
        let (sum, squares) = shares
            .iter()
            .fold((0.0, 0.0), |(a, b), share| (a + share, b + share * share));
        if squares > 0.0 {
            sum * sum / (shares.len() as f64 * squares)
        } else {
            1.0
        }
    }

    /// The report. `patience_s`: a job that waited longer was starved.
    pub(crate) fn report(&self, patience_s: f64) -> Value {
        let (completions, waits) = (sorted(&self.completions_s), sorted(&self.waits_s));
        let errors = sorted(&self.estimate_errors_s);
        let looks: Samples = self.looks.iter().copied().collect();
        let capacity = (self.gpus() * self.until_ms as f64).max(1.0);
        let estimate = |value: f64| {
            if errors.is_empty() {
                Value::Null
            } else {
                round(value).into()
            }
        };
        let mut by_gpus: BTreeMap<u32, Vec<f64>> = BTreeMap::new();
        for (gpus, wait_s) in self.first_starts_s.values() {
            by_gpus
                .entry(gpus.next_power_of_two())
                .or_default()
                .push(*wait_s);
        }
        let first_starts: Vec<f64> = by_gpus.values().flatten().copied().collect();
        json!({
            "mean_first_start_s": round(mean(&first_starts)),
            "first_starts_by_gpus": by_group(&by_gpus),
            "long_jobs_wait_s": round(mean(&self.long_waits_s)),
            "mean_completion_s": round(mean(&completions)),
            "median_completion_s": round(percentile(&completions, 50)),
            "p95_completion_s": round(percentile(&completions, 95)),
            "p99_completion_s": round(percentile(&completions, 99)),
            "mean_wait_s": round(mean(&waits)),
            "median_wait_s": round(percentile(&waits, 50)),
            "p95_wait_s": round(percentile(&waits, 95)),
            "p99_wait_s": round(percentile(&waits, 99)),
            "max_wait_s": round(self.longest_wait_s()),
            "waits_by_gpus": by_group(&self.waits_by_gpus),
            "waits_by_user": by_group(&self.waits_by_user),
            "starved": waits.iter().filter(|wait| **wait > patience_s).count(),
            "utilisation": round(self.used / capacity),
            "fragmentation": round(self.split / capacity),
            "idle_though_wanted": round(self.idle_in_vain / capacity),
            "fairness": round(self.fairness()),
            "preemptions": self.preemptions,
            "estimate_error_median_s": estimate(percentile(&errors, 50)),
            "estimate_error_p95_s": estimate(percentile(&errors, 95)),
            "estimates": errors.len(),
            "jobs": completions.len(),
            "looks": looks.len(),
            "look_p50_ms": looks.percentile_ms(50),
            "look_p99_ms": looks.percentile_ms(99),
        })
    }
}

/// The waits of each group. The keys differ from those of the whole report, so that a search for
/// one of those finds it once.
fn by_group<K: ToString>(groups: &BTreeMap<K, Vec<f64>>) -> Value {
    let groups = groups.iter().map(|(key, waits)| {
        let waits = sorted(waits);
        let figures = json!({
            "count": waits.len(),
            "mean_s": round(mean(&waits)),
            "p95_s": round(percentile(&waits, 95)),
            "max_s": round(percentile(&waits, 100)),
        });
        (key.to_string(), figures)
    });
    Value::Object(groups.collect())
}

fn sorted(values: &[f64]) -> Vec<f64> {
    let mut values = values.to_vec();
    values.sort_by(f64::total_cmp);
    values
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len().max(1) as f64
}

/// Nearest rank; 0 without values.
fn percentile(sorted: &[f64], percent: usize) -> f64 {
    let rank = (sorted.len() * percent).div_ceil(100).max(1);
    sorted.get(rank - 1).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(team: &str, arrives_s: u64, runs_s: u64, gpus: u32) -> TraceJob {
        TraceJob {
            arrives_ms: arrives_s * 1_000,
            runs_ms: runs_s * 1_000,
            nodes: 1,
            gpus_per_node: gpus,
            team: team.into(),
            experiment: "e".into(),
            begins_experiment: true,
            limit_s: None,
            submission: arrives_s as usize,
            lot: 0,
        }
    }

    #[test]
    fn times_and_use_are_counted_from_event_to_event() {
        let jobs = vec![
            job("a", 0, 100, 2),
            job("b", 0, 100, 4),
            job("a", 200, 100, 1),
        ];
        let work = Workload {
            jobs: jobs.clone(),
            left_out: 0,
            stretch: 1.0,
            has_real_limits: false,
        };
        let mut figures = Figures::new(1, 4, &work);
        figures.waits(&jobs[0]);
        figures.waits(&jobs[1]);
        figures.starts(&jobs[0], &[(0, 2)]);
        figures.pass_to(100_000);
        figures.ends(&jobs[0], &[(0, 2)], 100_000);
        figures.starts(&jobs[1], &[(0, 4)]);
        figures.serves(&jobs[0], 30_000);
        figures.serves(&jobs[0], 100_000);
        figures.pass_to(200_000);
        figures.ends(&jobs[1], &[(0, 4)], 200_000);
        let report = figures.report(99.0);
        assert_eq!(report["mean_completion_s"], 150.0);
        assert_eq!(report["max_wait_s"], 100.0);
        assert_eq!(report["mean_first_start_s"], 30.0);
        assert_eq!(report["waits_by_gpus"]["4"]["max_s"], 100.0);
        assert_eq!(report["waits_by_user"]["a"]["mean_s"], 0.0);
        assert_eq!(report["starved"], 1);
        assert_eq!(report["utilisation"], 0.75);
        assert_eq!(report["fragmentation"], 0.25);
        assert_eq!(
            report["idle_though_wanted"], 0.0,
            "4 GPUs were wanted and 2 free"
        );
        // Shares of 1 and a half.
        assert_eq!(report["fairness"], 0.9);
        assert_eq!(report["estimate_error_median_s"], Value::Null);
    }
}
