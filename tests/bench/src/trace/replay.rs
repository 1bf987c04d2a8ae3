//! Runs the jobs of a trace on a simulated cluster, from event to event. It must never decide when
//! or where a job starts.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use prost_types::Timestamp;
use trainyard_core::placement;

use super::figures::Figures;
use super::jobs::{TraceJob, Workload};
use crate::error::{BenchError, Result};
use crate::policies::Policy;
use crate::site::{Happened, Site, Wanted};

/// When the simulated clocks begin: 2026-01-01, in milliseconds since 1970.
const BEGIN_MS: u64 = 1_767_225_600_000;
/// Jobs that end between two lines of progress, and between two looks for what the workspace no
/// longer keeps.
const PROGRESS: usize = 10_000;
const RETIRE: usize = 500;

/// Fewest estimates of a report, if so many jobs wait. Each is a walk through the queue, so they
/// are an even sample of at most twice as many.
const ESTIMATES: usize = 500;

/// The longest time limit with which a job may use the node of [`Policy::Debug`], in seconds.
const DEBUG_LIMIT_S: u64 = 1_800;

/// The cluster, and what preemption costs a job.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Conditions {
    pub(crate) nodes: u32,
    pub(crate) gpus_per_node: u32,
    /// A job saves what it has done so often, in milliseconds of its run time; 0: never.
    pub(crate) checkpoint_ms: u64,
    /// Whether a sample of the waiting jobs asks when it will start.
    pub(crate) has_estimates: bool,
}

/// What the replay knows of a job.
#[derive(Debug, Clone, Copy, Default)]
struct Progress {
    /// What is left of its run time.
    left_ms: u64,
    started_ms: u64,
    /// Times that it has started.
    starts: u32,
    /// When it was told that it would start, and how far off that was.
    estimate_ms: Option<u64>,
    error_ms: Option<u64>,
}

/// A replay in progress.
struct Replay<'a> {
    site: Site,
    jobs: &'a [TraceJob],
    progress: Vec<Progress>,
    /// When tasks end: time, job, and which of its starts is meant.
    ends: BinaryHeap<Reverse<(u64, u32, u32)>>,
    figures: Figures,
    /// The sample of the jobs that had to wait: one of `stride`, of `waited` so far.
    asked: Vec<usize>,
    stride: usize,
    waited: usize,
    checkpoint_ms: u64,
    policy: Policy,
    has_estimates: bool,
    /// Nodes of the main cluster.
    nodes: u32,
    has_debug_node: bool,
}

/// Replays the jobs under a policy.
pub(crate) fn replay(work: &Workload, conditions: &Conditions, policy: Policy) -> Result<Figures> {
    let Conditions {
        nodes,
        gpus_per_node,
        checkpoint_ms,
        has_estimates,
    } = *conditions;
    let left = |job: &TraceJob| Progress {
        left_ms: job.runs_ms,
        ..Progress::default()
    };
    let main = nodes - u32::from(policy == Policy::Debug && nodes > 1);
    let mut site = Site::new(main, gpus_per_node, policy.settings(), BEGIN_MS)?;
    if main < nodes {
        site.add_debug_node(gpus_per_node, policy.settings())?;
    }
    let mut replay = Replay {
        site,
        policy,
        has_estimates,
        nodes: main,
        has_debug_node: main < nodes,
        jobs: &work.jobs,
        progress: work.jobs.iter().map(left).collect(),
        ends: BinaryHeap::new(),
        figures: Figures::new(nodes, gpus_per_node, work),
        asked: Vec::new(),
        stride: 1,
        waited: 0,
        checkpoint_ms,
    };
    replay.run(policy.name())?;
    replay.figures.looks = std::mem::take(&mut replay.site.looks);
    let errors = replay
        .asked
        .iter()
        .filter_map(|job| replay.progress[*job].error_ms);
    replay.figures.estimate_errors_s = errors.map(|ms| ms as f64 / 1e3).collect();
    Ok(replay.figures)
}

impl Replay<'_> {
    fn run(&mut self, name: &str) -> Result<()> {
        let (mut arrived, mut ended) = (0, 0);
        let mut wakes_ms = None;
        loop {
            let arrival = self.jobs.get(arrived).map(|job| job.arrives_ms);
            let end = self.ends.peek().map(|Reverse((at, ..))| *at);
            let Some(now_ms) = arrival.into_iter().chain(end).min() else {
                break;
            };
            // Time alone may give placement something to do, but only while something waits.
            let now_ms = wakes_ms.map_or(now_ms, |at: u64| now_ms.min(at));
            self.figures.pass_to(now_ms);
            self.site.now_ms = BEGIN_MS + now_ms;
            let first = arrived;
            while let Some(job) = self
                .jobs
                .get(arrived)
                .filter(|job| job.arrives_ms <= now_ms)
            {
                self.arrive(arrived, job)?;
                arrived += 1;
            }
            while let Some(Reverse((_, job, start))) = self
                .ends
                .peek()
                .copied()
                .filter(|Reverse((at, ..))| *at <= now_ms)
            {
                self.ends.pop();
                // A start that was preempted has no end.
                if self.progress[job as usize].starts == start {
                    self.progress[job as usize].left_ms = 0;
                    self.site.exit(job)?;
                }
            }
            let asked = first..arrived;
            let before = ended;
            ended += self.settle(now_ms)?;
            for job in asked {
                self.ask(job);
            }
            if ended / RETIRE > before / RETIRE {
                self.site.retire()?;
            }
            if ended / PROGRESS > before / PROGRESS {
                eprintln!("{name}: {ended} of {} jobs", self.jobs.len());
            }
            wakes_ms = placement::next_change(&self.site.state, &self.site.time())
                .map(|at| ms_of(&at).saturating_sub(BEGIN_MS))
                .filter(|at| *at > now_ms);
        }
        match self.jobs.len() - ended {
            0 => Ok(()),
            left => Err(BenchError::new(format!(
                "{name}: {left} jobs wait, though nothing runs"
            ))),
        }
    }

    fn arrive(&mut self, number: usize, job: &TraceJob) -> Result<()> {
        if job.begins_experiment {
            self.site.add_experiment(&job.experiment)?;
        }
        self.site.submit(&Wanted {
            segment: 0,
            number: number as u32,
            experiment: &job.experiment,
            user: &job.team,
            // Beside a debug node, a job for the whole site does with the others.
            nodes: job.nodes.min(self.nodes),
            trial: self.is_tried(number),
            may_debug: self.has_debug_node
                && job.nodes == 1
                && job.limit_s.is_some_and(|limit| limit <= DEBUG_LIMIT_S),
            gpus_per_node: job.gpus_per_node,
            limit_s: job.limit_s,
        })?;
        self.figures.waits(job);
        Ok(())
    }

    fn is_tried(&self, number: usize) -> bool {
        let job = &self.jobs[number];
        job.submission == number && job.lot < self.policy.tried_percent()
    }

    /// Notes when a job that waits is told that it will start.
    fn ask(&mut self, number: usize) {
        let job = &self.jobs[number];
        if !self.has_estimates || self.progress[number].starts > 0 {
            return;
        }
        self.waited += 1;
        if !(self.waited - 1).is_multiple_of(self.stride) {
            return;
        }
        self.asked.push(number);
        if self.asked.len() == 2 * ESTIMATES {
            self.asked = self.asked.iter().copied().step_by(2).collect();
            self.stride *= 2;
        }
        let name = Site::job_name(&job.experiment, number as u32);
        let told = self
            .site
            .state
            .explain(&name, &BTreeSet::new(), &self.site.time())
            .and_then(|explanation| explanation.estimated_start?.time);
        self.progress[number].estimate_ms = told.map(|at| ms_of(&at).saturating_sub(BEGIN_MS));
    }

    /// Agents and placement go on until neither has anything to do. Gives the number of jobs that
    /// ended.
    fn settle(&mut self, now_ms: u64) -> Result<usize> {
        let (mut ended, _) = self.obey(now_ms)?;
        loop {
            self.site.plan()?;
            let (more, freed) = self.obey(now_ms)?;
            ended += more;
            if !freed {
                return Ok(ended);
            }
        }
    }

    /// Agents do what they are told. Gives the number of jobs that ended, and whether GPUs became
    /// free.
    fn obey(&mut self, now_ms: u64) -> Result<(usize, bool)> {
        let happened = self.site.settle()?;
        let ended = happened
            .iter()
            .filter(|happened| self.take(happened, now_ms))
            .count();
        let freed = happened
            .iter()
            .any(|happened| !matches!(happened, Happened::Started(..)));
        Ok((ended, freed))
    }

    /// Keeps account of what happened to a job. Returns whether it ended.
    fn take(&mut self, happened: &Happened, now_ms: u64) -> bool {
        match happened {
            Happened::Started(number, parts) => {
                let (job, progress) = (
                    &self.jobs[*number as usize],
                    &mut self.progress[*number as usize],
                );
                progress.starts += 1;
                progress.started_ms = now_ms;
                if let Some(estimate_ms) = progress.estimate_ms.take() {
                    progress.error_ms = Some(estimate_ms.abs_diff(now_ms));
                }
                self.ends.push(Reverse((
                    now_ms + progress.left_ms,
                    *number,
                    progress.starts,
                )));
                self.figures.starts(job, parts);
                self.figures.serves(&self.jobs[job.submission], now_ms);
                false
            }
            Happened::Ended(number, parts) => {
                self.figures
                    .ends(&self.jobs[*number as usize], parts, now_ms);
                true
            }
            Happened::Requeued(number, parts) => {
                let is_tried = self.is_tried(*number as usize);
                let (job, progress) = (
                    &self.jobs[*number as usize],
                    &mut self.progress[*number as usize],
                );
                let ran_ms = now_ms - progress.started_ms;
                let saved_ms = ran_ms
                    .checked_rem(self.checkpoint_ms)
                    .map_or(0, |lost| ran_ms - lost);
                if is_tried && progress.starts == 1 {
                    self.figures.discard(job, progress.started_ms);
                } else {
                    progress.left_ms -= saved_ms.min(progress.left_ms);
                }
                // What is in the heap of this start counts no more.
                progress.starts += 1;
                self.figures.preempted(job, parts);
                false
            }
        }
    }
}

fn ms_of(time: &Timestamp) -> u64 {
    let seconds = u64::try_from(time.seconds).unwrap_or(0);
    seconds * 1_000 + u64::try_from(time.nanos / 1_000_000).unwrap_or(0)
}
