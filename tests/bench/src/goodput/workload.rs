//! The jobs, faults and timeouts of a run, from its seed. Pure. Times are in minutes of a ten-hour day, which a run compresses.

use std::time::Duration;

pub(super) const NODES: usize = 4;
pub(super) const GPUS: u32 = 8;
pub(super) const USERS: [&str; 3] = ["alice", "bob", "carol"];
pub(super) const DAY: u32 = 600;

/// Both schedulers' default for a silent node, and the usual interval of a health check.
pub(super) const NODE_TIMEOUT: u32 = 5;
const HEALTH_INTERVAL: u32 = 5;
pub(super) const STALL_TIMEOUT: u32 = 15;
pub(super) const IDLE_TIMEOUT: u32 = 30;

const STEPS_PER_MINUTE: u32 = 4;
const CHECKPOINT_INTERVAL: u32 = 10;
/// More work than the nodes can do, so that jobs are always waiting.
const TRAINERS: usize = 28;
/// The idle job is a notebook that was requested for a working day.
const IDLE_LIMIT: u32 = 480;
const FAULT_LENGTH: u32 = 60;

/// How a job behaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Plain,
    /// Silent, with idle GPUs, at each start.
    Compile,
    /// Silent for twice the stall timeout, while it reads data.
    Evaluate,
    /// Silent, with idle GPUs, while it writes.
    Save,
    /// Holds a node and does nothing.
    Idle,
}

/// A job of one whole node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Job {
    pub(super) name: String,
    /// Index into [`USERS`].
    pub(super) user: usize,
    pub(super) kind: Kind,
    minutes: u32,
    /// The minute of its work at which it hangs, once.
    pub(super) hangs_at: Option<u32>,
}

/// What is wrong with a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trouble {
    BadNode,
    FullDisk,
    DeadHost,
}

/// A period in which a node is unhealthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fault {
    pub(super) trouble: Trouble,
    pub(super) node: usize,
    pub(super) from: u32,
    pub(super) until: u32,
}

/// Everything that both schedulers get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Workload {
    /// In the order of submission.
    pub(super) jobs: Vec<Job>,
    /// In order of time, without overlap.
    pub(super) faults: Vec<Fault>,
    length: Duration,
}

impl Job {
    /// Users request twice the time that a job needs.
    pub(super) fn limit(&self) -> u32 {
        match self.kind {
            Kind::Idle => IDLE_LIMIT,
            _ => 2 * self.minutes,
        }
    }
}

impl Workload {
    pub(super) fn new(seed: u64, length: Duration) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let kinds = [Kind::Plain, Kind::Compile, Kind::Evaluate, Kind::Save];
        let mut jobs: Vec<Job> = (0..TRAINERS)
            .map(|index| Job {
                name: format!("train-{index}"),
                user: random.usize(..USERS.len()),
                kind: kinds[index % kinds.len()],
                minutes: random.u32(90..=180),
                hangs_at: None,
            })
            .collect();
        // Between the silent phases.
        jobs[random.usize(..NODES)].hangs_at = Some(random.u32(15..45));
        let notebook = Job {
            name: "notebook".to_owned(),
            user: random.usize(..USERS.len()),
            kind: Kind::Idle,
            minutes: 0,
            hangs_at: None,
        };
        jobs.insert(random.usize(NODES..2 * NODES), notebook);
        let mut troubles = [Trouble::BadNode, Trouble::FullDisk, Trouble::DeadHost];
        random.shuffle(&mut troubles);
        let faults = [100, 260, 420]
            .into_iter()
            .zip(troubles)
            .map(|(earliest, trouble)| {
                let from = earliest + random.u32(..80);
                Fault {
                    trouble,
                    node: random.usize(..NODES),
                    from,
                    until: from + FAULT_LENGTH,
                }
            });
        Self {
            faults: faults.collect(),
            jobs,
            length,
        }
    }

    /// How long so many minutes of the day take in this run.
    pub(super) fn scaled(&self, minutes: u32) -> Duration {
        self.length * minutes / DAY
    }

    /// The same in whole seconds, rounded up.
    pub(super) fn seconds(&self, minutes: u32) -> u32 {
        u32::try_from(self.scaled(minutes).as_millis().div_ceil(1_000)).unwrap_or(u32::MAX)
    }

    /// Seconds after which a silent node is given up. Below four, a busy machine would lose healthy nodes.
    pub(super) fn node_timeout_s(&self) -> u32 {
        self.seconds(NODE_TIMEOUT).max(4)
    }

    /// Seconds between two health checks. With one in every second, Slurm would never ping its nodes, and none would return.
    pub(super) fn health_interval_s(&self) -> u32 {
        self.seconds(HEALTH_INTERVAL).max(3)
    }

    /// The steps that the healthy nodes could do in a run.
    pub(super) fn possible_steps(&self) -> u32 {
        let lost: u32 = self.faults.iter().map(|it| it.until - it.from).sum();
        (DAY * NODES as u32 - lost) * STEPS_PER_MINUTE
    }

    /// The arguments of `trainer.bash` after its root directory.
    pub(super) fn arguments(&self, job: &Job) -> String {
        let (kind, silent) = match job.kind {
            Kind::Plain => ("plain", 0),
            Kind::Compile => ("compile", 12),
            Kind::Evaluate => ("evaluate", 2 * STALL_TIMEOUT),
            Kind::Save => ("save", 10),
            Kind::Idle => ("idle", 0),
        };
        let [steps, checkpoint, silent] =
            [job.minutes, CHECKPOINT_INTERVAL, silent].map(|it| it * STEPS_PER_MINUTE);
        let hang = job
            .hangs_at
            .map_or(-1, |it| i64::from(it * STEPS_PER_MINUTE));
        let step_us = (self.scaled(1) / STEPS_PER_MINUTE).as_micros();
        format!(
            "{} {kind} {steps} {hang} {step_us} {checkpoint} {silent}",
            job.name
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_seed_gives_each_fault_once_and_more_work_than_the_nodes_can_do() {
        let of = |seed| Workload::new(seed, Duration::from_secs(120));
        for seed in 0..100 {
            let workload = of(seed);
            assert!(workload == of(seed) && workload != of(seed + 1));
            let count = |is: fn(&&Job) -> bool| workload.jobs.iter().filter(is).count();
            assert_eq!(count(|job| job.hangs_at.is_some()), 1);
            assert_eq!(count(|job| job.kind == Kind::Idle), 1);
            let [a, b, c] = workload.faults[..] else {
                panic!("{:?}", workload.faults);
            };
            assert!(a.until <= b.from && b.until <= c.from && c.until <= DAY);
            assert!(a.trouble != b.trouble && b.trouble != c.trouble && a.trouble != c.trouble);
            let minutes: u32 = workload.jobs.iter().map(|job| job.minutes).sum();
            assert!(minutes > (DAY + 180) * NODES as u32);
            assert_eq!(workload.possible_steps(), (2_400 - 180) * 4);
            assert_eq!(workload.seconds(IDLE_TIMEOUT), 6);
        }
    }
}
