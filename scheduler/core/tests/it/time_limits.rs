//! Run times and time limits follow the nodes' clocks, whatever the leader's clock shows.

use AttemptNodePhase::{Cleaned, Prepared, Preparing, Running};
use prost_types::{Duration, Timestamp};
use trainyard_core::deadlines;
use trainyard_proto::v1::*;

use crate::world::{self, World, status};

fn seconds(seconds: i64) -> Option<Duration> {
    Some(Duration { seconds, nanos: 0 })
}

/// A job `j` with a limit of a minute has just been placed on all nodes.
fn world(nodes: u32) -> World {
    let mut w = World::new(nodes, 4);
    w.rise();
    let spec = JobSpec {
        constraints: Some(Box::new(JobConstraints {
            max_wall_clock_time: seconds(60),
            ..JobConstraints::default()
        })),
        ..world::spec(nodes)
    };
    w.try_job("j", spec, "").unwrap();
    w.plan();
    w
}

fn report(w: &mut World, node: &str, phase: AttemptNodePhase, reached: bool) {
    let status = AttemptNodeStatus {
        time_limit_reached: Some(reached),
        ..status(phase)
    };
    w.report_status(node, "j", status);
}

/// As judged by a leader whose clock is a day ahead and who has led for an hour.
fn is_overdue(w: &World) -> bool {
    !deadlines::overdue(&w.state).is_empty()
}

#[test]
fn nodes_learn_the_longest_preparation_if_all_have_measured_theirs() {
    for (second, expected) in [(2, 7), (9, 9), (0, 0)] {
        let mut w = world(2);
        for (node, preparation_seconds) in [("n1", 7), ("n2", second)] {
            w.report_status(
                node,
                "j",
                AttemptNodeStatus {
                    preparation_seconds,
                    ..status(Prepared)
                },
            );
        }
        let told = w.state.desired("nodes/n1").assignments.remove(0);
        assert_eq!(told.preparation_seconds, expected);
    }
}

#[test]
fn an_interrupted_attempt_does_not_shorten_estimates() {
    let mut w = World::new(2, 4);
    w.rise();
    w.submit("j", 1);
    w.plan();
    w.now += 100;
    w.lose("n1");
    w.plan();
    w.submit("next", 1);
    let start = w.explain("next").estimated_start.unwrap();
    assert_eq!(start.basis(), EstimateBasis::Guess, "{start:?}");
}

#[test]
fn only_the_node_says_that_the_limit_is_reached() {
    let mut w = world(1);
    assert!(!is_overdue(&w), "the node has not reported yet");
    report(&mut w, "n1", Running, false);
    assert!(!is_overdue(&w));
    report(&mut w, "n1", Running, true);
    assert!(is_overdue(&w));
}

#[test]
fn a_gang_waits_for_a_node_that_may_have_failed_in_time() {
    let mut w = world(2);
    report(&mut w, "n1", Prepared, true);
    assert!(!is_overdue(&w), "it only waits for n2");
    report(&mut w, "n2", Preparing, true);
    assert!(is_overdue(&w), "the preparation counts");

    let mut w = world(2);
    report(&mut w, "n1", Prepared, false);
    report(&mut w, "n2", Prepared, false);
    report(&mut w, "n1", Running, true);
    assert!(!is_overdue(&w));
    w.exit("n2", "j", 0);
    assert!(is_overdue(&w));
}

#[test]
fn run_time_and_usage_are_the_longest_that_a_node_measured() {
    // The end is reported after an outage, or to a leader whose clock is ahead or behind.
    for jump in [36_000, -36_000] {
        let mut w = world(2);
        for node in ["n1", "n2"] {
            w.report(node, "j", Prepared);
        }
        w.now += jump;
        for node in ["n1", "n2"] {
            w.exit(node, "j", 0);
        }
        for (node, ran) in [("n1", 1_800), ("n2", 900)] {
            let cleaned = AttemptNodeStatus {
                run_time: seconds(ran),
                ..status(Cleaned)
            };
            w.report_status(node, "j", cleaned);
        }
        let info = w.job("j").execution_info.unwrap();
        let (start, end) = (info.start_time.unwrap(), info.end_time.unwrap());
        assert_eq!(end.seconds - start.seconds, 1_800);
        assert_eq!(w.attempt("j").release_time.unwrap().seconds, w.now - 1);
        w.now = 40_000;
        let request = ReportUsageRequest {
            start_time: Some(Timestamp::default()),
            ..ReportUsageRequest::default()
        };
        let usage = w.state.report_usage(&request, &w.time());
        assert_eq!(usage.rows[0].node_hours, 1.0);
    }
}

#[test]
fn the_time_of_a_lost_node_is_not_taken_from_the_others() {
    let mut w = world(2);
    w.now += 500;
    w.lose("n1");
    let cleaned = AttemptNodeStatus {
        run_time: seconds(1),
        ..status(Cleaned)
    };
    w.report_status("n2", "j", cleaned);
    let attempt = w.attempt("j");
    assert_eq!(attempt.end_time.unwrap().seconds, w.now - 1);
    assert_eq!(attempt.release_time, None);
}
