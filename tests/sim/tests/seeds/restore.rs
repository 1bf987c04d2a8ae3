//! Histories in which the schedulers return to a backup while the hosts keep running. A restore
//! breaks the invariants of the log by design, so these have no replication: only the production
//! state, placement, sessions and `reconcile`.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use prost_types::Timestamp;
use trainyard_agent::layout::AttemptKey;
use trainyard_agent::supervisor::reconcile::{self, Action, Held, Holding};
use trainyard_builders::JobBuilder;
use trainyard_core::levels::{self, Level};
use trainyard_core::sessions::Session;
use trainyard_core::{State, placement};
use trainyard_proto::v1::AttemptNodePhase::{Cleaned, Exited, Prepared, Running};
use trainyard_proto::v1::*;
use trainyard_store::v1::{self as store, command::Kind};

const HOSTS: usize = 4;

#[derive(Default)]
struct Host {
    attempts: BTreeMap<AttemptKey, (Assignment, AttemptNodePhase)>,
    /// The epochs of the attempts whose task has exited.
    exited: BTreeSet<u64>,
    session: Option<Session>,
}

impl Host {
    fn running(&self) -> impl Iterator<Item = &Assignment> {
        let running = self.attempts.values().filter(|it| it.1 == Running);
        running.map(|it| &it.0)
    }

    fn observed(&self) -> Observed {
        let attempts = self.attempts.values().map(|(it, phase)| ObservedAttempt {
            job: it.job.clone(),
            uid: it.uid.clone(),
            attempt: it.attempt,
            epoch: it.epoch,
            status: Some(AttemptNodeStatus {
                phase: (*phase).into(),
                exit_code: self.exited.contains(&it.epoch).then_some(0),
                ..Default::default()
            }),
            ..Default::default()
        });
        Observed {
            attempts: attempts.collect(),
            ..Default::default()
        }
    }

    fn obey(&mut self, desired: &Desired) {
        let held = self.attempts.iter().map(|(key, (it, phase))| {
            let holding = match phase {
                Cleaned => Holding::Cleaned,
                _ => Holding::Active {
                    fenced: false,
                    ending: false,
                },
            };
            let (job, epoch) = (it.job.clone(), it.epoch);
            (
                key.clone(),
                Held {
                    job,
                    epoch,
                    holding,
                },
            )
        });
        let node = reconcile::Node {
            held: &held.collect(),
            ended: &BTreeMap::new(),
            now_ns: 0,
            lease_deadline_ns: 1,
        };
        for action in reconcile::reconcile(Some(desired), node) {
            match action {
                Action::Start(it) | Action::Tell(it) | Action::ReportCleaned(it) => {
                    let entry = self.attempts.entry(AttemptKey::of(it));
                    let (_, phase) = entry.or_insert((it.clone(), Prepared));
                    match it.phase() {
                        AttemptPhase::Stop | AttemptPhase::Ended => *phase = Cleaned,
                        AttemptPhase::Run if *phase == Prepared => *phase = Running,
                        _ => {}
                    }
                }
                Action::End(key) => self.attempts.get_mut(&key).unwrap().1 = Cleaned,
                Action::Forget(key) => drop(self.attempts.remove(&key)),
                _ => {}
            }
        }
    }
}

#[derive(Default)]
struct Site {
    state: State,
    index: u64,
    hosts: [Host; HOSTS],
    /// The epochs of the attempts that must not be stopped.
    protected: std::ops::Range<u64>,
    spared: usize,
}

impl Site {
    fn new() -> Self {
        let (mut site, level) = (Site::default(), Level::NEWEST.number());
        site.apply(Kind::RaiseFeatureLevel(store::RaiseFeatureLevel { level }));
        let mut create = store::CreateWorkspace::default();
        create.workspace.get_or_insert_default().name = "workspaces/w".into();
        site.apply(Kind::CreateWorkspace(create));
        let mut create = store::CreateExperiment::default();
        create.experiment.get_or_insert_default().name = "workspaces/w/experiments/e".into();
        site.apply(Kind::CreateExperiment(create));
        let mut create = store::CreateCluster::default();
        let cluster = create.cluster.get_or_insert_default();
        cluster.name = "workspaces/w/clusters/c".into();
        let scale = cluster.scale_settings.get_or_insert_default();
        scale.manual.get_or_insert_default().all_nodes = true;
        site.apply(Kind::CreateCluster(create));
        (0..HOSTS).for_each(|host| site.exchange(host));
        site
    }

    fn apply(&mut self, kind: Kind) {
        self.index += 1;
        let command = levels::command(kind, Timestamp::default());
        self.state.apply(self.index, &command).reply.unwrap();
    }

    fn submit(&mut self, nodes: u32) {
        let job = Some(Job {
            name: format!("workspaces/w/experiments/e/jobs/j{}", self.index),
            uid: self.index.to_string(),
            spec: Some(JobBuilder::new("train").nodes(nodes).spec()),
            ..Job::default()
        });
        self.apply(Kind::CreateJob(store::CreateJob {
            job,
            ..Default::default()
        }));
    }

    fn connect(&mut self, at: usize) -> Session {
        let hello = Some(Hello {
            node: format!("n{at}"),
            inventory: Some(Inventory {
                cpus: 8,
                ..Inventory::default()
            }),
            node_class: "cpu".into(),
            observed: Some(self.hosts[at].observed()),
            ..Hello::default()
        });
        self.apply(Kind::RegisterNode(store::RegisterNode { hello }));
        Session::new(&format!("nodes/n{at}"), self.index)
    }

    /// A host reports, and carries out the response.
    fn exchange(&mut self, at: usize) {
        let session = self.hosts[at].session.take();
        let mut session = session.unwrap_or_else(|| self.connect(at));
        session.observed(self.hosts[at].observed());
        if let Some(report) = session.next_report(&self.state) {
            self.apply(Kind::ReportAttempts(report));
        }
        let Some(scheduler_message::Kind::Desired(desired)) =
            session.next_message(&self.state, 0).kind
        else {
            panic!("no view");
        };
        let host = &mut self.hosts[at];
        let protected = host
            .running()
            .filter(|it| self.protected.contains(&it.epoch));
        let protected: Vec<Assignment> = protected.cloned().collect();
        host.obey(&desired);
        for it in protected {
            assert!(
                host.running().any(|other| *other == it),
                "{} was stopped",
                it.job
            );
            assert!(
                session.spared_jobs().contains(&it.job),
                "{} is not listed",
                it.job
            );
            self.spared += 1;
        }
        host.session = Some(session);
    }

    fn lead(&mut self) {
        let awaited = self
            .state
            .nodes_unseen_since_restore()
            .chain(self.state.cleaning_nodes())
            .count();
        if awaited == 0 && self.state.recovery().is_some() {
            self.apply(Kind::EndRecovery(store::EndRecovery {}));
        }
        let silent = (0..HOSTS).filter(|at| self.hosts[*at].session.is_none());
        let silent: BTreeSet<String> = silent.map(|at| format!("nodes/n{at}")).collect();
        let plan = placement::plan(&self.state, &silent, &Timestamp::default());
        if !placement::is_empty(&plan) {
            self.apply(Kind::ApplyPlan(plan));
        }
    }

    fn step(&mut self, rng: &mut Rng) {
        let at = rng.usize(..HOSTS);
        match rng.u32(..16) {
            0 => self.hosts[at].session = None,
            1..3 => {
                let host = &mut self.hosts[at];
                for (it, phase) in host.attempts.values_mut().filter(|it| it.1 == Running) {
                    *phase = Exited;
                    host.exited.insert(it.epoch);
                }
            }
            3..6 => self.lead(),
            _ => self.exchange(at),
        }
        let mut epochs = BTreeMap::new();
        for host in &self.hosts {
            assert!(host.running().count() < 2, "two jobs share a node");
            for it in host.running() {
                let epoch = *epochs.entry(&it.uid).or_insert(it.epoch);
                assert_eq!(epoch, it.epoch, "{} runs twice", it.job);
            }
        }
    }

    fn work(&mut self, rng: &mut Rng) {
        (0..rng.u32(..5)).for_each(|_| self.submit(rng.u32(1..=2)));
        (0..rng.u32(..80)).for_each(|_| self.step(rng));
    }

    fn unfinished(&self) -> Vec<Job> {
        let mut jobs = self
            .state
            .jobs("workspaces/-/experiments/-", "", usize::MAX);
        jobs.retain(|job| job.execution_state() != ExecutionState::Succeeded);
        jobs
    }
}

#[test]
fn a_restore_stops_no_newer_job_until_told_to_and_runs_none_twice() {
    let mut spared = 0;
    for seed in 0..100 {
        println!("seed {seed}");
        let (mut site, rng) = (Site::new(), &mut Rng::with_seed(seed));
        site.work(rng);
        let backup = site.state.to_snapshot();
        site.work(rng);
        site.state = State::from_snapshot(&backup).unwrap();
        site.protected = site.state.index() + 1..site.index + 1;
        site.hosts.iter_mut().for_each(|host| host.session = None);
        site.apply(Kind::StartRecovery(store::StartRecovery::default()));
        site.work(rng);
        if rng.bool() {
            let unknown = std::mem::take(&mut site.protected);
            for at in 0..HOSTS {
                site.exchange(at);
                site.hosts[at].session.as_mut().unwrap().stop_spared_jobs();
                site.exchange(at);
                assert!(
                    !site.hosts[at]
                        .running()
                        .any(|it| unknown.contains(&it.epoch))
                );
            }
        }
        let finishes = (0..100).any(|_| {
            (0..50).for_each(|_| site.step(rng));
            site.unfinished().is_empty() && site.hosts.iter().all(|host| host.attempts.is_empty())
        });
        assert!(
            finishes,
            "{:?} {:?}",
            site.unfinished(),
            site.hosts.each_ref().map(Host::observed)
        );
        spared += site.spared;
    }
    assert!(spared > 100, "{spared}");
}
