//! A cluster in which jobs fail on some nodes, run second by second. `tests/sim/tests/bad_nodes`
//! measures the same rules in many more situations.

mod failed_starts;
mod retries;
mod verdicts;

use std::collections::BTreeMap;

use trainyard_builders::custom_toolkit;
use trainyard_core::placement;
use trainyard_proto::v1::*;
use trainyard_store::v1 as store;
use trainyard_store::v1::command::Kind;

use crate::world::{World, job, spec, status};

/// How an attempt ends on a node.
#[derive(Debug, Clone, Copy, PartialEq)]
enum End {
    /// After so many seconds, with this status.
    Exit(i64, i32),
    /// With this error, before the program starts.
    NoStart(&'static str),
    /// After 10 s without an answer from its storage.
    Timeout,
}

struct Site {
    w: World,
    /// Ids of the jobs that have not ended.
    open: Vec<String>,
    all: Vec<String>,
    /// Seconds for which each node has been unusable.
    unusable: BTreeMap<String, u32>,
    /// When a node first had a condition.
    named: Option<i64>,
    most_unusable: usize,
}

impl Site {
    fn new(nodes: u32, gpus: u32) -> Self {
        let mut w = World::new(nodes, gpus);
        w.rise();
        Self {
            w,
            open: Vec::new(),
            all: Vec::new(),
            unusable: BTreeMap::new(),
            named: None,
            most_unusable: 0,
        }
    }

    /// Applies a command without advancing the clock.
    fn apply(&mut self, kind: Kind) {
        self.w.ok(kind);
        self.w.now -= 1;
    }

    /// Queues jobs `PREFIX-0` and so on, as a loop would.
    fn submit(&mut self, prefix: &str, user: &str, count: usize, retries: u32) {
        self.submit_as(prefix, prefix, user, count, retries);
    }

    fn submit_as(&mut self, prefix: &str, program: &str, user: &str, count: usize, retries: u32) {
        for index in 0..count {
            let id = format!("{prefix}-{index}");
            let spec = JobSpec {
                resources_per_node: Some(ResourcesPerNode {
                    gpus: Some(1),
                    ..Default::default()
                }),
                constraints: Some(Box::new(JobConstraints {
                    max_retry_count: retries,
                    ..Default::default()
                })),
                custom_toolkit_settings: Some(custom_toolkit(format!("{program} --seed {index}"))),
                ..spec(1)
            };
            self.apply(Kind::CreateJob(store::CreateJob {
                job: Some(Job {
                    name: job(&id),
                    uid: format!("uid-{id}"),
                    user: user.into(),
                    spec: Some(spec),
                    ..Default::default()
                }),
                ..Default::default()
            }));
            self.open.push(id.clone());
            self.all.push(id);
        }
    }

    fn report(&mut self, node: &str, id: &str, status: AttemptNodeStatus) {
        self.apply(Kind::ReportAttempts(store::ReportAttempts {
            node: node.into(),
            session_epoch: self.w.state.node(node).unwrap().session_epoch,
            attempts: vec![self.w.observed(id, status)],
            ..Default::default()
        }));
    }

    /// One second. A job that ends at once makes room for the next within that second. `end`: by
    /// job and node.
    fn tick(&mut self, end: &impl Fn(&str, &str) -> End) {
        self.tick_with(|site, id| site.advance(id, end));
    }

    fn tick_with(&mut self, advance: impl Fn(&mut Self, &str)) {
        for round in 0.. {
            assert!(
                round < 500,
                "jobs are started and queued again without a pause"
            );
            let index = self.w.state.index();
            let plan = placement::plan(&self.w.state, &self.w.unresponsive, &self.w.time());
            if !placement::is_empty(&plan) {
                self.apply(Kind::ApplyPlan(plan));
            }
            for id in self.open.clone() {
                advance(self, &id);
            }
            if self.w.state.index() == index {
                break;
            }
        }
        let nodes = self.w.state.nodes("", usize::MAX);
        let unusable = nodes.iter().filter(|n| n.state() == NodeState::Unusable);
        self.most_unusable = self.most_unusable.max(unusable.clone().count());
        for node in unusable {
            *self.unusable.entry(node.name.clone()).or_default() += 1;
        }
        if nodes.iter().any(|node| !node.conditions.is_empty()) {
            self.named.get_or_insert(self.w.now);
        }
        self.w.now += 1;
    }

    fn advance(&mut self, id: &str, end: &impl Fn(&str, &str) -> End) {
        let job = self.w.state.job(&job(id)).unwrap();
        match job.execution_state() {
            ExecutionState::Running => {}
            ExecutionState::Queued => return,
            _ => return self.open.retain(|open| open != id),
        }
        let attempt = job.attempts.last().cloned().unwrap();
        drop(job);
        let node = attempt.nodes[0].node.clone();
        let ran = self.w.now - attempt.start_time.unwrap().seconds;
        let error = |code: &str, cause: &str| {
            let details = [("node", node.as_str()), ("cause", cause)];
            let details = details.map(|(name, value)| NameValuePair {
                name: name.into(),
                value: value.into(),
            });
            vec![BatchAiError {
                code: code.into(),
                message: "There is no /home.".into(),
                details: details.into(),
            }]
        };
        let failed = |errors| AttemptNodeStatus {
            errors,
            ..status(AttemptNodePhase::Failed)
        };
        let end = end(id, node.trim_start_matches("nodes/"));
        let mut last = match end {
            End::NoStart(code) => failed(error(code, "")),
            End::Timeout if ran < 10 => return,
            End::Timeout => failed(error("OutputDirectoryError", "StorageTimeout")),
            End::Exit(after, _) if ran < after => {
                if attempt.nodes[0].status.is_none() {
                    self.report(&node, id, status(AttemptNodePhase::Running));
                }
                return;
            }
            End::Exit(_, code) => AttemptNodeStatus {
                exit_code: Some(code),
                ..status(AttemptNodePhase::Exited)
            },
        };
        self.report(&node, id, last.clone());
        last.set_phase(AttemptNodePhase::Cleaned);
        self.report(&node, id, last);
    }

    fn run_for(&mut self, seconds: i64, end: impl Fn(&str, &str) -> End) {
        (0..seconds).for_each(|_| self.tick(&end));
        self.w.check();
    }

    /// Until all jobs have ended. Returns the seconds that it took.
    fn run(&mut self, end: impl Fn(&str, &str) -> End) -> i64 {
        let started = self.w.now;
        while !self.open.is_empty() {
            assert!(self.w.now - started < 20_000, "{:?} never end", self.open);
            self.tick(&end);
        }
        self.w.check();
        self.w.now - started
    }

    fn failed(&self) -> Vec<Job> {
        let jobs = self.all.iter().map(|id| self.w.job(id));
        jobs.filter(|job| job.execution_state() == ExecutionState::Failed)
            .collect()
    }

    fn node(&self, id: &str) -> Node {
        self.w.state.node(&format!("nodes/{id}")).unwrap()
    }
}

fn is_blamed(job: &Job) -> bool {
    let errors = &job.execution_info.as_ref().unwrap().errors;
    errors.iter().any(|error| {
        error.code == "NodeQuarantined"
            || error
                .details
                .iter()
                .any(|detail| detail.name == "suspectedNode")
    })
}

#[test]
fn one_bad_node_costs_few_jobs_is_named_and_returns() {
    for seed in 0..40 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (nodes, gpus, retries) = (rng.u32(2..=5), rng.u32(1..=4), rng.u32(0..=1));
        let good_s = *rng.choice(&[0, 2, 15, 90]).unwrap();
        let faults = [
            End::Exit(0, 127),
            End::Exit(4, 1),
            End::NoStart("LaunchError"),
            End::NoStart("FailedStartingContainer"),
            End::NoStart("TaskLost"),
            End::NoStart("NodeError"),
            End::NoStart("CodeOfANewerAgent"),
            End::Timeout,
        ];
        let fault = faults[usize::try_from(seed).unwrap() % faults.len()];
        let bad = format!("n{}", rng.u32(1..=nodes));
        let case = format!(
            "seed {seed}: {fault:?} on {bad} of {nodes} × {gpus}, {good_s} s, {retries} retries"
        );
        let mut site = Site::new(nodes, gpus);
        let started = site.w.now;
        site.submit("sweep", "ann", 40, retries);
        site.run(|_, node| {
            if node == bad {
                fault
            } else {
                End::Exit(good_s, 0)
            }
        });

        let failed = site.failed();
        let most = match (fault, retries) {
            (End::Exit(..), 0) => 2 * gpus as usize + 5,
            _ => 0,
        };
        assert!(failed.len() <= most, "{case}: {} failed", failed.len());
        let others = site.unusable.keys().filter(|node| !node.ends_with(&bad));
        assert_eq!(others.count(), 0, "{case}");
        // With short jobs the queue may be empty before the node has failed three.
        if good_s >= 15 {
            let named = site.named.map(|time| time - started);
            assert!(
                named.is_some_and(|s| s <= 60),
                "{case}: named after {named:?}"
            );
            for job in &failed {
                assert!(is_blamed(job), "{case}: {job:?}");
                assert_eq!(job.attempts[0].cause(), FailureCause::User, "{case}");
            }
        }

        site.run_for(301, |_, _| End::Exit(1, 0));
        site.submit("after", "ann", (nodes * gpus) as usize, 0);
        site.run(|_, _| End::Exit(1, 0));
        let node = site.node(&bad);
        assert_eq!(node.state(), NodeState::Ready, "{case}");
        assert_eq!(node.conditions, [], "{case}");
    }
}

#[test]
fn a_sweep_that_fails_everywhere_quarantines_nothing_and_is_not_slowed() {
    for (fault, attempts) in [
        (End::Exit(0, 1), 1),
        (End::Exit(3, 1), 1),
        (End::Exit(45, 1), 1),
        (End::NoStart("LaunchError"), 3),
    ] {
        let mut site = Site::new(4, 2);
        site.submit("sweep", "ann", 40, 0);
        let took = site.run(|_, _| fault);
        let each = if let End::Exit(after, _) = fault {
            after
        } else {
            0
        };
        assert!(took <= 5 * each + 1, "{fault:?}: {took} s");
        assert_eq!(site.named, None, "{fault:?}");
        for job in site.failed() {
            assert_eq!(job.attempts.len(), attempts, "{fault:?}");
            assert_eq!(job.attempts.last().unwrap().cause(), FailureCause::User);
        }
        assert_eq!(site.failed().len(), 40);
    }
}

#[test]
fn a_user_who_fixes_a_program_blames_no_node() {
    let mut site = Site::new(3, 4);
    for (run, code) in [1, 1, 1, 0, 1, 1, 0].into_iter().enumerate() {
        site.submit(&format!("try{run}"), "ann", 1, 0);
        site.run(|_, _| End::Exit(2, code));
        site.run_for(20, |_, _| End::Exit(0, 0));
    }
    assert_eq!(site.named, None);
    assert!(site.all.iter().all(|id| site.w.job(id).attempts.len() == 1));
}

#[test]
fn one_users_failures_take_no_node_from_another() {
    let mut site = Site::new(3, 2);
    site.submit("own", "ann", 20, 0);
    site.submit("other", "bob", 30, 0);
    let end = |id: &str, node: &str| {
        if id.starts_with("own") && node == "n1" {
            End::NoStart("JobUserError")
        } else {
            End::Exit(30, 0)
        }
    };
    site.run_for(50, end);
    let message = site.node("n1").conditions.remove(0).message;
    assert!(message.contains("jobs of ann"), "{message}");
    site.run(end);
    assert_eq!((site.failed().len(), site.most_unusable), (0, 0));

    // The jobs of two users show that it is the node.
    let mut site = Site::new(3, 2);
    site.submit("own", "ann", 20, 1);
    site.submit("other", "bob", 20, 1);
    site.run(|_, node| End::Exit(if node == "n1" { 0 } else { 30 }, i32::from(node == "n1")));
    assert_eq!((site.failed().len(), site.most_unusable), (0, 1));
}

#[test]
fn at_most_half_of_the_nodes_are_quarantined_on_evidence() {
    let mut site = Site::new(4, 2);
    // Only the second sweep shows that the nodes still fail while another works.
    for sweep in ["first", "second"] {
        site.submit(sweep, "ann", 20, 0);
        site.run(|_, node| match node {
            "n4" => End::Exit(5, 0),
            _ => End::NoStart("LaunchError"),
        });
    }
    assert_eq!((site.failed().len(), site.most_unusable), (0, 2));

    let mut site = Site::new(4, 2);
    // No failure of a program is free, so a job can need a retry for each bad node.
    site.submit("sweep", "ann", 40, 3);
    site.run(|_, node| match node {
        "n1" | "n2" => End::Exit(0, 1),
        _ => End::Exit(30, 0),
    });
    assert!(site.failed().is_empty() && site.named.is_some());
    assert!(site.unusable.keys().all(|node| node.as_str() < "nodes/n3"));
}

#[test]
fn jobs_wait_for_storage_that_answers_nowhere() {
    let mut site = Site::new(2, 2);
    site.submit("sweep", "ann", 8, 0);
    site.run_for(600, |_, _| End::Timeout);
    assert_eq!((site.open.len(), site.named), (8, None));
    let summaries = site.open.iter().map(|id| site.w.explain(id).summary);
    let waiting = summaries.filter(|it| it.starts_with("the job is waiting for storage"));
    assert!(waiting.count() > 0);
    site.run(|_, _| End::Exit(1, 0));
    assert_eq!((site.failed().len(), site.named), (0, None));
    assert_eq!(
        site.w.job("sweep-0").attempts[0].cause(),
        FailureCause::Storage
    );
}

#[test]
fn the_only_node_is_tried_less_and_less_often_while_it_reports_faults() {
    let mut site = Site::new(1, 1);
    site.submit("lone", "ann", 1, 0);
    site.run_for(1_000, |_, _| End::NoStart("NodeError"));
    // Three at first, then one after 15, 30, 60, 120, 240 and 300 s.
    assert_eq!(site.w.attempt("lone-0").number, 9);
    let name = "nodes/n1".to_owned();
    site.apply(Kind::RetryNode(store::RetryNode { name }));
    assert!(site.run(|_, _| End::Exit(0, 0)) <= 1);
    assert_eq!(site.failed().len(), 0);
}

#[test]
fn a_job_does_not_wait_for_a_drained_node_to_try_again() {
    let mut site = Site::new(2, 1);
    site.apply(Kind::ReserveNode(store::ReserveNode {
        node: "nodes/n2".into(),
        reservation: Some(NodeReservation::default()),
        clear_deadline: false,
    }));
    site.submit("typo", "ann", 1, 0);
    assert_eq!(site.run(|_, _| End::NoStart("LaunchError")), 1);
}

#[test]
fn a_job_whose_task_is_lost_again_and_again_fails_the_third_time() {
    for nodes in [1, 5] {
        let mut site = Site::new(nodes, 1);
        site.submit("lone", "ann", 1, 0);
        site.run(|_, _| End::NoStart("TaskLost"));
        let attempts = site.failed().remove(0).attempts;
        assert_eq!((attempts.len(), site.named), (3, None));
        assert_eq!(attempts[2].cause(), FailureCause::Platform);
    }
}

#[test]
fn a_gang_is_not_blamed_for_missing_a_node_that_could_not_start() {
    let mut w = World::new(3, 1);
    w.rise();
    w.submit("gang", 2);
    w.plan();
    for node in ["n1", "n2"] {
        w.report(node, "gang", AttemptNodePhase::Prepared);
    }
    w.exit("n1", "gang", 1);
    let error = BatchAiError {
        code: "LaunchError".into(),
        details: vec![NameValuePair {
            name: "node".into(),
            value: "nodes/n2".into(),
        }],
        ..Default::default()
    };
    let cleaned = AttemptNodeStatus {
        errors: vec![error],
        failure_time: Some(w.time()),
        ..status(AttemptNodePhase::Cleaned)
    };
    w.report_status("n2", "gang", cleaned);
    w.report("n1", "gang", AttemptNodePhase::Cleaned);
    w.plan();
    assert_eq!(w.nodes_of("gang"), ["n1", "n3"]);
    assert_eq!(w.job("gang").retry_count, 0);
}

#[test]
fn jobs_that_fail_one_at_a_time_do_not_wait_for_a_busy_node() {
    let mut site = Site::new(2, 1);
    let end = |id: &str, _: &str| {
        if id.starts_with("long") {
            End::Exit(10_000, 0)
        } else {
            End::Exit(0, 1)
        }
    };
    site.submit("long", "bob", 1, 0);
    site.run_for(1, end);
    let started = site.w.now;
    for number in 0..6 {
        site.submit(&format!("quick{number}"), "ann", 1, 0);
        while site.open.len() > 1 {
            assert!(site.w.now - started < 30, "{:?} waits", site.open);
            site.tick(&end);
        }
    }
    assert_eq!(site.failed().len(), 6);
}

#[test]
fn a_prolog_that_refuses_one_user_everywhere_holds_up_no_other() {
    let mut site = Site::new(4, 1);
    let end = |id: &str, _: &str| {
        if id.starts_with("refused") {
            End::NoStart("NodeError")
        } else {
            End::Exit(1, 0)
        }
    };
    site.submit("refused", "ann", 20, 0);
    site.run_for(100, end);
    site.submit("other", "bob", 4, 0);
    site.run_for(3, end);
    assert_eq!(site.open.len(), 20);
    assert_eq!(site.failed().len(), 0);
}

#[test]
fn a_users_own_bug_does_not_keep_a_repaired_node_quarantined() {
    let mut site = Site::new(2, 1);
    site.submit("sweep", "ann", 6, 1);
    site.run(|_, node| End::Exit(if node == "n1" { 0 } else { 25 }, i32::from(node == "n1")));
    site.run_for(300, |_, _| End::Exit(0, 0));
    site.submit("bug", "bob", 1, 0);
    site.run(|_, _| End::Exit(0, 2));
    let node = site.node("n1");
    assert_eq!(node.state(), NodeState::Ready);
    assert!(node.conditions[0].message.contains("status 1"), "{node:?}");
}

#[test]
fn a_gang_passes_over_a_node_with_a_recent_failure_but_never_waits_for_others() {
    for (nodes, later_s, expected) in [
        (2, 0, &["n2", "n3"][..]),
        (3, 0, &["n1", "n2", "n3"]),
        (1, 0, &["n1"]),
        (2, 3600, &["n1", "n2"]),
    ] {
        let mut site = Site::new(3, 1);
        site.submit("first", "ann", 1, 0);
        site.run_for(5, |_, _| End::Exit(2, 1));
        assert_eq!(site.w.nodes_of("first-0"), ["n1"]);
        site.w.now += later_s;
        site.w.submit("next", nodes);
        site.w.plan();
        assert_eq!(site.w.nodes_of("next"), expected);
    }
}

#[test]
fn a_retry_takes_a_free_node_from_the_pool() {
    let mut site = Site::new(4, 1);
    let auto_scale = Some(AutoScaleSettings {
        maximum_node_count: 4,
        ..Default::default()
    });
    let cluster = Cluster {
        name: crate::world::C.into(),
        scale_settings: Some(ScaleSettings {
            auto_scale,
            ..Default::default()
        }),
        ..Default::default()
    };
    site.apply(Kind::UpdateCluster(store::UpdateCluster {
        cluster: Some(cluster),
        ..Default::default()
    }));
    site.run_for(130, |_, _| End::Exit(0, 0));
    assert_eq!(site.node("n1").cluster, "");
    site.submit("j", "ann", 1, 2);
    site.run(|_, node| End::Exit(1, i32::from(node < "n3")));
    assert_eq!((site.failed().len(), site.w.job("j-0").retry_count), (0, 2));
}
