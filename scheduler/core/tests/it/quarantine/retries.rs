//! Where a retry starts, for how long it waits, and who may take its nodes meanwhile.

use trainyard_builders::JobBuilder;
use trainyard_core::stalls;

use super::*;
use crate::world::C;

const DAY: i64 = 86_400;

fn seconds(seconds: i64) -> prost_types::Duration {
    prost_types::Duration { seconds, nanos: 0 }
}

fn world(nodes: u32) -> World {
    let mut w = World::new(nodes, 1);
    w.rise();
    w
}

/// A job of one day with three retries.
fn retried(nodes: u32) -> JobSpec {
    let mut spec = JobBuilder::new("train").nodes(nodes).spec();
    let constraints = spec.constraints.get_or_insert_default();
    (constraints.max_retry_count, constraints.max_wall_clock_time) = (3, Some(seconds(DAY)));
    spec
}

fn submit(w: &mut World, id: &str, spec: JobSpec, priority: SchedulingPriority) {
    let job = Job {
        name: job(id),
        uid: format!("uid-{id}"),
        user: id.into(),
        spec: Some(JobSpec {
            scheduling_priority: priority.into(),
            ..spec
        }),
        ..Default::default()
    };
    w.ok(Kind::CreateJob(store::CreateJob {
        job: Some(job),
        ..Default::default()
    }));
    w.plan();
}

/// Each job belongs to another user.
fn start(w: &mut World, id: &str, spec: JobSpec) {
    submit(w, id, spec, SchedulingPriority::Normal);
}

fn run_for(w: &mut World, id: &str, seconds: i64) -> Vec<String> {
    let nodes = w.nodes_of(id);
    for phase in [AttemptNodePhase::Prepared, AttemptNodePhase::Running] {
        nodes.iter().for_each(|node| w.report(node, id, phase));
    }
    w.now += seconds;
    nodes
}

/// The program fails on the job's first node, which is then free.
fn fail_first(w: &mut World, id: &str, after_s: i64) -> Vec<String> {
    let mut nodes = run_for(w, id, after_s);
    let first = nodes.remove(0);
    for phase in [AttemptNodePhase::Exited, AttemptNodePhase::Cleaned] {
        let failed = AttemptNodeStatus {
            exit_code: Some(1),
            failure_time: Some(w.time()),
            ..status(phase)
        };
        w.report_status(&first, id, failed);
    }
    w.plan();
    nodes
}

fn release(w: &mut World, id: &str, nodes: &[String]) {
    for node in nodes {
        w.report(node, id, AttemptNodePhase::Cleaned);
        w.plan();
    }
}

fn fail(w: &mut World, id: &str, after_s: i64) {
    let others = fail_first(w, id, after_s);
    release(w, id, &others);
}

fn stall(w: &mut World, id: &str, node: &str) {
    let nodes = run_for(w, id, 300);
    let mark = store::ReportProgress {
        job: job(id),
        epoch: w.attempt(id).epoch,
        ..Default::default()
    };
    let ranks = vec![RankProcess {
        node: format!("nodes/{node}"),
        ..Default::default()
    }];
    let stacks = JobStacks {
        groups: vec![StackGroup {
            ranks,
            odd: true,
            ..Default::default()
        }],
        ..Default::default()
    };
    w.ok(Kind::ReportProgress(stalls::timed_out(
        mark, &stacks, false, None,
    )));
    release(w, id, &nodes);
}

/// The end of the wait that `job explain` shows.
fn wait_end(w: &World, id: &str) -> i64 {
    match w.explain(id).blockers.remove(0).reason {
        Some(blocker::Reason::WaitingAfterFailures(wait)) => wait.end_time.unwrap().seconds,
        other => panic!("{other:?}"),
    }
}

/// Checks that the leader wakes at the end of the job's wait, and that the job starts only then.
/// Returns the seconds since its last attempt.
fn sit_out(w: &mut World, id: &str) -> i64 {
    let (end, release) = (wait_end(w, id), w.attempt(id).end_time.unwrap().seconds);
    w.now = end - 1;
    assert_eq!(
        placement::next_change(&w.state, &w.time()).unwrap().seconds,
        end
    );
    w.plan();
    assert_eq!(w.execution(id), ExecutionState::Queued);
    w.now = end;
    w.plan();
    assert_eq!(w.execution(id), ExecutionState::Running);
    end - release
}

#[test]
fn a_retry_takes_a_free_node_and_otherwise_restarts_in_place() {
    for (nodes, expected) in [(3, "n3"), (2, "n2")] {
        let mut w = world(nodes);
        start(&mut w, "long", spec(1));
        start(&mut w, "j", retried(1));
        fail(&mut w, "j", 10);
        assert_eq!(w.attempt("j").number, 2);
        assert_eq!(w.nodes_of("j"), [expected]);
    }
}

#[test]
fn only_a_higher_priority_takes_the_nodes_of_a_retry() {
    use SchedulingPriority::{High, Low, Normal};
    for priority in [Low, Normal, High] {
        for (order, depth) in [(QueueOrder::Fairshare, 4), (QueueOrder::Fifo, 0)] {
            let mut w = world(3);
            w.set_policy(order, depth);
            start(&mut w, "long", spec(1));
            start(&mut w, "j", retried(2));
            submit(&mut w, "other", spec(1), priority);
            fail(&mut w, "j", 3_600);
            let first = if priority == High { "other" } else { "j" };
            assert_eq!(w.execution(first), ExecutionState::Running, "{priority:?}");
        }
    }
}

#[test]
fn further_retries_after_short_attempts_are_delayed_and_keep_their_nodes() {
    let mut w = world(2);
    start(&mut w, "j", retried(2));
    start(&mut w, "other", spec(1));
    fail(&mut w, "j", 3_600);
    for delay in [20, 60] {
        fail(&mut w, "j", 5);
        assert_eq!(sit_out(&mut w, "j"), delay);
    }
    assert_eq!(w.attempt("j").number, 4);
}

#[test]
fn a_retry_after_a_long_attempt_is_not_delayed() {
    let mut w = world(1);
    start(&mut w, "j", retried(1));
    (0..3).for_each(|_| fail(&mut w, "j", 60));
    assert_eq!(w.attempt("j").number, 4);
}

#[test]
fn a_job_that_keeps_failing_gives_up_its_nodes() {
    // At once, for a quarter of an hour; or just before its time limit.
    for (after_s, most) in [(1, 7), (DAY - 60, 2)] {
        let mut w = world(1);
        let mut spec = retried(1);
        spec.constraints.as_mut().unwrap().max_retry_count = 100;
        start(&mut w, "j", spec.clone());
        start(&mut w, "other", spec);
        while w.execution("other") == ExecutionState::Queued {
            if w.execution("j") == ExecutionState::Queued {
                sit_out(&mut w, "j");
            }
            assert!(w.attempt("j").number <= most, "{after_s}");
            fail(&mut w, "j", after_s);
        }
        assert!(w.attempt("j").number > 1);
    }
}

#[test]
fn a_gang_that_does_not_stop_holds_its_free_nodes_for_a_quarter_of_an_hour() {
    let mut w = world(2);
    start(&mut w, "j", retried(2));
    start(&mut w, "other", spec(1));
    fail_first(&mut w, "j", 100);
    assert_eq!(w.execution("other"), ExecutionState::Queued);
    w.now += 900;
    w.plan();
    assert_eq!(w.nodes_of("other"), ["n1"]);
}

#[test]
fn no_node_is_held_for_a_job_that_will_not_run_again() {
    let mut w = world(2);
    start(&mut w, "j", spec(2));
    start(&mut w, "other", spec(1));
    fail_first(&mut w, "j", 100);
    assert_eq!(w.nodes_of("other"), ["n1"]);
}

#[test]
fn the_retry_of_a_backfilled_job_delays_no_reservation() {
    let mut w = world(2);
    start(&mut w, "long", retried(1));
    start(&mut w, "gang", retried(2));
    let mut short = retried(1);
    short.constraints.as_mut().unwrap().max_wall_clock_time = Some(seconds(DAY - 600));
    start(&mut w, "short", short);
    fail(&mut w, "short", 3_600);
    assert_eq!(w.execution("short"), ExecutionState::Queued);
}

#[test]
fn after_two_stalls_a_job_waits_ten_minutes_for_another_node_and_preempts_no_one() {
    let mut w = world(3);
    let mut cluster = w.state.cluster(C).unwrap().clone();
    let policy = cluster.scheduling_policy.get_or_insert_default();
    policy.preemption.get_or_insert_default().by_priority = true;
    w.ok(Kind::UpdateCluster(store::UpdateCluster {
        cluster: Some(cluster),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["scheduling_policy".into()],
        }),
    }));
    submit(&mut w, "long", spec(1), SchedulingPriority::Low);
    w.now += DAY;
    start(&mut w, "j", retried(2));
    stall(&mut w, "j", "n3");
    assert_eq!(w.attempt("j").number, 2);
    stall(&mut w, "j", "n3");
    submit(&mut w, "other", spec(1), SchedulingPriority::Low);
    let summary = w.explain("j").summary;
    assert!(summary.contains("stalled twice on n3"), "{summary}");
    assert_eq!(sit_out(&mut w, "j"), 600);
    assert_eq!(w.nodes_of("j"), ["n2", "n3"]);
    assert_eq!(w.execution("long"), ExecutionState::Running);
}

#[test]
fn a_retry_takes_a_node_from_the_pool_but_none_from_another_cluster() {
    for has_pool in [true, false] {
        let mut w = world(0);
        w.auto_cluster("workspaces/w/clusters/auto");
        let mut donor = w.state.cluster(C).unwrap().clone();
        (donor.name, donor.uid) = ("workspaces/w/clusters/donor".into(), "donor".into());
        donor.set_vm_priority(VmPriority::Lowpriority);
        let scale = donor.scale_settings.as_mut().unwrap();
        scale.manual.as_mut().unwrap().target_node_count = 1;
        w.ok(Kind::CreateCluster(store::CreateCluster {
            cluster: Some(donor),
            ..Default::default()
        }));
        for number in 1..=2 + u32::from(has_pool) {
            w.hello(&format!("n{number}"), 1, "boot", vec![]);
        }
        let mut spec = retried(1);
        spec.cluster.get_or_insert_default().id = "workspaces/w/clusters/auto".into();
        start(&mut w, "j", spec);
        let first = w.nodes_of("j");
        fail(&mut w, "j", 10);
        assert_eq!(w.attempt("j").number, 2);
        assert_eq!(w.nodes_of("j") != first, has_pool);
        let nodes = w.state.nodes("", usize::MAX);
        assert!(nodes.iter().any(|node| node.cluster.ends_with("donor")));
    }
}

#[test]
fn timeouts_make_a_node_the_last_choice_and_nothing_more() {
    let mut w = world(2);
    for id in ["a", "b", "c"] {
        start(&mut w, id, spec(1));
        assert_eq!(run_for(&mut w, id, 100), ["n1"]);
        w.ok(Kind::TerminateJob(store::TerminateJob {
            name: job(id),
            cause: store::TerminateCause::WallClock.into(),
            ..Default::default()
        }));
        release(&mut w, id, &["n1".into()]);
        assert_eq!(w.error_code(id), "JobWallClockTimeExceeded");
    }
    for (id, node) in [("d", "n2"), ("e", "n1")] {
        start(&mut w, id, spec(1));
        assert_eq!(w.nodes_of(id), [node]);
    }
    assert_eq!(w.state.node("nodes/n1").unwrap().conditions, []);
}

#[test]
fn a_brief_outage_causes_a_brief_pause_however_many_jobs_it_fails() {
    let mut site = Site::new(2, 8);
    let end = |id: &str, _: &str| End::Exit(if id.starts_with('l') { DAY } else { 0 }, 1);
    site.submit("long", "bob", 8, 0);
    site.run_for(1, end);
    site.submit("sweep", "ann", 60, 0);
    site.run_for(10, end);
    assert!(wait_end(&site.w, "sweep-59") <= site.w.now + 30);
    site.run_for(60, |_, _| End::Exit(DAY, 0));
    assert_eq!(site.node("n2").free_gpus, Some(0));
}

#[test]
fn a_delayed_gang_that_loses_a_node_to_a_higher_priority_keeps_the_others() {
    let mut w = world(3);
    start(&mut w, "j", retried(3));
    (0..2).for_each(|_| fail(&mut w, "j", 1));
    submit(&mut w, "low", spec(1), SchedulingPriority::Low);
    let summary = w.explain("low").summary;
    assert!(
        summary.contains("n1 is held for the retry of j"),
        "{summary}"
    );
    submit(&mut w, "high", spec(1), SchedulingPriority::High);
    w.run("high", 0);
    w.now += 20;
    w.plan();
    assert_eq!(w.attempt("j").number, 3);
    assert_eq!(w.execution("low"), ExecutionState::Queued);
}
