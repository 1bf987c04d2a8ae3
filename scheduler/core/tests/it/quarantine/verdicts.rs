//! The time between a failure and its verdict, and the end of a pause.

use trainyard_core::{State, placement};
use trainyard_proto::v1::*;
use trainyard_store::v1::{self as store, command::Kind};

use super::{End, Site, status};

fn plan(site: &Site) -> store::ApplyPlan {
    placement::plan(&site.w.state, &site.w.unresponsive, &site.w.time())
}

/// Each GPU's job has failed, and none has been judged.
fn undecided(nodes: u32, gpus: u32, retries: u32) -> Site {
    let mut site = Site::new(nodes, gpus);
    site.submit("j", "ann", (nodes * gpus) as usize, retries);
    site.apply(Kind::ApplyPlan(plan(&site)));
    for id in site.open.clone() {
        site.advance(&id, &|_, _| End::Exit(0, 1));
    }
    site
}

#[test]
fn the_next_leader_finds_a_failure_and_a_repeated_verdict_changes_nothing() {
    let mut site = undecided(1, 1, 5);
    assert_eq!(site.node("n1").free_gpus, Some(1));
    let lost = plan(&site);
    site.w.state = State::from_snapshot(&site.w.state.to_snapshot()).unwrap();
    assert_eq!(plan(&site), lost);
    site.w.plan();
    site.advance("j-0", &|_, _| End::Exit(0, 1));
    let before = site.w.job("j-0");
    assert_eq!((before.attempts.len(), before.retry_count), (2, 1));
    assert_eq!(site.w.ok(Kind::ApplyPlan(lost)).1, []);
    assert_eq!(site.w.job("j-0"), before);
}

#[test]
fn a_job_that_is_cancelled_before_its_verdict_stays_cancelled() {
    let mut site = undecided(1, 1, 5);
    let outdated = plan(&site);
    site.w.terminate("j-0");
    site.apply(Kind::ApplyPlan(outdated));
    site.w.plan();
    assert_eq!(site.w.error_code("j-0"), "JobTerminated");
}

#[test]
fn a_thousand_failures_are_decided_in_one_entry() {
    let mut site = undecided(125, 8, 0);
    assert_eq!(site.failed().len(), 0);
    site.apply(Kind::ApplyPlan(plan(&site)));
    assert_eq!(site.failed().len(), 1_000);
    assert!(placement::is_empty(&plan(&site)));
}

#[test]
fn a_pause_slows_one_user_until_a_job_runs_well_or_an_operator_ends_it() {
    for by_operator in [false, true] {
        let mut site = Site::new(2, 1);
        let end = |id: &str, _: &str| match &id[..1] {
            "l" => End::Exit(10_000, 0),
            "s" => End::Exit(0, 1),
            _ => End::Exit(1, 0),
        };
        site.submit("long", "bob", 1, 0);
        site.run_for(1, end);
        site.submit("sweep", "ann", 10, 0);
        site.run_for(5, end);
        site.submit("other", "bob", 1, 0);
        site.run_for(5, end);
        assert_eq!(site.w.execution("other-0"), ExecutionState::Succeeded);
        assert_eq!(site.failed().len(), 3);
        let message = site.node("n2").conditions.remove(0).message;
        assert!(message.contains("jobs of ann keep failing"), "{message}");
        if by_operator {
            site.apply(Kind::RetryNode(store::RetryNode {
                name: "nodes/n2".into(),
            }));
        }
        site.run_for(if by_operator { 1 } else { 55 }, |_, _| {
            End::Exit(10_000, 0)
        });
        assert_eq!(site.w.execution("sweep-3"), ExecutionState::Running);
        assert_eq!(site.node("n2").conditions, []);
    }
}

#[test]
fn after_a_pause_no_second_job_starts_while_the_first_is_cleaned_up() {
    let mut site = Site::new(2, 2);
    site.submit("long", "bob", 2, 0);
    let runs = |_: &str, _: &str| End::Exit(10_000, 0);
    site.run_for(1, runs);
    site.submit("sweep", "ann", 10, 0);
    site.run_for(5, |id, node| {
        if id.starts_with('s') {
            End::Exit(0, 1)
        } else {
            runs(id, node)
        }
    });
    let [first, second] = [0, 1].map(|index| format!("sweep-{}", site.failed().len() + index));
    site.run_for(30, runs);
    assert_eq!(site.w.execution(&first), ExecutionState::Running);
    let exited = AttemptNodeStatus {
        exit_code: Some(1),
        ..status(AttemptNodePhase::Exited)
    };
    site.report("nodes/n2", &first, exited);
    site.tick_with(|_, _| ());
    assert_eq!(site.w.execution(&second), ExecutionState::Queued);
}
