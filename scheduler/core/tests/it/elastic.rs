//! Jobs that can do with some of their nodes: they begin with those that are free, go on without
//! lost ones, and take others.

use AttemptNodePhase::{Cleaned, Prepared, Running};
use trainyard_proto::v1::*;
use trainyard_store::v1 as store;
use trainyard_store::v1::command::Kind;

use crate::world::{self, World, status};

/// All nodes of the job end it well.
fn finish(w: &mut World, id: &str) {
    let nodes = w.nodes_of(id);
    for phase in [Prepared, Running] {
        for node in &nodes {
            w.report(node, id, phase);
        }
    }
    for node in &nodes {
        w.exit(node, id, 0);
    }
    for node in &nodes {
        w.report(node, id, Cleaned);
    }
}

pub(crate) fn elastic_spec(nodes: u32) -> JobSpec {
    JobSpec {
        custom_toolkit_settings: None,
        torchrun_settings: Some(Box::new(TorchrunSettings {
            rendezvous_backend: "c10d".into(),
            min_nodes: 2,
            ..Default::default()
        })),
        ..world::spec(nodes)
    }
}

/// A job of torchrun that continues with two of its three nodes, running on n1 to n3 of four.
fn elastic() -> World {
    let mut w = World::new(4, 4);
    assert!(w.try_job("j", elastic_spec(3), "").is_ok());
    w.plan();
    for phase in [Prepared, Running] {
        for node in ["n1", "n2", "n3"] {
            w.report(node, "j", phase);
        }
    }
    w
}

#[test]
fn an_elastic_job_continues_without_a_lost_node_and_gets_another() {
    let mut w = elastic();
    w.lose("n2");
    assert_eq!(w.desired_phase("n1", "j"), Some(AttemptPhase::Run));
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n1", "n4", "n3"]);
    // The newcomer prepares and runs at once; the others learn where it is.
    assert_eq!(w.desired_phase("n4", "j"), Some(AttemptPhase::Run));
    let told = w.state.desired("nodes/n1").assignments[0].clone();
    assert_eq!(told.endpoints[1].agent_address, "n4:7000");
    // The lost one comes back with nothing to do for this job.
    w.hello("n2", 4, "boot-2", vec![]);
    assert_eq!(w.desired_phase("n2", "j"), None);
    finish(&mut w, "j");
    assert_eq!(w.execution("j"), ExecutionState::Succeeded);
    assert_eq!(w.job("j").attempts.len(), 1);
}

#[test]
fn an_elastic_job_takes_no_node_that_it_would_have_to_leave() {
    let mut w = elastic();
    w.now = 1_800_000_000;
    let start = prost_types::Timestamp {
        seconds: w.now + 60,
        nanos: 0,
    };
    let reservation = NodeReservation {
        start_time: Some(start),
        ..NodeReservation::default()
    };
    w.ok(Kind::ReserveNode(store::ReserveNode {
        node: "nodes/n4".into(),
        reservation: Some(reservation),
        clear_deadline: false,
    }));
    w.lose("n2");
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n1", "n2", "n3"], "n4 is kept soon");
    w.ok(Kind::UnreserveNode(store::UnreserveNode {
        node: "nodes/n4".into(),
        start_time: None,
    }));
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n1", "n4", "n3"]);
}

#[test]
fn an_elastic_job_needs_its_first_node_and_enough_others() {
    let mut w = elastic();
    w.lose("n1");
    assert_eq!(w.attempt("j").outcome(), AttemptOutcome::NodeLost);

    let mut w = elastic();
    w.lose("n4");
    w.lose("n2");
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n1", "n2", "n3"], "nothing is free");
    // What fails later is the job's own failure, not that of the node it did without.
    w.exit("n1", "j", 1);
    assert_eq!(w.attempt("j").outcome(), AttemptOutcome::Failed);
    w.report("n1", "j", Cleaned);
    w.report("n3", "j", Cleaned);
    assert_eq!(w.execution("j"), ExecutionState::Failed);

    let mut w = elastic();
    w.lose("n4");
    w.lose("n2");
    w.lose("n3");
    assert_eq!(w.attempt("j").outcome(), AttemptOutcome::NodeLost);
}

#[test]
fn a_lost_node_that_comes_back_takes_its_own_place_again() {
    let mut w = elastic();
    w.lose("n4");
    w.lose("n2");
    let before = w.state.desired("nodes/n1").assignments[0].epoch;
    w.hello("n2", 4, "boot-2", vec![]);
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n1", "n2", "n3"]);
    let told = w.state.desired("nodes/n2").assignments[0].clone();
    assert_eq!(told.phase(), AttemptPhase::Run);
    assert!(told.epoch > before, "its agent would not begin again else");
    // What it says of its first part counts no more.
    let mut old = w.observed("j", status(Cleaned));
    old.epoch = before;
    w.report_raw("n2", vec![old]);
    finish(&mut w, "j");
    assert_eq!(w.execution("j"), ExecutionState::Succeeded);
}

#[test]
fn an_elastic_job_continues_without_a_node_that_was_cut_off() {
    let mut w = elastic();
    let cut_off = |phase| AttemptNodeStatus {
        errors: vec![BatchAiError {
            code: "NodeLost".into(),
            ..BatchAiError::default()
        }],
        ..status(phase)
    };
    w.report_status("n2", "j", cut_off(AttemptNodePhase::Failed));
    assert_eq!(w.desired_phase("n1", "j"), Some(AttemptPhase::Run));
    assert_eq!(w.desired_phase("n2", "j"), Some(AttemptPhase::Stop));
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n1", "n2", "n3"], "it still cleans up");
    w.report_status("n2", "j", cut_off(Cleaned));
    w.plan();
    assert_ne!(w.desired_phase("n2", "j"), Some(AttemptPhase::Stop));
    assert_eq!(w.execution("j"), ExecutionState::Running);
    assert_eq!(w.job("j").attempts.len(), 1);

    let mut w = elastic();
    w.report_status("n1", "j", cut_off(AttemptNodePhase::Failed));
    assert_eq!(w.attempt("j").outcome(), AttemptOutcome::NodeLost);
}

#[test]
fn an_elastic_job_starts_with_the_nodes_that_are_free_and_grows_when_no_other_job_waits() {
    let mut w = World::new(4, 4);
    w.submit("first", 2);
    w.plan();
    let spec = elastic_spec(4);
    assert!(w.try_job("j", spec, "").is_ok());
    w.submit("later", 2);
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n3", "n4", "", ""]);
    for node in ["n3", "n4"] {
        w.report(node, "j", Prepared);
    }
    assert_eq!(w.desired_phase("n3", "j"), Some(AttemptPhase::Run));
    w.report("n3", "j", Running);
    w.report("n4", "j", Running);

    // Queued jobs come first.
    finish(&mut w, "first");
    w.plan();
    assert_eq!(w.nodes_of("later"), ["n1", "n2"]);
    assert_eq!(w.nodes_of("j"), ["n3", "n4", "", ""]);
    finish(&mut w, "later");
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n3", "n4", "n1", "n2"]);
    assert_eq!(w.desired_phase("n1", "j"), Some(AttemptPhase::Run));
    finish(&mut w, "j");
    assert_eq!(w.execution("j"), ExecutionState::Succeeded);

    // A cluster may be smaller than what the job could use.
    assert!(w.try_job("wide", elastic_spec(9), "").is_ok());
    w.plan();
    assert_eq!(
        w.nodes_of("wide").iter().filter(|n| !n.is_empty()).count(),
        4
    );
}

fn limit_gpus(w: &mut World, gpus: u32) {
    w.ok(Kind::UpdateQuota(store::UpdateQuota {
        quota: Some(Quota {
            name: "workspaces/w/quota".into(),
            gpus: Some(gpus),
            ..Quota::default()
        }),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["gpus".into()],
        }),
    }));
    w.plan();
}

#[test]
fn an_elastic_job_starts_and_grows_as_far_as_its_quota_allows() {
    let mut w = World::new(6, 4);
    w.try_job("j", elastic_spec(5), "").unwrap();
    limit_gpus(&mut w, 7);
    assert_eq!(w.execution("j"), ExecutionState::Queued);
    limit_gpus(&mut w, 13);
    for node in ["n1", "n2", "n3"] {
        w.report(node, "j", Prepared);
    }
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n1", "n2", "n3", "", ""]);
    w.lose("n2");
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n1", "n4", "n3", "", ""]);
    limit_gpus(&mut w, 16);
    assert_eq!(w.nodes_of("j"), ["n1", "n4", "n3", "n5", ""]);
}

#[test]
fn a_cluster_does_not_grow_for_nodes_that_a_quota_forbids() {
    let mut w = World::new(0, 4);
    w.delete(world::C).unwrap();
    w.auto_cluster(world::C);
    for node in ["n1", "n2", "n3", "n4"] {
        w.hello(node, 4, "boot-1", vec![]);
    }
    w.try_job("j", elastic_spec(4), "").unwrap();
    limit_gpus(&mut w, 8);
    for node in ["n1", "n2"] {
        w.report(node, "j", Prepared);
    }
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n1", "n2", "", ""]);
    assert_eq!(w.state.cluster(world::C).unwrap().nodes.len(), 2);
}
