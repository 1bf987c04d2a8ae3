//! Jobs of node tests, and what their results do to nodes.

use trainyard_core::node_tests::{self, EXPERIMENT, Orders, Policy};
use trainyard_proto::v1::*;
use trainyard_store::v1::{self as store, command::Kind};

use crate::world::{C, World, spec, status};

fn periodic() -> Policy {
    Policy {
        interval_s: Some(3_600),
        after_quarantine: false,
        ..Default::default()
    }
}

fn world(nodes: u32) -> World {
    let mut w = World::new(nodes, 2);
    w.rise();
    w
}

fn start(id: &str, nodes: Vec<String>, automatic: bool) -> Kind {
    let mut spec = spec(1);
    if automatic {
        spec.set_scheduling_priority(SchedulingPriority::Low);
    }
    Kind::StartNodeTest(store::StartNodeTest {
        id: id.into(),
        uid: format!("uid-{id}"),
        spec: Some(spec),
        nodes,
    })
}

fn result(node: &str, result: NodeTestResult, check: &str, automatic: bool) -> Kind {
    let when = |holds: bool| holds.then(|| check.to_owned()).into_iter().collect();
    Kind::RecordNodeTest(store::RecordNodeTest {
        node: format!("nodes/{node}"),
        status: Some(NodeTestStatus {
            result: result.into(),
            reason: format!("{check}: broken"),
            failed_checks: when(result == NodeTestResult::Failed),
            ..Default::default()
        }),
        passed_checks: when(result == NodeTestResult::Passed),
        automatic,
    })
}

/// A command for random histories.
pub(crate) fn random([a, b, c]: [u8; 3], nodes: [impl AsRef<str>; 2]) -> Kind {
    let nodes = nodes.each_ref().map(AsRef::as_ref);
    match NodeTestResult::try_from(i32::from(c % 10)) {
        Ok(found) => result(
            nodes[0],
            found,
            ["cuda", "disk"][usize::from(b % 2)],
            b % 3 > 0,
        ),
        Err(_) => start(
            &format!("t{}", a % 8),
            names(&nodes[..=usize::from(b % 2)]),
            c > 128,
        ),
    }
}

fn names(ids: &[&str]) -> Vec<String> {
    ids.iter().map(|id| format!("nodes/{id}")).collect()
}

fn state(w: &World, id: &str) -> NodeState {
    w.check();
    w.state.node(&format!("nodes/{id}")).unwrap().state()
}

fn orders(w: &World, policy: Policy) -> Orders {
    node_tests::orders(&w.state, policy, |_| false, &w.time())
}

#[test]
fn a_test_job_spans_the_pool_and_a_cluster_and_is_never_queued_again() {
    let mut w = world(1);
    w.hello("spare", 2, "boot-1", vec![]);
    w.ok(start("t", names(&["n1", "spare"]), false));
    let cluster = |node: &str| w.state.desired(node).assignments[0].cluster.clone();
    assert_eq!(cluster("nodes/n1"), C);
    assert_ne!(cluster("nodes/spare"), C);
    assert!(w.apply(start("u", names(&["n1"]), false)).reply.is_err());
    assert_eq!(w.state.workspaces("", 1)[0].name, "workspaces/w");
    let later = prost_types::Timestamp {
        seconds: w.time().seconds + 60,
        nanos: 0,
    };
    let usage = w.state.report_usage(&ReportUsageRequest::default(), &later);
    assert_eq!(usage.rows, []);
    w.lose("spare");
    w.lose("n1");
    let job = w.state.job(&format!("{EXPERIMENT}/jobs/t")).unwrap();
    assert_eq!(job.execution_state(), ExecutionState::Failed);
    assert_eq!(
        node_tests::surplus_jobs(&w.state, |_| false, &w.time()),
        std::slice::from_ref(&job.name)
    );
    w.check();
}

#[test]
fn only_an_automatic_test_stops_for_a_waiting_job() {
    let mut w = world(3);
    w.ok(start("automatic", names(&["n1"]), true));
    w.ok(start("manual", names(&["n2"]), false));
    let surplus = |w: &World| node_tests::surplus_jobs(&w.state, |_| true, &w.time());
    assert!(surplus(&w).is_empty());
    w.submit("gang", 3);
    assert_eq!(surplus(&w), [format!("{EXPERIMENT}/jobs/automatic")]);
    assert!(orders(&w, periodic()).due.is_empty());
    assert!(w.apply(start("late", names(&["n3"]), true)).reply.is_err());
}

#[test]
fn a_node_stays_out_until_the_failed_check_passes_and_half_of_the_nodes_stay_in() {
    let mut w = world(4);
    w.ok(result("n1", NodeTestResult::Failed, "network", false));
    assert_eq!(state(&w, "n1"), NodeState::Ready);
    for node in ["n1", "n2", "n3"] {
        w.ok(result(node, NodeTestResult::Failed, "network", true));
    }
    w.report_raw("n1", Vec::new());
    w.ok(result("n1", NodeTestResult::Passed, "storage", true));
    let states = ["n1", "n2", "n3"].map(|node| state(&w, node));
    assert_eq!(
        states,
        [NodeState::Unusable, NodeState::Unusable, NodeState::Ready]
    );
    w.ok(result("n1", NodeTestResult::Passed, "network", false));
    w.ok(Kind::RetryNode(store::RetryNode {
        name: "nodes/n2".into(),
    }));
    let states = ["n1", "n2", "n3"].map(|node| state(&w, node));
    assert_eq!(
        states,
        [NodeState::Ready, NodeState::Ready, NodeState::Unusable]
    );
}

#[test]
fn a_node_is_due_after_the_interval_with_partners() {
    let mut w = world(4);
    assert_eq!(orders(&w, Policy::default()), Orders::default());
    for node in ["n2", "n3", "n4"] {
        w.ok(result(node, NodeTestResult::Passed, "cuda", true));
    }
    let found = orders(&w, periodic());
    assert_eq!(
        (found.due, found.partners),
        (names(&["n1"]), names(&["n2", "n3"]))
    );
    w.now += found.next_s.unwrap();
    assert_eq!(orders(&w, periodic()).due, names(&["n1", "n2"]));
}

#[test]
fn a_quarantined_node_waits_for_its_test() {
    let policy = Policy {
        interval_s: None,
        after_quarantine: true,
        ..Default::default()
    };
    let mut w = world(1);
    w.submit("job", 1);
    for _ in 0..3 {
        assert_eq!(orders(&w, policy), Orders::default());
        w.plan();
        let errors = vec![BatchAiError {
            code: "NodeError".into(),
            message: "no disk".into(),
            details: vec![trainyard_shared::job::accessors::detail("node", "nodes/n1")],
        }];
        for phase in [AttemptNodePhase::Failed, AttemptNodePhase::Cleaned] {
            w.report_status(
                "n1",
                "job",
                AttemptNodeStatus {
                    errors: errors.clone(),
                    ..status(phase)
                },
            );
        }
    }
    assert_eq!(orders(&w, policy).hold, names(&["n1"]));
    w.ok(result("n1", NodeTestResult::Pending, "", true));
    w.now += 600;
    w.plan();
    assert_eq!(state(&w, "n1"), NodeState::Unusable);
    let found = orders(&w, policy);
    assert_eq!((found.hold, found.due), (Vec::new(), names(&["n1"])));
    w.ok(result("n1", NodeTestResult::Passed, "cuda", true));
    assert_eq!(state(&w, "n1"), NodeState::Ready);
    assert_eq!(orders(&w, policy), Orders::default());
}

#[test]
fn the_warning_of_a_manual_test_stays_until_its_check_passes_or_is_dismissed() {
    use NodeTestResult::{Failed, Passed};
    let name = "nodes/n1".to_owned();
    let retry = Kind::RetryNode(store::RetryNode { name });
    for clearing in [result("n1", Passed, "network", false), retry] {
        let mut w = world(2);
        let problems = |w: &World| {
            let node = w.state.node("nodes/n1").unwrap();
            assert_eq!(node.state(), NodeState::Ready);
            trainyard_shared::health::of_node(&node, &w.time()).len()
        };
        w.ok(result("n1", Failed, "network", false));
        // The manual failure must not keep the node out of service after an automatic one.
        w.ok(result("n1", Failed, "disk", true));
        w.ok(result("n1", Passed, "disk", true));
        assert_eq!(problems(&w), 1);
        w.ok(clearing);
        assert_eq!(problems(&w), 0);
    }
}
