//! An attempt does not wait for the lease of a node that cannot have started anything.

use trainyard_core::lease::{LeaseTable, LeaseTimes};
use trainyard_core::unstarted::next_command;
use trainyard_proto::v1::AttemptNodePhase::{Cleaned, Prepared, Preparing};
use trainyard_proto::v1::{AttemptPhase, JobConstraints, JobSpec};
use trainyard_store::v1::command::Kind;

use crate::world::{World, spec};

/// Four nodes, of which the first have the job `j`.
fn placed(spec: JobSpec) -> World {
    let mut w = World::new(4, 1);
    w.rise();
    w.try_job("j", spec, "").unwrap();
    w.plan();
    w
}

/// What the leader does when this node has been silent for so long.
fn after_silence(w: &mut World, node: &str, for_ms: u64) -> Option<Kind> {
    let times = LeaseTimes {
        lease_ms: 300_000,
        fence_ms: 45_000,
        heartbeat_ms: 2_000,
    };
    let mut leases = LeaseTable::new(times, 0);
    w.unresponsive.insert(format!("nodes/{node}"));
    for node in w.state.nodes("", usize::MAX) {
        if !w.unresponsive.contains(&node.name) {
            leases.renew(&node.name, node.session_epoch, for_ms);
        }
    }
    next_command(&w.state, &leases, for_ms)
}

#[test]
fn a_gang_is_placed_again_without_a_retry_even_if_it_forbids_a_requeue() {
    let constraints = JobConstraints {
        no_requeue: true,
        ..JobConstraints::default()
    };
    let mut w = placed(JobSpec {
        constraints: Some(Box::new(constraints)),
        ..spec(2)
    });
    w.report("n2", "j", Prepared);
    assert_eq!(after_silence(&mut w, "n1", 9_999), None);
    let command = after_silence(&mut w, "n1", 10_000).unwrap();
    w.ok(command);
    assert_eq!(after_silence(&mut w, "n1", 11_000), None);
    w.report("n1", "j", Prepared);
    assert_eq!(w.desired_phase("n1", "j"), None);
    w.report("n2", "j", Cleaned);
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n2", "n3"]);
    assert_eq!(w.job("j").retry_count, 0);
}

#[test]
fn nodes_that_fall_silent_one_after_another_are_not_awaited_either() {
    let mut w = placed(spec(2));
    for node in ["n1", "n2"] {
        let command = after_silence(&mut w, node, 10_000).unwrap();
        w.ok(command);
    }
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n3", "n4"]);
}

#[test]
fn a_node_that_may_run_a_task_or_a_job_preparation_is_awaited() {
    assert_eq!(after_silence(&mut placed(spec(1)), "n1", 60_000), None);

    let mut w = placed(JobSpec {
        job_preparation: Some(Default::default()),
        ..spec(2)
    });
    w.report("n1", "j", Preparing);
    assert_eq!(after_silence(&mut w, "n1", 60_000), None);
    w.report("n1", "j", Prepared);
    let outdated = after_silence(&mut w, "n1", 60_000).unwrap();
    w.report("n2", "j", Prepared);
    w.ok(outdated);
    assert_eq!(w.desired_phase("n1", "j"), Some(AttemptPhase::Run));
    assert_eq!(after_silence(&mut w, "n1", 60_000), None);
}

#[test]
fn a_cancelled_job_does_not_wait_for_a_node_that_never_reported_it() {
    let mut w = placed(spec(2));
    w.terminate("j");
    w.report("n2", "j", Cleaned);
    let command = after_silence(&mut w, "n1", 10_000).unwrap();
    w.ok(command);
    assert_eq!(w.error_code("j"), "JobTerminated");
}
