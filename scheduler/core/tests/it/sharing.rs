//! Workspaces share nodes: whatever comes and goes, plans settle, each workspace gets what it can
//! count on, and nodes do not go to and fro.

use std::collections::BTreeSet;

use proptest::prelude::*;
use proptest::test_runner::{Config, TestCaseError, TestRunner};
use trainyard_core::levels::Level;
use trainyard_core::placement;
use trainyard_proto::v1::*;
use trainyard_store::v1 as store;
use trainyard_store::v1::command::Kind;

use crate::world::{World, job, spec};

const WORKSPACES: [&str; 3] = ["a", "b", "c"];
/// More plans in a row than any change needs.
const PLANS_MAX: usize = 40;

/// `TRAINYARD_PROPERTY_CASES` raises the number of cases.
fn cases() -> u32 {
    let set = std::env::var("TRAINYARD_PROPERTY_CASES");
    set.ok().and_then(|cases| cases.parse().ok()).unwrap_or(12)
}

/// A site whose nodes all workspaces share.
struct Site {
    w: World,
    jobs: Vec<String>,
}

impl Site {
    fn new(nodes: u32, weights: [u32; 3]) -> Self {
        let mut w = World::new(0, 0);
        w.ok(Kind::RaiseFeatureLevel(store::RaiseFeatureLevel {
            level: Level::NEWEST.number(),
        }));
        for (id, weight) in WORKSPACES.iter().zip(weights) {
            let name = format!("workspaces/{id}");
            w.ok(Kind::CreateWorkspace(store::CreateWorkspace {
                workspace: Some(Workspace {
                    name: name.clone(),
                    uid: (*id).to_owned(),
                    weight: Some(weight),
                    ..Workspace::default()
                }),
                ..store::CreateWorkspace::default()
            }));
            w.experiment(&format!("{name}/experiments/e")).unwrap();
            w.auto_cluster(&format!("{name}/clusters/c"));
        }
        for node in 1..=nodes {
            w.hello(&format!("n{node}"), 4, "boot-1", vec![]);
        }
        Self {
            w,
            jobs: Vec::new(),
        }
    }

    /// A job that starts with one node and takes more as they come.
    fn submit_elastic(&mut self, workspace: usize, nodes: u32) {
        let id = format!("{}/j{}", WORKSPACES[workspace % 3], self.jobs.len());
        let spec = JobSpec {
            custom_toolkit_settings: None,
            torchrun_settings: Some(Box::new(TorchrunSettings {
                python_script_file_path: "/train.py".to_owned(),
                min_nodes: 1,
                ..TorchrunSettings::default()
            })),
            ..spec(nodes)
        };
        self.w.try_job(&id, spec, "").unwrap();
        self.jobs.push(id);
    }

    fn submit(&mut self, workspace: usize, nodes: u32, gpus: Option<u32>) {
        let id = format!("{}/j{}", WORKSPACES[workspace % 3], self.jobs.len());
        let spec = JobSpec {
            resources_per_node: gpus.map(|gpus| ResourcesPerNode {
                gpus: Some(gpus),
                ..ResourcesPerNode::default()
            }),
            ..spec(nodes)
        };
        self.w.try_job(&id, spec, "").unwrap();
        self.jobs.push(id);
    }

    /// Plans until nothing is left to do now.
    fn settle(&mut self) -> Result<(), String> {
        let now = self.w.now;
        let mut plans = Vec::new();
        for _ in 0..PLANS_MAX {
            let plan = placement::plan(&self.w.state, &BTreeSet::new(), &self.w.time());
            if placement::is_empty(&plan) {
                return Ok(());
            }
            let before = self.w.state.to_snapshot();
            plans.push(format!("{plan:?}"));
            self.w.ok(Kind::ApplyPlan(plan));
            self.w.now = now;
            if before == self.w.state.to_snapshot() {
                return Err("a plan that changes nothing would be planned for ever".to_owned());
            }
        }
        let last = plans.split_off(plans.len() - 4);
        Err(format!("plans never end: {}", last.join("\n")))
    }

    fn phase(&self, id: &str) -> Option<AttemptPhase> {
        let job = self.w.state.job(&job(id))?;
        job.attempts.last().map(Attempt::phase)
    }

    fn in_phase(&self, phase: AttemptPhase) -> Vec<String> {
        let jobs = self.jobs.iter();
        jobs.filter(|id| self.phase(id) == Some(phase))
            .cloned()
            .collect()
    }

    /// Nodes of the job's latest attempt, without places that no one took.
    fn nodes_of(&self, id: &str) -> Vec<String> {
        let mut nodes = self.w.nodes_of(id);
        nodes.retain(|node| !node.is_empty());
        nodes
    }

    /// Finishes the attempts that were told to stop.
    fn clean(&mut self) {
        for id in self.in_phase(AttemptPhase::Stop) {
            for node in self.nodes_of(&id) {
                self.w.report(&node, &id, AttemptNodePhase::Cleaned);
            }
        }
    }

    /// A job has done its work.
    fn finish(&mut self, id: &str) {
        for node in self.nodes_of(id) {
            if self.phase(id) == Some(AttemptPhase::Prepare) {
                self.w.report(&node, id, AttemptNodePhase::Prepared);
            }
        }
        for node in self.nodes_of(id) {
            self.w.exit(&node, id, 0);
        }
        self.clean();
    }

    fn running(&self) -> Vec<String> {
        let mut running = self.in_phase(AttemptPhase::Run);
        running.extend(self.in_phase(AttemptPhase::Prepare));
        running
    }

    fn held(&self, workspace: &str) -> usize {
        let cluster = format!("workspaces/{workspace}/clusters/c");
        self.w.state.cluster(&cluster).unwrap().nodes.len()
    }

    /// How often jobs were preempted.
    fn gave_way(&self) -> usize {
        let jobs = self.jobs.iter();
        let attempts = jobs.flat_map(|id| self.w.job(id).attempts);
        attempts
            .filter(|attempt| attempt.outcome() == AttemptOutcome::Preempted)
            .count()
    }

    /// A workspace that waits for one node and has none gets one, if others have several that may
    /// go.
    fn everybody_has_a_node(&self) -> Result<(), String> {
        if self
            .w
            .state
            .nodes("", usize::MAX)
            .iter()
            .any(|node| node.leaving)
        {
            return Ok(());
        }
        for workspace in WORKSPACES {
            let mut waiting = self.jobs.iter().filter(|id| {
                let job = self.w.job(id);
                let nodes = job.spec.as_ref().map(|spec| spec.node_count);
                id.starts_with(workspace)
                    && job.execution_state() == ExecutionState::Queued
                    && nodes == Some(1)
            });
            let Some(waits) = waiting.next().filter(|_| self.held(workspace) == 0) else {
                continue;
            };
            // Nodes are collected for a job that has waited for a day.
            let has_turn = |other: &str| {
                let own = self.jobs.iter().filter(|id| id.starts_with(other));
                own.map(|id| self.w.job(id)).any(|job| {
                    job.execution_state() == ExecutionState::Queued
                        && self.w.now - job.execution_state_transition_time.unwrap().seconds
                            >= 86_400
                })
            };
            let others = WORKSPACES
                .iter()
                .filter(|other| **other != workspace && !has_turn(other));
            let idle = others.filter(|other| self.held(other) > 2).any(|other| {
                let cluster = format!("workspaces/{other}/clusters/c");
                let counts = self.w.state.cluster(&cluster).unwrap().node_state_counts;
                counts.unwrap().idle_node_count > 0
            });
            if idle {
                return Err(format!(
                    "{waits} waits beside idle nodes: {:?}",
                    self.w.explain(waits)
                ));
            }
        }
        Ok(())
    }
}

fn history(nodes: u32, weights: [u32; 3], steps: &[(u8, u8, u8)]) -> Result<(), String> {
    let mut site = Site::new(nodes, weights);
    for (kind, a, b) in steps {
        match kind % 8 {
            0..=2 => site.submit((*a).into(), u32::from(b % 3) + 1, None),
            3 if b % 2 == 0 => site.submit_elastic((*a).into(), u32::from(b % 3) + 1),
            3 => site.submit((*a).into(), 1, Some(u32::from(b % 4) + 1)),
            4 | 5 => {
                let running = site.running();
                if let Some(id) = running.get(usize::from(*a) % running.len().max(1)) {
                    site.finish(id);
                }
            }
            6 => site.clean(),
            _ if b % 2 == 0 => site.w.now += 86_400,
            _ => site.w.now += i64::from(*a) * i64::from(*b) / 4,
        }
        site.settle()?;
        site.w.check();
        if weights == [1, 1, 1] {
            site.everybody_has_a_node()?;
        }
    }
    // Whatever was started comes to an end.
    let is_over = |site: &Site| {
        let mut jobs = site.jobs.iter();
        jobs.all(|id| site.w.execution(id) == ExecutionState::Succeeded)
    };
    for _ in 0..site.jobs.len() * 8 + 8 {
        if is_over(&site) {
            return Ok(());
        }
        site.w.now += 700;
        site.settle()?;
        site.clean();
        site.settle()?;
        if let Some(id) = site.running().first() {
            site.finish(id);
        }
    }
    let left = site.jobs.iter().find(|id| {
        let job = site.w.job(id);
        job.execution_state() != ExecutionState::Succeeded
    });
    left.map_or(Ok(()), |id| {
        Err(format!("{id} never ends: {:?}", site.w.explain(id)))
    })
}

#[test]
fn plans_settle_whatever_comes_and_goes() {
    let mut runner = TestRunner::new(Config {
        cases: cases(),
        failure_persistence: None,
        max_shrink_iters: 2000,
        ..Config::default()
    });
    let steps = prop::collection::vec(any::<(u8, u8, u8)>(), 1..40);
    let weights = prop_oneof![Just([1, 1, 1]), Just([4, 2, 1])];
    let result = runner.run(&(3..7_u32, weights, steps), |(nodes, weights, steps)| {
        history(nodes, weights, &steps).map_err(TestCaseError::fail)
    });
    if let Err(error) = result {
        panic!("{error}");
    }
}

#[test]
fn equal_workspaces_that_always_want_more_do_not_take_nodes_to_and_fro() {
    let mut site = Site::new(7, [1, 1, 1]);
    for _ in 0..9 {
        site.submit(0, 1, None);
    }
    site.settle().unwrap();
    assert_eq!(site.held("a"), 7, "it borrows all");
    for workspace in [1, 2] {
        for _ in 0..9 {
            site.submit(workspace, 1, None);
        }
    }
    let mut before = 0;
    for hour in 0..100 {
        site.w.now += 3600;
        site.settle().unwrap();
        site.clean();
        site.settle().unwrap();
        if hour == 1 {
            before = site.gave_way();
        }
    }
    let held = WORKSPACES.map(|workspace| site.held(workspace));
    assert_eq!(held, [3, 2, 2]);
    assert_eq!((before, site.gave_way()), (4, 4));
    // The same while jobs end and others take their place.
    for _ in 0..12 {
        let running = site.running();
        site.finish(&running[0]);
        site.w.now += 3600;
        site.settle().unwrap();
    }
    assert_eq!(site.gave_way(), 4);
}

#[test]
fn more_workspaces_than_nodes_take_turns_without_preemption() {
    for (nodes, weights) in [(1, [1, 1, 1]), (2, [1, 1, 1]), (2, [9, 2, 1])] {
        let mut site = Site::new(nodes, weights);
        let mut served = BTreeSet::new();
        for _ in 0..5 {
            // No queue ever becomes empty.
            for workspace in 0..3 {
                site.submit(workspace, 1, None);
            }
            site.w.now += 3600;
            for id in site.running() {
                site.finish(&id);
                served.insert(id[..1].to_owned());
            }
            site.settle().unwrap();
            assert_eq!(site.running().len(), nodes as usize);
        }
        assert_eq!((served.len(), site.gave_way()), (3, 0), "{served:?}");
    }
}

#[test]
fn overlapping_small_jobs_do_not_keep_a_workspace_without_nodes() {
    let mut site = Site::new(2, [1, 1, 1]);
    for workspace in [0, 1, 2] {
        site.submit(workspace, 1, Some(1));
        site.settle().unwrap();
    }
    let hours = (1..12).map(|round| round * 5).find(|_| {
        let older = site.running();
        site.w.now += 5 * 3600;
        site.submit(0, 1, Some(1));
        site.submit(1, 1, Some(1));
        site.settle().unwrap();
        let nodes = site.w.state.nodes("", usize::MAX);
        assert!(nodes.iter().filter(|node| node.leaving).count() <= 1);
        for id in older {
            site.finish(&id);
        }
        site.settle().unwrap();
        site.w.execution("c/j2") == ExecutionState::Running
    });
    assert_eq!((hours, site.gave_way()), (Some(25), 0));
}

/// The hours at which three jobs of workspace `c` start, each with three of four nodes for ten
/// hours, while `a` and `b` always have jobs of three hours waiting.
fn starts_of_large_jobs(guaranteed_nodes: u32) -> Vec<i64> {
    let mut site = Site::new(4, [1, 1, 1]);
    site.w.ok(Kind::UpdateWorkspace(store::UpdateWorkspace {
        workspace: Some(Workspace {
            name: "workspaces/a".to_owned(),
            guaranteed_nodes,
            ..Workspace::default()
        }),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["guaranteed_nodes".to_owned()],
        }),
    }));
    let mut starts = std::collections::BTreeMap::new();
    for hour in 0..70 {
        site.jobs
            .clone()
            .iter()
            .filter(|id| {
                starts
                    .get(*id)
                    .is_some_and(|start| hour - start == if id.starts_with('c') { 10 } else { 3 })
            })
            .for_each(|id| site.finish(id));
        for (workspace, name) in WORKSPACES
            .iter()
            .enumerate()
            .take(if hour == 1 { 3 } else { 2 })
        {
            let waiting = site
                .jobs
                .iter()
                .filter(|id| id.starts_with(name) && !starts.contains_key(*id));
            for _ in waiting.count()..3 {
                site.submit(workspace, if workspace == 2 { 3 } else { 1 }, None);
            }
        }
        site.settle().unwrap();
        for id in site.running() {
            starts.entry(id).or_insert(hour);
        }
        assert!(site.held("a") >= guaranteed_nodes as usize, "hour {hour}");
        assert_eq!(site.gave_way(), 0, "hour {hour}");
        site.w.now = (hour + 1) * 3_700;
    }
    starts.retain(|id, _| id.starts_with('c'));
    starts.into_values().collect()
}

#[test]
fn a_job_larger_than_its_share_gets_a_turn_after_a_day() {
    for guaranteed_nodes in [0, 1] {
        let starts = starts_of_large_jobs(guaranteed_nodes);
        assert!(matches!(starts[..], [25..=28, 59..=65]), "{starts:?}");
    }
}

#[test]
fn a_turn_takes_no_guaranteed_node() {
    assert_eq!(starts_of_large_jobs(2), [0; 0]);
}

#[test]
fn no_job_is_preempted_for_nodes_that_suit_no_waiting_job() {
    let mut reclaimed = 0;
    for excluded in [["n1", "n2"], ["n2", "n3"], ["n3", "n4"]] {
        let mut w = Site::new(4, [1, 1, 1]).w;
        let borrowers = ["b/1", "b/2", "b/3", "b/4"];
        for id in borrowers {
            w.submit(id, 1);
            w.plan();
        }
        // The first job can use any node, but is larger than its workspace's share.
        w.submit("a/large", 4);
        let mut small = spec(2);
        small.node_selector.get_or_insert_default().exclude_nodes = excluded.map(Into::into).into();
        w.try_job("a/small", small, "").unwrap();
        w.now += 600;
        w.plan();
        let is_preempted = |id: &&str| w.attempt(id).outcome() == AttemptOutcome::Preempted;
        let preempted = borrowers.into_iter().filter(is_preempted);
        for node in preempted.flat_map(|id| w.nodes_of(id)) {
            assert!(!excluded.iter().any(|id| node.ends_with(id)), "{node}");
            reclaimed += 1;
        }
    }
    assert_eq!(
        reclaimed, 2,
        "the two youngest jobs have suitable nodes once"
    );
}
