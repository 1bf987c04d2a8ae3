//! Blame by evidence: a cluster in which jobs fail on some nodes, run second by second.

mod chance;
mod failed_starts;
mod gangs;
mod retries;
mod series;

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
    /// At once with status 1 if the job has this GPU, and otherwise well after so many seconds.
    BadGpu(u32, i64),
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
    /// Whether new jobs forbid a requeue.
    no_requeue: bool,
    nodes_per_job: u32,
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
            no_requeue: false,
            nodes_per_job: 1,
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
                    no_requeue: self.no_requeue,
                    ..Default::default()
                })),
                custom_toolkit_settings: Some(custom_toolkit(format!("{program} --seed {index}"))),
                ..spec(self.nodes_per_job)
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
        let end = match end(id, node.trim_start_matches("nodes/")) {
            End::BadGpu(gpu, _) if attempt.nodes[0].gpus.contains(&gpu) => End::Exit(0, 1),
            End::BadGpu(_, after) => End::Exit(after, 0),
            end => end,
        };
        let mut last = match end {
            End::BadGpu(..) => unreachable!(),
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
    errors.iter().any(|error| error.code == "NodeQuarantined")
}

fn index(id: &str) -> usize {
    id.rsplit('-').next().unwrap().parse().unwrap()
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
        site.run(|_, node| match node == bad {
            true => fault,
            false => End::Exit(good_s, 0),
        });

        let failed = site.failed();
        let most = match (fault, retries) {
            (End::Exit(..), 0) => 2 * gpus as usize,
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
                assert_eq!(job.attempts[0].cause(), FailureCause::Node, "{case}");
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
fn a_sweep_with_bad_parameters_leaves_no_node_blamed() {
    let patterns: [fn(usize) -> bool; 4] = [
        |index| index % 2 == 1,
        |index| index % 7 == 0,
        |index| (20..22).contains(&index),
        |index| (20..32).contains(&index),
    ];
    for (number, is_bad) in patterns.into_iter().enumerate() {
        for good_s in [0, 5, 60] {
            let mut site = Site::new(4, 1);
            site.submit("sweep", "ann", 48, 0);
            site.run(|id, _| match is_bad(index(id)) {
                true => End::Exit(0, 1),
                false => End::Exit(good_s, 0),
            });
            let (failed, case) = (site.failed(), format!("pattern {number}, {good_s} s"));
            assert_eq!(failed.len(), (0..48).filter(|it| is_bad(*it)).count());
            assert!(!failed.iter().any(is_blamed), "{case}");
            // Only a block of failing jobs on one node looks like a bad node, until one of them has
            // failed elsewhere.
            assert!(number == 3 || site.named.is_none(), "{case}");
            let nodes = site.w.state.nodes("", usize::MAX);
            assert!(nodes.iter().all(|it| it.quarantine.is_none()), "{case}");
        }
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
    let end = |id: &str, node: &str| match id.starts_with("own") && node == "n1" {
        true => End::NoStart("JobUserError"),
        false => End::Exit(30, 0),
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
    site.submit("sweep", "ann", 40, 0);
    site.run(|_, node| match node {
        "n4" => End::Exit(5, 0),
        _ => End::NoStart("LaunchError"),
    });
    assert_eq!((site.failed().len(), site.most_unusable), (0, 2));

    let mut site = Site::new(4, 2);
    site.submit("sweep", "ann", 40, 1);
    site.run(|_, node| match node {
        "n1" | "n2" => End::Exit(0, 1),
        _ => End::Exit(30, 0),
    });
    assert_eq!((site.failed().len(), site.most_unusable), (0, 2));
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
fn the_only_free_node_of_a_busy_cluster_does_not_fail_a_whole_sweep() {
    let mut site = Site::new(4, 2);
    site.submit("long", "bob", 6, 0);
    site.submit("sweep", "ann", 40, 0);
    site.run(|id, node| match (id.starts_with("long"), node) {
        (true, _) => End::Exit(80, 0),
        (false, "n4") => End::Exit(0, 127),
        (false, _) => End::Exit(30, 0),
    });
    let failed = site.failed();
    assert!(
        failed.len() <= 4 && failed.iter().all(is_blamed),
        "{failed:?}"
    );
}

#[test]
fn jobs_that_fail_one_at_a_time_do_not_wait_for_a_busy_node() {
    let mut site = Site::new(2, 1);
    let end = |id: &str, _: &str| match id.starts_with("long") {
        true => End::Exit(10_000, 0),
        false => End::Exit(0, 1),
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
    let end = |id: &str, _: &str| match id.starts_with("refused") {
        true => End::NoStart("NodeError"),
        false => End::Exit(1, 0),
    };
    site.submit("refused", "ann", 20, 0);
    site.run_for(100, end);
    site.submit("other", "bob", 4, 0);
    site.run_for(3, end);
    assert_eq!(site.open.len(), 20);
    assert_eq!(site.failed().len(), 0);
}

#[test]
fn blame_is_withdrawn_however_late_the_test_job_fails_elsewhere() {
    let mut site = Site::new(4, 2);
    site.submit("sweep", "ann", 24, 0);
    site.run(|id, _| match index(id) {
        0..6 => End::Exit(200, 0),
        _ => End::Exit(0, 1),
    });
    assert!(site.named.is_some());
    assert!(!site.failed().iter().any(is_blamed));
    assert_eq!(site.node("n4").conditions, []);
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
