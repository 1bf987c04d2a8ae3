//! Where the retry of a failure starts, and how long it waits for another node.

use super::*;

#[test]
fn a_retry_waits_ten_minutes_for_another_node_and_says_so() {
    let mut site = Site::new(2, 1);
    site.submit("long", "bob", 1, 0);
    site.submit("again", "ann", 1, 1);
    let end = |id: &str, _: &str| End::Exit(if id == "long-0" { 900 } else { 0 }, 1);
    site.run_for(20, end);
    let summary = site.w.explain("again-0").summary;
    assert!(summary.contains("1 busy, 1 avoided"), "{summary}");
    site.run_for(570, end);
    assert_eq!(site.w.execution("again-0"), ExecutionState::Queued);
    site.run_for(12, end);
    assert_eq!(site.w.execution("again-0"), ExecutionState::Failed);
}

/// Three nodes. `first` has failed on n1. `second` has failed there so many seconds later, and has
/// released only n1.
fn two_gangs_fail_on_one_node(later_s: i64) -> World {
    let mut w = World::new(3, 1);
    w.rise();
    for id in ["first", "second"] {
        let spec = JobSpec {
            constraints: Some(Box::new(JobConstraints {
                max_retry_count: 3,
                ..Default::default()
            })),
            custom_toolkit_settings: Some(custom_toolkit(id.to_owned())),
            ..spec(2)
        };
        w.try_job(id, spec, "").unwrap();
    }
    w.plan();
    let fail = |w: &mut World, id: &str, seconds: i64| {
        assert_eq!(w.nodes_of(id)[0], "n1");
        for phase in [AttemptNodePhase::Prepared, AttemptNodePhase::Running] {
            for node in w.nodes_of(id) {
                w.report(&node, id, phase);
            }
        }
        w.now += seconds;
        for phase in [AttemptNodePhase::Exited, AttemptNodePhase::Cleaned] {
            let failed = AttemptNodeStatus {
                exit_code: Some(1),
                failure_time: Some(w.time()),
                ..status(phase)
            };
            w.report_status("n1", id, failed);
        }
        w.plan();
    };
    fail(&mut w, "first", 10);
    w.report("n2", "first", AttemptNodePhase::Cleaned);
    fail(&mut w, "second", later_s);
    w
}

#[test]
fn a_retry_waits_for_the_nodes_that_another_gang_is_releasing() {
    // Also after the longest wait, and after the failure has stopped counting against the node.
    for queued_s in [120, 700, 7_200] {
        let mut w = two_gangs_fail_on_one_node(queued_s);
        assert_eq!(w.execution("first"), ExecutionState::Queued, "{queued_s}");
        w.report("n3", "second", AttemptNodePhase::Cleaned);
        w.plan();
        assert_eq!(w.nodes_of("first"), ["n2", "n3"], "{queued_s}");
    }
}

#[test]
fn a_gang_that_does_not_stop_delays_a_retry_by_ten_minutes_at_most() {
    let mut w = two_gangs_fail_on_one_node(120);
    w.now += 600;
    w.plan();
    assert_eq!(w.nodes_of("first"), ["n1", "n2"]);
}
