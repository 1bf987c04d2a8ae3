use ExecutionState::{Failed, Queued, Running, Succeeded};
use trainyard_core::deadlines;
use trainyard_core::filter::{self, Filter};
use trainyard_core::stalls::{Stalls, Verdict};
use trainyard_shared::job::continuation::output_segment;

use super::*;
use crate::stalls::{silent, stepped, timeout};
use crate::world::E;

fn trainer_and_server(retries: u32) -> World {
    let mut w = site(2, 1);
    w.submit_set(
        "rl",
        &[
            entry("trainer", 1).retries(retries),
            entry("server", 1).service(),
        ],
    );
    w.launch("rl");
    w
}

fn change(w: &mut World, ids: &[&str], action: JobAction) {
    let change = JobChange {
        action: action.into(),
        ..Default::default()
    };
    w.ok(Kind::ChangeJobs(store::ChangeJobs {
        experiment: E.into(),
        job_ids: ids.iter().map(|id| (*id).to_owned()).collect(),
        revision: u64::MAX,
        change: Some(change),
        ..Default::default()
    }));
    w.check();
}

#[test]
fn tasks_launch_when_all_jobs_are_prepared_and_know_each_others_ports() {
    let mut w = site(2, 1);
    w.submit_set("rl", &[entry("trainer", 1), entry("server", 1).service()]);
    w.plan();
    let (first, second) = (
        w.nodes_of("rl-trainer").remove(0),
        w.nodes_of("rl-server").remove(0),
    );
    let prepared = |set_port| AttemptNodeStatus {
        set_port,
        ..status(AttemptNodePhase::Prepared)
    };
    w.report_status(&first, "rl-trainer", prepared(7));
    assert_eq!(
        w.desired_phase(&first, "rl-trainer"),
        Some(AttemptPhase::Prepare)
    );
    w.report_status(&second, "rl-server", prepared(8));
    let order = w
        .state
        .desired(&format!("nodes/{first}"))
        .assignments
        .remove(0);
    assert_eq!(order.phase(), AttemptPhase::Run);
    assert_eq!(
        Vec::from_iter(order.peers.iter().map(|peer| peer.port)),
        [7, 8]
    );
    assert_eq!(order.peers[1].hosts, [format!("10.0.0.{}", &second[1..])]);
}

#[test]
fn a_service_is_stopped_at_the_end_and_dependents_start() {
    let mut w = trainer_and_server(0);
    let depends_on = vec![JobDependency {
        job: Some(ResourceId { id: "rl".into() }),
        ..Default::default()
    }];
    w.try_job(
        "eval",
        JobSpec {
            depends_on,
            ..spec(1)
        },
        "",
    )
    .unwrap();
    w.finish("rl-trainer", 0);
    w.plan();
    assert_eq!(w.execution("eval"), Queued);
    w.clean("rl");
    w.plan();
    assert_eq!(w.states_of_set("rl"), [Succeeded, Succeeded]);
    assert_eq!(w.execution("eval"), Running);
}

#[test]
fn the_failed_dependents_of_a_set_are_found_until_they_are_deleted() {
    let mut w = trainer_and_server(0);
    let mut eval = spec(1);
    eval.depends_on.push(JobDependency {
        job: Some(ResourceId { id: "rl".into() }),
        ..Default::default()
    });
    w.try_job("eval", eval, "").unwrap();
    w.finish("rl-trainer", 1);
    w.plan();
    w.clean("rl");
    w.check();
    let retried = [job("rl-trainer")];
    assert_eq!(w.state.failed_dependents("", &retried), [job("eval")]);
    w.delete(&job("eval")).unwrap();
    w.check();
    assert!(w.state.failed_dependents("", &retried).is_empty());
}

#[test]
fn a_server_that_crashes_after_its_last_client_is_no_failure() {
    let mut w = trainer_and_server(0);
    w.exit(&w.nodes_of("rl-trainer")[0], "rl-trainer", 0);
    w.finish("rl-server", 1);
    w.clean("rl");
    w.plan();
    assert_eq!(w.states_of_set("rl"), [Succeeded, Succeeded]);
}

#[test]
fn a_failure_restarts_all_and_charges_one_until_its_retries_are_used() {
    let mut w = trainer_and_server(1);
    w.submit_gpus("other", 1, 1);
    w.finish("rl-trainer", 3);
    w.plan();
    assert_eq!(w.attempt("rl-server").phase(), AttemptPhase::Stop);
    w.clean("rl");
    w.launch("rl");
    assert_eq!(w.execution("other"), Queued, "the set has kept its nodes");
    assert_eq!(
        [
            w.job("rl-trainer").retry_count,
            w.job("rl-server").retry_count
        ],
        [1, 0]
    );
    assert_eq!(
        w.job("rl-server").attempts[0].errors[0].code,
        "SetInterrupted"
    );
    w.finish("rl-trainer", 3);
    w.clean("rl");
    assert_eq!(w.states_of_set("rl"), [Failed, Failed]);
    assert_eq!(
        [w.error_code("rl-trainer"), w.error_code("rl-server")],
        ["JobFailed", "SetFailed"]
    );
}

#[test]
fn of_two_failures_the_one_with_a_retry_counts_whichever_is_reported_first() {
    for order in [["rl-trainer", "rl-server"], ["rl-server", "rl-trainer"]] {
        let mut w = trainer_and_server(1);
        order.iter().for_each(|id| w.finish(id, 1));
        assert_eq!(w.states_of_set("rl"), [Queued, Queued], "{order:?}");
        assert_eq!(
            [
                w.job("rl-trainer").retry_count,
                w.job("rl-server").retry_count
            ],
            [1, 0]
        );
    }
}

#[test]
fn a_trainer_is_not_charged_for_the_lost_node_of_its_server() {
    let mut w = trainer_and_server(0);
    w.finish("rl-trainer", 1);
    w.lose(&w.nodes_of("rl-server")[0]);
    w.judge();
    assert_eq!(w.states_of_set("rl"), [Queued, Queued]);
    assert_eq!(w.attempt("rl-server").outcome(), AttemptOutcome::NodeLost);
    assert_eq!(w.job("rl-trainer").retry_count, 0);
    let summary = w.explain("rl-trainer").summary;
    assert!(
        summary.contains("do not fit on the usable nodes"),
        "{summary}"
    );
}

#[test]
fn a_job_that_has_succeeded_runs_again_only_if_its_set_restarts() {
    for (retries, expected) in [(1, [Running, Running]), (0, [Succeeded, Failed])] {
        let mut w = site(2, 1);
        w.submit_set("s", &[entry("a", 1), entry("b", 1).retries(retries)]);
        w.launch("s");
        w.finish("s-a", 0);
        w.finish("s-b", 1);
        w.plan();
        assert_eq!(w.states_of_set("s"), expected);
    }
}

fn replicas() -> World {
    let mut w = site(2, 1);
    w.submit_set(
        "ft",
        &[
            entry("r", 1).replicas(2).alone().retries(5),
            entry("hub", 0).service(),
        ],
    );
    w.launch("ft");
    w
}

#[test]
fn a_replica_restarts_alone_and_has_no_address() {
    let mut w = replicas();
    w.finish("ft-r-0", 1);
    w.plan();
    let numbers = ["ft-r-0", "ft-r-1", "ft-hub"].map(|id| w.attempt(id).number);
    assert_eq!(numbers, [2, 1, 1]);
    assert_eq!(w.states_of_set("ft"), [Running; 3]);
    let desired = w.state.desired(&w.attempt("ft-r-0").nodes[0].node);
    assert!(
        desired
            .assignments
            .iter()
            .all(|order| order.peers.len() == 1)
    );
}

#[test]
fn a_replica_does_not_restart_after_the_others_have_finished() {
    let mut w = replicas();
    w.finish("ft-r-0", 1);
    w.finish("ft-r-1", 0);
    w.clean("ft");
    w.plan();
    assert_eq!(w.states_of_set("ft"), [Succeeded; 3]);
    assert_eq!(
        (w.attempt("ft-r-0").number, &*w.error_code("ft-r-0")),
        (1, "SetFinished")
    );
    let late = w.job("ft-r-0");
    for (text, expected) in [
        ("state = cancelled", true),
        ("state = succeeded", false),
        ("state != succeeded AND state != failed", false),
    ] {
        let filter = Filter::parse(filter::Kind::Job, text).unwrap();
        assert_eq!(filter.matches_job(&late), expected, "{text}");
    }
}

#[test]
fn the_unfinished_work_of_a_job_without_replicas_is_a_failure() {
    let mut w = site(2, 1);
    w.submit_set("s", &[entry("a", 1), entry("b", 1).alone().retries(1)]);
    w.launch("s");
    w.finish("s-a", 0);
    w.finish("s-b", 1);
    assert_eq!(w.states_of_set("s"), [Succeeded, Failed]);
}

#[test]
fn one_job_cancels_holds_and_retries_its_whole_set() {
    let mut w = trainer_and_server(0);
    w.terminate("rl-server");
    w.clean("rl");
    assert_eq!(w.error_code("rl-trainer"), "JobTerminated");
    change(&mut w, &["rl-server"], JobAction::Retry);
    w.plan();
    assert!(w.explain("rl-server").summary.contains("job retry w/e/rl"));
    change(&mut w, &["rl-trainer"], JobAction::Retry);
    change(&mut w, &["rl-trainer"], JobAction::Hold);
    w.plan();
    assert_eq!(w.states_of_set("rl"), [Queued, Queued]);
    let summary = w.explain("rl-server").summary;
    assert!(
        summary.contains("rl-trainer of its set cannot start: the job is held"),
        "{summary}"
    );
    change(&mut w, &["rl-trainer"], JobAction::Release);
    w.plan();
    assert_eq!(w.states_of_set("rl"), [Running, Running]);
}

#[test]
fn deleting_a_running_job_cancels_the_others_and_forbids_a_retry() {
    let mut w = trainer_and_server(0);
    w.delete(&job("rl-trainer")).unwrap();
    w.clean("rl");
    assert_eq!(w.ids_of_set("rl"), ["rl-server"]);
    let retry = store::JobReference {
        name: job("rl-server"),
        uid: String::new(),
    };
    let refused = w
        .apply(Kind::RetryJob(store::RetryJob { job: Some(retry) }))
        .reply
        .unwrap_err();
    assert!(refused.message.contains("were deleted"), "{refused}");
}

#[test]
fn a_set_is_continued_only_as_a_whole_and_after_all_its_jobs() {
    let continues = |spec: &mut JobSpec| spec.set_if_exists(IfExists::Continue);
    let again = [
        entry("trainer", 1).with(continues),
        entry("judge", 1).with(continues),
    ];
    let mut w = trainer_and_server(0);
    w.finish("rl-trainer", 0);
    assert!(
        w.try_set("rl", "", &again)
            .unwrap_err()
            .message
            .contains("rl-server runs")
    );
    w.clean("rl");
    assert!(
        w.try_set("rl", "", &[entry("x", 1)])
            .unwrap_err()
            .message
            .contains("already exists")
    );
    let Reply::JobArray(made) = w.try_set("rl", "", &again).unwrap() else {
        panic!()
    };
    w.check();
    let later = w.state.jobs_of_set(&made.set);
    assert!(
        later
            .iter()
            .all(|job| output_segment(job) == output_segment(&w.job("rl-server")))
    );
    assert_eq!(
        later[0].continuation.as_ref().unwrap().job,
        job("rl-trainer")
    );
    assert_eq!(
        w.state.find_job(("", false), (E, "rl"), |_| true).unwrap(),
        [made.set]
    );
}

#[test]
fn the_time_limit_of_a_trainer_counts_before_the_same_limit_of_its_server() {
    let mut w = site(2, 1);
    w.submit_set(
        "rl",
        &[
            entry("server", 1).service().limit(60),
            entry("trainer", 1).limit(60),
        ],
    );
    w.launch("rl");
    for id in ["rl-server", "rl-trainer"] {
        let reached = AttemptNodeStatus {
            time_limit_reached: Some(true),
            ..crate::world::status(AttemptNodePhase::Running)
        };
        let node = w.nodes_of(id).remove(0);
        w.report_status(&node, id, reached);
    }
    let overdue = deadlines::overdue(&w.state);
    assert_eq!(
        Vec::from_iter(overdue.iter().map(|it| &it.name)),
        [&job("rl-trainer")]
    );
}

#[test]
fn a_set_is_idle_only_if_all_its_gpus_are() {
    let mut w = trainer_and_server(0);
    let policy = IdleGpuPolicy {
        timeout: Some(prost_types::Duration {
            seconds: 600,
            nanos: 0,
        }),
        ..Default::default()
    };
    w.ok(Kind::UpdateCluster(store::UpdateCluster {
        cluster: Some(Cluster {
            name: crate::world::C.into(),
            idle_gpu_policy: Some(policy),
            ..Default::default()
        }),
        update_mask: Some(prost_types::FieldMask {
            paths: trainyard_core::idle_gpus::PATHS.map(str::to_owned).into(),
        }),
    }));
    for (id, seconds, expected) in [
        ("rl-server", 600, false),
        ("rl-trainer", 600, true),
        ("rl-trainer", 0, false),
    ] {
        let status = AttemptNodeStatus {
            gpus_idle_seconds: seconds,
            ..status(AttemptNodePhase::Running)
        };
        w.report_status(&w.nodes_of(id)[0], id, status);
        assert_eq!(
            w.attempt("rl-server").idle_gpus.is_some(),
            expected,
            "{id} {seconds}"
        );
    }
}

#[test]
fn a_job_stalls_only_after_the_other_jobs_of_its_set_have() {
    let mut w = site(2, 1);
    let watched = entry("trainer", 1).with(|spec| spec.constraints = Some(Box::new(timeout(60))));
    w.submit_set("rl", &[watched, entry("server", 1).service()]);
    w.launch("rl");
    let mut stalls = Stalls::default();
    let first = (0..1_000).find(|now_s| {
        let due = stalls.due(&w.state, now_s * 1_000).0;
        due.iter().any(|watched| {
            // The trainer waits for a server that works for ten minutes.
            let report = if watched.running.target.job.ends_with("server") {
                stepped(600, *now_s)
            } else {
                silent(*now_s)
            };
            let verdict = stalls.judge(watched, &[report], &w.time(), now_s * 1_000);
            stalls.finish(watched);
            matches!(verdict, Verdict::Stalled(_) | Verdict::TimedOut(_))
        })
    });
    assert!(matches!(first, Some(660..=672)), "{first:?}");
}

#[test]
fn a_service_runs_for_as_long_as_a_restarted_or_extended_job() {
    let mut w = site(2, 1);
    let worker = entry("worker", 1).alone().retries(1).limit(60);
    w.submit_set("ft", &[worker, entry("hub", 1).service().limit(60)]);
    w.launch("ft");
    w.now += 40;
    w.finish("ft-worker", 1);
    w.launch("ft");
    w.now += 30;
    let overdue = deadlines::overdue(&w.state);
    assert_eq!(overdue, []);

    let mut w = site(2, 1);
    let hub = entry("hub", 1).service().limit(60);
    w.submit_set("ft", &[entry("worker", 1).limit(60), hub]);
    let longer = Some(prost_types::Duration {
        seconds: 600,
        nanos: 0,
    });
    w.ok(Kind::ChangeJobs(store::ChangeJobs {
        experiment: E.into(),
        job_ids: vec!["ft-worker".into()],
        revision: u64::MAX,
        change: Some(JobChange {
            action: JobAction::Update.into(),
            max_wall_clock_time: longer,
            ..Default::default()
        }),
        ..Default::default()
    }));
    w.check();
    let constraints = w.job("ft-hub").spec.unwrap().constraints.unwrap();
    assert_eq!(constraints.max_wall_clock_time, longer);
}

#[test]
fn a_job_that_restarts_alone_goes_before_a_job_that_waits_for_its_set() {
    let mut w = site(1, 2);
    let worker = entry("worker", 1).alone().retries(1);
    w.submit_set("ft", &[worker, entry("hub", 1).service()]);
    w.launch("ft");
    let urgent = JobSpec {
        scheduling_priority: SchedulingPriority::High.into(),
        ..spec(1)
    };
    w.try_job("whole", urgent, "").unwrap();
    w.plan();
    w.finish("ft-worker", 1);
    w.plan();
    assert_eq!(w.attempt("ft-worker").number, 2);
}

#[test]
fn a_service_gives_up_a_drained_node_once_it_has_no_job_to_serve() {
    let mut w = site(1, 2);
    let worker = entry("worker", 1).alone().retries(1);
    w.submit_set("ft", &[worker, entry("hub", 1).service()]);
    w.launch("ft");
    w.ok(Kind::ReserveNode(store::ReserveNode {
        node: "nodes/n1".to_owned(),
        reservation: Some(NodeReservation::default()),
        clear_deadline: false,
    }));
    w.plan();
    assert_eq!(w.attempt("ft-hub").phase(), AttemptPhase::Run);
    w.finish("ft-worker", 1);
    w.plan();
    assert_eq!(w.attempt("ft-hub").errors[0].code, "NodeReserved");
    w.clean("ft");
    w.plan();
    assert_eq!(w.states_of_set("ft"), [Queued; 2]);
}
