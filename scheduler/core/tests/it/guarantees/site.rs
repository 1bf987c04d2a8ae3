//! A cluster that runs seeded workloads through the real placement.

use super::*;

#[derive(Clone)]
pub(super) struct Wish {
    pub(super) user: String,
    pub(super) nodes: u32,
    pub(super) segment: u32,
    pub(super) gpus: u32,
    pub(super) runs: i64,
    pub(super) limit: Option<i64>,
    pub(super) trial: bool,
    pub(super) priority: SchedulingPriority,
}

impl Wish {
    pub(super) fn new(user: &str, nodes: u32, gpus: u32, runs: i64, limited: bool) -> Self {
        Self {
            user: user.to_owned(),
            nodes,
            segment: 0,
            gpus,
            runs,
            limit: limited.then_some(runs * 2),
            trial: false,
            priority: SchedulingPriority::Normal,
        }
    }

    pub(super) fn random(rng: &mut Rng, limited: bool) -> Self {
        let nodes = if rng.u32(..4) == 0 {
            rng.u32(2..=NODES)
        } else {
            1
        };
        let user = USERS[rng.usize(..USERS.len())];
        let wish = Self::new(
            user,
            nodes,
            rng.u32(1..=GPUS),
            rng.i64(600..4 * HOUR),
            limited,
        );
        Self {
            trial: wish.runs % 4 == 0,
            ..wish
        }
    }
}

/// A cluster whose jobs run for as long as they wish. Commands take no time.
#[derive(Clone)]
pub(super) struct Site {
    pub(super) state: State,
    pub(super) now: i64,
    pub(super) wishes: BTreeMap<String, Wish>,
    /// Since when each job waits.
    pub(super) waiting: BTreeMap<String, i64>,
    /// When each attempt ends.
    pub(super) ends: BTreeMap<String, i64>,
    /// GPU-seconds of each user.
    pub(super) usage: BTreeMap<String, i64>,
    pub(super) stored: store::QueueReservations,
    /// Nodes that do not answer.
    pub(super) away: BTreeSet<String>,
}

impl Site {
    pub(super) fn new(order: QueueOrder, preempts: bool) -> Self {
        Self::in_racks(order, preempts, &[])
    }

    pub(super) fn in_racks(order: QueueOrder, preempts: bool, racks: &[&str]) -> Self {
        let mut w = World::new(NODES, GPUS);
        w.rise();
        for (number, rack) in (1..).zip(racks) {
            set_topology(&mut w, &format!("n{number}"), rack);
        }
        let policy = SchedulingPolicy {
            order: order.into(),
            half_life: Some(seconds(365 * DAY)),
            preemption: Some(PreemptionSettings {
                by_priority: preempts,
                ..Default::default()
            }),
            ..Default::default()
        };
        w.ok(Kind::UpdateCluster(store::UpdateCluster {
            cluster: Some(Cluster {
                name: C.into(),
                scheduling_policy: Some(policy),
                ..Default::default()
            }),
            update_mask: Some(FieldMask {
                paths: vec!["scheduling_policy".to_owned()],
            }),
        }));
        Self {
            state: w.state,
            now: w.now,
            wishes: BTreeMap::new(),
            waiting: BTreeMap::new(),
            ends: BTreeMap::new(),
            usage: BTreeMap::new(),
            stored: Default::default(),
            away: BTreeSet::new(),
        }
    }

    pub(super) fn time(&self) -> Timestamp {
        Timestamp {
            seconds: self.now,
            nanos: 0,
        }
    }

    pub(super) fn apply(&mut self, kind: Kind) {
        let command = trainyard_core::levels::command(kind, self.time());
        let index = self.state.index() + 1;
        self.state.apply(index, &command).reply.unwrap();
    }

    pub(super) fn submit(&mut self, wish: Wish) -> String {
        let name = job(&format!("j{}", self.wishes.len()));
        let spec = JobSpec {
            scheduling_priority: wish.priority.into(),
            resources_per_node: Some(ResourcesPerNode {
                gpus: Some(wish.gpus),
                ..Default::default()
            }),
            constraints: Some(Box::new(JobConstraints {
                max_wall_clock_time: wish.limit.map(seconds),
                trial: wish.trial,
                ..Default::default()
            })),
            segment: wish.segment,
            ..spec(wish.nodes)
        };
        self.apply(Kind::CreateJob(store::CreateJob {
            job: Some(Job {
                name: name.clone(),
                uid: name.clone(),
                user: wish.user.clone(),
                spec: Some(spec),
                ..Job::default()
            }),
            ..Default::default()
        }));
        self.wishes.insert(name.clone(), wish);
        self.waiting.insert(name.clone(), self.now);
        name
    }

    /// Applies one plan; `None`: there is nothing to do.
    pub(super) fn step(&mut self) -> Option<store::ApplyPlan> {
        let plan = placement::plan(&self.state, &self.away, &self.time());
        if placement::is_empty(&plan) {
            return None;
        }
        self.apply(Kind::ApplyPlan(plan.clone()));
        for start in &plan.starts {
            assert!(self.waiting.remove(&start.job).is_some());
            assert!(keeps_segments(
                &self.state,
                &self.state.job(&start.job).unwrap()
            ));
            let end = self.now + self.wishes[&start.job].runs;
            self.ends.insert(start.job.clone(), end);
        }
        for stopped in plan.trial_ends.iter().filter(|end| !end.continues) {
            self.end(&stopped.job);
        }
        if let Some(stored) = plan.queue_reservations.first() {
            self.stored = stored.clone();
        }
        Some(plan)
    }

    pub(super) fn plan(&mut self) {
        while self.step().is_some() {}
    }

    /// Lets time pass until the next attempt or trial ends, but no more than `most` seconds.
    pub(super) fn pass(&mut self, most: i64) {
        let trials = self.ends.keys().filter_map(|name| {
            let last = self.state.job(name)?.attempts.last()?.clone();
            let end = last.start_time?.seconds + i64::from(last.trial_seconds);
            (last.out_of_turn && end > self.now).then_some(end)
        });
        let next = self.ends.values().copied().chain(trials).min();
        let until = next.unwrap_or(i64::MAX).min(self.now + most);
        for name in self.ends.keys() {
            let wish = &self.wishes[name];
            let used = i64::from(wish.nodes * wish.gpus) * (until - self.now);
            *self.usage.entry(wish.user.clone()).or_default() += used;
        }
        self.now = until;
        let over = self.ends.iter().filter(|(_, end)| **end <= until);
        for name in over.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.end(&name);
        }
    }

    pub(super) fn end(&mut self, name: &str) {
        self.ends.remove(name);
        let attempt = self
            .state
            .job(name)
            .unwrap()
            .attempts
            .last()
            .unwrap()
            .clone();
        for phase in [AttemptNodePhase::Exited, AttemptNodePhase::Cleaned] {
            for part in &attempt.nodes {
                self.apply(Kind::ReportAttempts(store::ReportAttempts {
                    node: part.node.clone(),
                    session_epoch: self.state.node(&part.node).unwrap().session_epoch,
                    attempts: vec![ObservedAttempt {
                        job: name.to_owned(),
                        uid: self.state.job(name).unwrap().uid.clone(),
                        attempt: attempt.number,
                        epoch: attempt.epoch,
                        status: Some(AttemptNodeStatus {
                            exit_code: Some(0),
                            ..status(phase)
                        }),
                        ..Default::default()
                    }],
                    ..Default::default()
                }));
            }
        }
        if self.state.job(name).unwrap().execution_state() == ExecutionState::Queued {
            self.waiting.insert(name.to_owned(), self.now);
        }
    }

    pub(super) fn explain(&self, name: &str) -> JobExplanation {
        let explanation = self.state.explain(name, &BTreeSet::new(), &self.time());
        explanation.unwrap()
    }

    pub(super) fn is_overdue(&self, name: &str) -> bool {
        self.stored.overdue.iter().any(|it| it.job == name)
    }

    pub(super) fn nodes_of(&self, name: &str) -> Vec<String> {
        let job = self.state.job(name).unwrap();
        let parts = job.attempts.last().unwrap().nodes.iter();
        parts.map(|part| part.node.clone()).collect()
    }

    /// One event of a busy cluster: the queue is filled up to this length, jobs start, and time
    /// passes.
    pub(super) fn work(&mut self, rng: &mut Rng, limited: bool, length: usize) {
        while self.waiting.len() < length {
            self.submit(Wish::random(rng, limited));
        }
        self.plan();
        self.pass(HOUR);
    }
}
