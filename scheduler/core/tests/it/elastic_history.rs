//! What elastic jobs are charged, and what happens when a node cannot join one.

use AttemptNodePhase::{Cleaned, Failed, Prepared, Preparing, Running};
use trainyard_core::placement;
use trainyard_proto::v1::*;
use trainyard_shared::job::accessors::{detail, former_nodes};

use crate::elastic::elastic_spec;
use crate::world::{World, job, status};

const HOUR: i64 = 3_600;

/// The job `j` runs on n1 to n3, each with four GPUs, and needs two nodes.
fn running(nodes: u32, spec: JobSpec) -> World {
    let mut w = World::new(nodes, 4);
    w.rise();
    w.now = (w.now / (24 * HOUR) + 1) * 24 * HOUR;
    w.try_job("j", spec, "").unwrap();
    w.plan();
    for phase in [Prepared, Running] {
        for node in ["n1", "n2", "n3"] {
            w.report(node, "j", phase);
        }
    }
    w
}

/// As [`running`], but n4 has just replaced n2.
fn joining(nodes: u32) -> World {
    let mut w = running(nodes, elastic_spec(3));
    w.lose("n2");
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n1", "n4", "n3"]);
    w
}

fn failure(phase: AttemptNodePhase, code: &str) -> AttemptNodeStatus {
    AttemptNodeStatus {
        errors: vec![BatchAiError {
            code: code.into(),
            ..Default::default()
        }],
        ..status(phase)
    }
}

fn fail_to_join(w: &mut World, node: &str, code: &str) {
    w.report_status(node, "j", failure(Failed, code));
    assert_eq!(
        w.desired_phase("n1", "j"),
        Some(AttemptPhase::Run),
        "{code}"
    );
    assert_eq!(w.desired_phase(node, "j"), Some(AttemptPhase::Stop));
    w.report_status(node, "j", failure(Cleaned, code));
    w.plan();
    w.check();
}

fn finish(w: &mut World, nodes: &[&str]) {
    for node in nodes {
        w.exit(node, "j", 0);
    }
    for node in nodes {
        w.report(node, "j", Cleaned);
    }
}

/// GPU-hours, node-hours and attempts of each row.
fn usage(w: &World, by: UsageGrouping) -> Vec<String> {
    let request = ReportUsageRequest {
        group_by: by.into(),
        ..Default::default()
    };
    let rows = w.state.report_usage(&request, &w.time()).rows.into_iter();
    rows.map(|row| {
        format!(
            "{:.0} {:.0} {}",
            row.gpu_hours, row.node_hours, row.attempts
        )
    })
    .collect()
}

#[test]
fn a_node_is_charged_only_while_the_job_has_it() {
    let mut w = running(3, elastic_spec(3));
    w.now += 10 * HOUR;
    w.lose("n2");
    assert_eq!(w.explain("j").location, "2 nodes");
    w.now += 20 * HOUR;
    w.hello("n2", 4, "boot-2", vec![]);
    w.plan();
    w.report("n2", "j", Running);
    w.now += 5 * HOUR;
    let check = |w: &World| {
        assert_eq!(usage(w, UsageGrouping::Job), ["340 85 1"]);
        assert_eq!(usage(w, UsageGrouping::GpuModel), ["340 85 1"]);
        assert_eq!(usage(w, UsageGrouping::Day), ["232 58 1", "108 27 1"]);
        let own = w.state.job_usage(&job("j"), &Default::default(), &w.time());
        assert_eq!(format!("{:.0}", own.unwrap().gpu_hours), "340");
        w.check();
    };
    check(&w);
    finish(&mut w, &["n1", "n2", "n3"]);
    w.now += 100 * HOUR;
    check(&w);
}

#[test]
fn a_node_that_cannot_join_is_free_for_other_jobs_and_the_job_succeeds() {
    for code in [
        "JobPreparationFailed",
        "FileServerMountError",
        "LaunchError",
        "NodeError",
        "JobFailed",
    ] {
        let mut w = joining(4);
        fail_to_join(&mut w, "n4", code);
        assert_eq!(w.nodes_of("j"), ["n1", "", "n3"]);
        w.submit("other", 1);
        w.plan();
        assert_eq!(w.nodes_of("other"), ["n4"]);
        finish(&mut w, &["n1", "n3"]);
        assert_eq!(w.execution("j"), ExecutionState::Succeeded);
        w.check();
    }
}

#[test]
fn without_restarts_only_an_early_exit_without_a_known_cause_is_a_failure_to_join() {
    for (ran, cause, phase) in [
        (5, None, AttemptPhase::Run),
        (120, None, AttemptPhase::Stop),
        (5, Some("GpuFault"), AttemptPhase::Stop),
    ] {
        let mut w = joining(4);
        w.report("n4", "j", Running);
        w.now += ran;
        let mut failed = failure(Failed, "JobFailed");
        failed.errors[0]
            .details
            .extend(cause.map(|cause| detail("cause", cause)));
        w.report_status("n4", "j", failed);
        assert_eq!(w.attempt("j").phase(), phase, "{ran} s, {cause:?}");
    }
}

#[test]
fn a_node_that_still_prepares_does_not_count_towards_the_minimum() {
    let mut w = joining(4);
    w.report("n4", "j", Preparing);
    w.lose("n3");
    assert_eq!(w.execution("j"), ExecutionState::Queued);

    let mut w = joining(4);
    w.report("n4", "j", Running);
    w.lose("n3");
    assert_eq!(w.execution("j"), ExecutionState::Running);
    w.exit("n4", "j", 1);
    assert_eq!(w.attempt("j").phase(), AttemptPhase::Stop);
}

#[test]
fn a_new_node_that_uses_up_its_restarts_is_dropped_at_any_time() {
    let mut spec = elastic_spec(3);
    spec.torchrun_settings.as_mut().unwrap().max_restarts = 3;
    let mut w = running(4, spec);
    w.lose("n2");
    w.plan();
    w.report("n4", "j", Running);
    w.now += HOUR;
    fail_to_join(&mut w, "n4", "JobFailed");
    w.exit("n1", "j", 1);
    assert_eq!(w.attempt("j").outcome(), AttemptOutcome::Failed);
}

#[test]
fn the_next_attempt_starts_without_a_node_that_could_not_join() {
    let mut w = joining(4);
    fail_to_join(&mut w, "n4", "JobPreparationFailed");
    w.hello("n1", 4, "boot-2", vec![]);
    w.report("n3", "j", Cleaned);
    w.plan();
    assert_eq!(w.attempt("j").number, 2);
    assert_eq!(w.nodes_of("j"), ["n1", "n3", ""]);
}

#[test]
fn the_next_attempt_starts_on_a_node_that_never_finished_preparing_only_if_it_must() {
    for (lost, expected) in [(None, ["n1", "n3", ""]), (Some("n3"), ["n1", "n4", ""])] {
        let mut w = joining(4);
        w.report("n4", "j", Preparing);
        w.hello("n1", 4, "boot-2", vec![]);
        for node in ["n3", "n4"] {
            w.report(node, "j", Cleaned);
        }
        lost.into_iter().for_each(|node| w.lose(node));
        w.plan();
        assert_eq!(w.attempt("j").number, 2);
        assert_eq!(w.nodes_of("j"), expected);
    }
}

#[test]
fn explain_says_why_a_job_does_not_grow() {
    let says = |w: &World, words: &str| {
        let explanation = w.explain("j");
        assert!(
            explanation.growth_obstacle.contains(words),
            "{explanation:?}"
        );
        assert!(explanation.summary.ends_with(&explanation.growth_obstacle));
    };
    let mut w = running(3, elastic_spec(3));
    assert_eq!(w.explain("j").growth_obstacle, "");
    w.lose("n2");
    says(&w, "it could use 1 more node, but no suitable node");

    let mut w = joining(4);
    w.report("n4", "j", Preparing);
    says(&w, "without n4, where its preparation has not finished");
    fail_to_join(&mut w, "n4", "JobPreparationFailed");
    says(&w, "n4 could not join and no other");
    w.now += HOUR;
    assert_eq!(w.explain("j").growth_obstacle, "", "n4 is tried again");
    w.submit("other", 1);
    says(&w, "queued jobs get free nodes first");

    let mut w = joining(9);
    for node in ["n4", "n5", "n6"] {
        fail_to_join(&mut w, node, "JobPreparationFailed");
    }
    says(&w, "none is tried until");
}

#[test]
fn a_node_is_tried_again_less_and_less_often() {
    let mut w = joining(4);
    for round in 0..20 {
        let failed = w.now;
        fail_to_join(&mut w, "n4", "JobPreparationFailed");
        let due = failed + (300 << round.min(15));
        w.now = due - 2;
        let next = placement::next_change(&w.state, &w.time());
        assert_eq!(next.map(|time| time.seconds), Some(due));
        w.plan();
        assert_eq!(w.nodes_of("j"), ["n1", "", "n3"]);
        w.now = due;
        w.plan();
    }
    let attempt = w.attempt("j");
    assert_eq!(attempt.nodes[1].join.as_ref().unwrap().earlier_runs, 1);
    let former = former_nodes(&attempt);
    assert_eq!((former.len(), &*former[0].node), (17, "nodes/n2"));
}

#[test]
fn a_preparation_that_fails_everywhere_does_not_try_the_whole_cluster() {
    let mut w = joining(9);
    for node in ["n4", "n5", "n6"] {
        fail_to_join(&mut w, node, "JobPreparationFailed");
    }
    assert_eq!(w.nodes_of("j"), ["n1", "", "n3"]);
}

#[test]
fn a_finished_job_does_not_wait_for_the_preparation_of_a_new_node() {
    let mut w = joining(4);
    w.report("n4", "j", Preparing);
    finish(&mut w, &["n1", "n3"]);
    assert_eq!(w.desired_phase("n4", "j"), Some(AttemptPhase::Stop));
    w.report("n4", "j", Cleaned);
    assert_eq!(w.execution("j"), ExecutionState::Succeeded);
}

#[test]
fn a_job_whose_rendezvous_may_be_closed_runs_again_without_the_node_that_closed_it() {
    let mut w = joining(5);
    let fail = |w: &mut World, node: &str| {
        for phase in [AttemptNodePhase::Exited, Cleaned] {
            let exit_code = Some(1);
            w.report_status(
                node,
                "j",
                AttemptNodeStatus {
                    exit_code,
                    ..failure(phase, "JobFailed")
                },
            );
        }
        w.plan();
    };
    fail(&mut w, "n4");
    for _ in 0..17 {
        assert_eq!(w.nodes_of("j"), ["n1", "n5", "n3"]);
        fail(&mut w, "n5");
        w.now += 10_000 * HOUR;
        w.plan();
    }
    fail(&mut w, "n1");
    for node in ["n3", "n5"] {
        w.report(node, "j", Cleaned);
    }
    w.now += HOUR;
    w.plan();
    assert_eq!((w.attempt("j").number, w.job("j").retry_count), (2, 0));
    // n5 may have a fault of its own, so it only joins, which cannot fail the job.
    assert_eq!(w.nodes_of("j"), ["n1", "n3", ""]);
    for node in ["n1", "n3"] {
        w.report(node, "j", Prepared);
    }
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n1", "n3", "n5"]);
    w.lose("n5");
    w.plan();
    assert_eq!(w.desired_phase("n4", "j"), None);
    // A failure of the program itself is final.
    fail(&mut w, "n3");
    w.report("n1", "j", Cleaned);
    assert_eq!(w.execution("j"), ExecutionState::Failed);
}
