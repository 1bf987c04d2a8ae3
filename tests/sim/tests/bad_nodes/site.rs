//! Runs one situation: the real state and placement, with scripted users and agents.

use std::collections::{BTreeMap, BTreeSet};

use prost_types::Timestamp;
use trainyard_builders::JobBuilder;
use trainyard_core::levels::{self, Level};
use trainyard_core::{State, placement, problems, stalls};
use trainyard_proto::v1::*;
use trainyard_store::v1::{self as store, command::Kind};

use crate::table::{Batch, Bug, Fault, Pace, Situation};

/// What users and administrators saw.
#[derive(Debug, Default)]
pub(crate) struct Seen {
    /// Nodes that were quarantined, wholly or in part.
    pub(crate) quarantined: BTreeSet<String>,
    /// Nodes that `status` named.
    pub(crate) named: BTreeSet<String>,
    /// The most attempts in a row that a faulty node has failed.
    pub(crate) longest_series: BTreeMap<String, usize>,
    /// Jobs that a faulty node has failed permanently.
    pub(crate) lost: usize,
    /// Attempts beyond the jobs' retries.
    pub(crate) reruns: usize,
    /// The longest wait of a job that was submitted by hand.
    pub(crate) waited_s: i64,
    /// GPU-seconds for which healthy GPUs were idle while a job waited that they could run.
    pub(crate) idle_s: i64,
    /// Seconds for which first retries waited beside free GPUs, other than for a pause.
    pub(crate) retry_waited_s: i64,
    /// The longest time from a failure to the retry.
    pub(crate) restart_s: i64,
    pub(crate) took_s: i64,
}

/// When an attempt ends, and the node and the fault if it fails.
type End = (i64, Option<(String, Fault)>);

struct Open {
    batch: usize,
    is_broken: bool,
    end: Option<End>,
    has_met_fault: bool,
}

pub(crate) struct Site<'a> {
    situation: &'a Situation,
    pub(crate) state: State,
    pub(crate) seen: Seen,
    now: i64,
    rng: fastrand::Rng,
    open: BTreeMap<String, Open>,
    /// For each batch: the number of submitted jobs, and when the next is due.
    due: Vec<(usize, i64)>,
    series: BTreeMap<String, usize>,
}

impl<'a> Site<'a> {
    pub(crate) fn run(situation: &'a Situation, seed: u64) -> Self {
        let mut site = Self {
            situation,
            state: State::default(),
            seen: Seen::default(),
            now: 0,
            rng: fastrand::Rng::with_seed(seed),
            open: BTreeMap::new(),
            due: situation
                .batches
                .iter()
                .map(|batch| (0, batch.from_s))
                .collect(),
            series: BTreeMap::new(),
        };
        site.set_up();
        while !site.open.is_empty() || site.due.iter().any(|(_, at)| *at < i64::MAX) {
            assert!(site.now < 500_000, "{}: jobs never finish", situation.name);
            let index = site.state.index();
            (0..site.due.len()).for_each(|batch| site.submit(batch));
            site.plan();
            for name in site.open.keys().cloned().collect::<Vec<_>>() {
                site.advance(&name);
            }
            site.seen.took_s = site.now;
            if site.state.index() == index {
                let ends = site
                    .open
                    .values()
                    .flat_map(|open| &open.end)
                    .map(|(at, _)| *at);
                let change = placement::next_change(&site.state, &site.time());
                let times = ends
                    .chain(site.due.iter().map(|(_, at)| *at))
                    .chain(change.map(|at| at.seconds));
                let next = times.fold(site.now + 60, i64::min).max(site.now + 1);
                site.count_idle(next - site.now);
                site.now = next;
            }
        }
        site
    }

    fn count_idle(&mut self, seconds: i64) {
        let nodes = self.state.nodes("", usize::MAX);
        let jobs = self.open.keys().map(|name| self.state.job(name).unwrap());
        let queued = jobs.filter(|job| job.execution_state() == ExecutionState::Queued);
        let free = |node: &Node| node.free_gpus.filter(|_| node.quarantine.is_none());
        let healthy = |node: &Node| {
            let mut faults = self.situation.faults.iter();
            match faults.find(|(id, _)| node.name.ends_with(id)) {
                None => free(node),
                Some((_, Fault::Gpu(_))) => free(node)?.checked_sub(1),
                Some(_) => None,
            }
        };
        let has_pause = |job: &str| {
            let explanation = self.state.explain(job, &BTreeSet::new(), &self.time());
            let summary = explanation.unwrap().summary;
            summary.starts_with("jobs keep failing") || summary.starts_with("jobs kept failing")
        };
        let (mut wanted, mut is_retry_waiting, mut has_claim) = (0, false, false);
        for job in queued {
            let batch = self.situation.batches[self.open[&job.name].batch];
            let fits = |gpus: &dyn Fn(&Node) -> Option<u32>| {
                let enough = nodes.iter().filter(|node| gpus(node) >= Some(batch.gpus));
                enough.count() >= batch.nodes as usize
            };
            wanted += u32::from(fits(&healthy)) * batch.nodes * batch.gpus;
            is_retry_waiting |= job.retry_count == 1 && fits(&free) && !has_pause(&job.name);
            // A delayed retry keeps its GPUs.
            has_claim |= job.retry_count > 1;
        }
        let idle = wanted.min(nodes.iter().filter_map(healthy).sum());
        self.seen.idle_s += i64::from(idle) * seconds;
        self.seen.retry_waited_s += i64::from(is_retry_waiting && !has_claim) * seconds;
    }

    fn time(&self) -> Timestamp {
        Timestamp {
            seconds: self.now,
            nanos: 0,
        }
    }

    fn apply(&mut self, kind: Kind) {
        let command = levels::command(kind, self.time());
        self.state
            .apply(self.state.index() + 1, &command)
            .reply
            .unwrap();
    }

    fn set_up(&mut self) {
        let ((nodes, gpus), level) = (self.situation.size, Level::NEWEST.number());
        self.apply(Kind::RaiseFeatureLevel(store::RaiseFeatureLevel { level }));
        let mut workspace = store::CreateWorkspace::default();
        workspace.workspace.get_or_insert_default().name = "workspaces/w".into();
        self.apply(Kind::CreateWorkspace(workspace));
        let mut experiment = store::CreateExperiment::default();
        experiment.experiment.get_or_insert_default().name = "workspaces/w/experiments/e".into();
        self.apply(Kind::CreateExperiment(experiment));
        let mut create = store::CreateCluster::default();
        let cluster = create.cluster.get_or_insert_default();
        cluster.name = "workspaces/w/clusters/c".into();
        let scale = cluster.scale_settings.get_or_insert_default();
        if self.situation.is_auto {
            scale.auto_scale.get_or_insert_default().maximum_node_count = nodes;
        } else {
            scale.manual.get_or_insert_default().target_node_count = nodes;
        }
        self.apply(Kind::CreateCluster(create));
        for number in 1..=nodes {
            let gpu = |index| Gpu {
                index,
                ..Gpu::default()
            };
            let hello = Some(Hello {
                node: format!("n{number}"),
                inventory: Some(Inventory {
                    cpus: 8,
                    gpus: (0..gpus).map(gpu).collect(),
                    ..Inventory::default()
                }),
                node_class: "gpu".into(),
                ..Hello::default()
            });
            self.apply(Kind::RegisterNode(store::RegisterNode { hello }));
        }
    }

    fn submit(&mut self, number: usize) {
        let batch = self.situation.batches[number];
        while let (index, at) = self.due[number]
            && at <= self.now
        {
            let name = format!("workspaces/w/experiments/e/jobs/j{number}-{index:03}");
            let job = Job {
                name: name.clone(),
                uid: format!("{number}-{index}"),
                user: batch.users.chars().cycle().nth(index).unwrap().into(),
                spec: Some(spec(&batch, index)),
                ..Job::default()
            };
            self.apply(Kind::CreateJob(store::CreateJob {
                job: Some(job),
                ..Default::default()
            }));
            let is_broken = match batch.bug {
                Bug::Jobs(from, to) => (from..to).contains(&index),
                Bug::Parameters(percent) => self.rng.u32(..100) < percent,
                _ => false,
            };
            self.open.insert(
                name,
                Open {
                    batch: number,
                    is_broken,
                    end: None,
                    has_met_fault: false,
                },
            );
            let next = match batch.pace {
                _ if index + 1 == batch.count => i64::MAX,
                Pace::Together => self.now,
                Pace::Loop => self.now + 1,
                Pace::ByHand => i64::MAX,
            };
            self.due[number] = (index + 1, next);
        }
    }

    fn plan(&mut self) {
        for round in 0.. {
            let plan = placement::plan(&self.state, &BTreeSet::new(), &self.time());
            if placement::is_empty(&plan) {
                break;
            }
            assert!(round < 20, "{}: no effect of {plan:?}", self.situation.name);
            self.apply(Kind::ApplyPlan(plan));
        }
        for (name, _) in problems::of_all(&self.state, |_| None, &self.time()) {
            let node = self.state.node(name).unwrap();
            if node.quarantine.is_some() || !node.gpu_quarantines.is_empty() {
                self.seen.quarantined.insert(node.name.clone());
            }
            self.seen.named.insert(node.name);
        }
    }

    fn advance(&mut self, name: &str) {
        let state = self.state.job(name).unwrap().execution_state();
        let end = self.open[name].end.clone();
        if state == ExecutionState::Queued || end.as_ref().is_some_and(|(at, _)| *at > self.now) {
            return;
        }
        let job = self.state.job(name).unwrap().into_owned();
        let mut open = self.open.remove(name).unwrap();
        match open.end.take() {
            _ if state != ExecutionState::Running => return self.count(&job, &open),
            None => self.start(&job, &mut open),
            Some((_, failure)) => self.finish(&job, failure),
        }
        self.open.insert(name.to_owned(), open);
    }

    fn count(&mut self, job: &Job, open: &Open) {
        let batch = self.situation.batches[open.batch];
        self.seen.lost += usize::from(open.has_met_fault);
        self.seen.reruns += job.attempts.len() - 1 - job.retry_count as usize;
        for pair in job.attempts.windows(2) {
            let waited = pair[1].start_time.unwrap().seconds - pair[0].end_time.unwrap().seconds;
            self.seen.restart_s = self.seen.restart_s.max(waited);
        }
        if batch.pace == Pace::ByHand {
            let waited =
                job.attempts[0].start_time.unwrap().seconds - job.creation_time.unwrap().seconds;
            self.seen.waited_s = self.seen.waited_s.max(waited);
            if self.due[open.batch].0 < batch.count {
                self.due[open.batch].1 = self.now + 3;
            }
        }
    }

    fn start(&mut self, job: &Job, open: &mut Open) {
        let (batch, parts) = (
            self.situation.batches[open.batch],
            &job.attempts.last().unwrap().nodes,
        );
        let (has_bug, after) = match batch.bug {
            Bug::Flaky(percent) => (self.rng.u32(..100) < percent, 1),
            Bug::Until(at) => (self.now < at, 1),
            Bug::First(attempts, after) => (job.retry_count < attempts, after),
            Bug::Outage(from, to) => (self.now < to, (from - self.now).max(1)),
            _ => (open.is_broken, 1),
        };
        let mut failure = has_bug.then(|| (parts[0].node.clone(), Fault::Crash(after)));
        for (id, fault) in self.situation.faults.iter().filter(|_| !has_bug) {
            let Some(part) = parts.iter().find(|part| part.node.ends_with(id)) else {
                continue;
            };
            let series = self.series.entry(part.node.clone()).or_default();
            match fault {
                Fault::Gpu(index) if !part.gpus.contains(index) => {}
                Fault::Intermittent if self.rng.bool() => *series = 0,
                _ => {
                    *series += 1;
                    let longest = self
                        .seen
                        .longest_series
                        .entry(part.node.clone())
                        .or_default();
                    *longest = (*longest).max(*series);
                    failure = Some((part.node.clone(), *fault));
                }
            }
        }
        open.has_met_fault =
            failure.is_some() && (!has_bug || matches!(batch.bug, Bug::Outage(..)));
        let after = match failure {
            None => batch.run_s + self.rng.i64(0..=batch.run_s / 10),
            Some((
                _,
                Fault::Crash(after)
                | Fault::Nan(after)
                | Fault::Slow(after)
                | Fault::Stall(after, _)
                | Fault::PeersTimeOut(after, _),
            )) => after,
            Some(_) => 1,
        };
        if !matches!(failure, Some((_, Fault::NoStart(_)))) {
            for part in parts {
                self.report(
                    job,
                    &part.node,
                    AttemptNodePhase::Running,
                    AttemptNodeStatus::default(),
                );
            }
        }
        open.end = Some((self.now + after, failure));
    }

    fn finish(&mut self, job: &Job, failure: Option<(String, Fault)>) {
        let parts = &job.attempts.last().unwrap().nodes;
        let mut statuses = vec![AttemptNodeStatus::default(); parts.len()];
        let mut is_first = true;
        for (part, status) in parts.iter().zip(&mut statuses) {
            let (code, exit_code) = match &failure {
                None => (None, Some(0)),
                Some((bad, Fault::PeersTimeOut(_, all))) => {
                    if *bad == part.node || !(std::mem::take(&mut is_first) || *all) {
                        continue;
                    }
                    (Some("JobFailed"), Some(1))
                }
                Some((bad, _)) if *bad != part.node => continue,
                Some((bad, Fault::Stall(_, is_named))) => {
                    self.stall(job, bad, *is_named);
                    continue;
                }
                Some((_, Fault::Slow(_))) => {
                    self.time_out(job);
                    continue;
                }
                Some((_, Fault::Nan(_))) => (Some("LossIsNaN"), None),
                Some((_, Fault::NoStart(code))) => (Some(*code), None),
                Some(_) => (Some("JobFailed"), Some(1)),
            };
            status.exit_code = exit_code;
            status.failure_time = code.map(|_| self.time());
            status.errors.extend(code.map(|code| BatchAiError {
                code: code.into(),
                message: "It failed.".into(),
                details: vec![NameValuePair {
                    name: "node".into(),
                    value: part.node.clone(),
                }],
            }));
            let phase = exit_code.map_or(AttemptNodePhase::Failed, |_| AttemptNodePhase::Exited);
            self.report(job, &part.node, phase, status.clone());
        }
        // The leader plans after each report, and so can reuse a node before the others are free.
        let start = job.attempts.last().unwrap().start_time.unwrap();
        for (part, mut status) in parts.iter().zip(statuses) {
            status.run_time.get_or_insert_default().seconds = self.now - start.seconds;
            self.report(job, &part.node, AttemptNodePhase::Cleaned, status);
            self.plan();
        }
    }

    fn time_out(&mut self, job: &Job) {
        self.apply(Kind::TerminateJob(store::TerminateJob {
            name: job.name.clone(),
            cause: store::TerminateCause::WallClock.into(),
            ..Default::default()
        }));
    }

    fn stall(&mut self, job: &Job, node: &str, odd: bool) {
        let mark = store::ReportProgress {
            job: job.name.clone(),
            epoch: job.attempts.last().unwrap().epoch,
            ..Default::default()
        };
        let ranks = vec![RankProcess {
            node: node.into(),
            ..Default::default()
        }];
        let stacks = JobStacks {
            groups: vec![StackGroup {
                ranks,
                odd,
                ..Default::default()
            }],
            ..Default::default()
        };
        self.apply(Kind::ReportProgress(stalls::timed_out(
            mark, &stacks, false, None,
        )));
    }

    fn report(
        &mut self,
        job: &Job,
        node: &str,
        phase: AttemptNodePhase,
        mut status: AttemptNodeStatus,
    ) {
        let attempt = job.attempts.last().unwrap();
        status.set_phase(phase);
        self.apply(Kind::ReportAttempts(store::ReportAttempts {
            node: node.into(),
            session_epoch: self.state.node(node).unwrap().session_epoch,
            attempts: vec![ObservedAttempt {
                job: job.name.clone(),
                uid: job.uid.clone(),
                attempt: attempt.number,
                epoch: attempt.epoch,
                status: Some(status),
                ..Default::default()
            }],
            ..Default::default()
        }));
    }
}

fn spec(batch: &Batch, index: usize) -> JobSpec {
    let script = "x".repeat(if batch.has_one_script { 1 } else { index + 1 });
    let mut spec = JobBuilder::new(format!("python {script}.py {index}"))
        .nodes(batch.nodes)
        .spec();
    spec.resources_per_node.get_or_insert_default().gpus = Some(batch.gpus);
    spec.constraints.get_or_insert_default().max_retry_count = batch.retries;
    spec.set_scheduling_priority(batch.priority);
    spec
}
