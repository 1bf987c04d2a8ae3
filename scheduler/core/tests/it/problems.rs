//! `job explain` names the problems of the nodes that concern the job.

use trainyard_core::problems;
use trainyard_proto::v1::*;
use trainyard_store::v1 as store;
use trainyard_store::v1::command::Kind;

use crate::world::World;

fn explain(w: &World, job: &str) -> (String, Vec<String>) {
    let mut explanation = w.explain(job);
    problems::add_to(&mut explanation, &w.state, |_| None, &w.time());
    let line = |it: &NodeProblem| format!("{} {} {}", it.severity, it.node, it.message);
    let lines = explanation.node_problems.iter().map(line).collect();
    (explanation.summary, lines)
}

#[test]
fn a_running_job_hears_of_its_own_node_and_a_waiting_one_of_those_it_lacks() {
    let mut w = World::new(2, 4);
    w.rise();
    w.submit("runs", 1);
    w.plan();
    let busy = format!("nodes/{}", w.nodes_of("runs")[0]);
    let other = if busy == "nodes/n1" {
        "nodes/n2"
    } else {
        "nodes/n1"
    };
    w.ok(Kind::ReportAttempts(store::ReportAttempts {
        node: busy.clone(),
        session_epoch: w.state.node(&busy).unwrap().session_epoch,
        conditions: vec![NodeCondition {
            name: "GpuFaults".into(),
            severity: NodeConditionSeverity::Warning.into(),
            message: "Xid 79".into(),
            ..NodeCondition::default()
        }],
        ..store::ReportAttempts::default()
    }));
    w.ok(Kind::ReserveNode(store::ReserveNode {
        node: other.into(),
        reservation: Some(NodeReservation {
            reason: "new disks".into(),
            ..NodeReservation::default()
        }),
        clear_deadline: false,
    }));
    w.submit("both", 2);
    assert_eq!(
        explain(&w, "runs").1,
        [format!("warning {busy} GpuFaults: Xid 79")]
    );
    let (summary, problems) = explain(&w, "both");
    assert_eq!(problems, [format!("notice {other} drained: new disks")]);
    assert!(!summary.contains("when running jobs finish"), "{summary}");
    assert!(summary.contains("new disks"), "{summary}");
}
