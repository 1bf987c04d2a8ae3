//! The idle-GPU policy: who is warned, and which jobs are stopped for which waiting jobs.

use prost_types::{Duration, FieldMask};
use trainyard_core::access::Rights;
use trainyard_core::{Refusal, Reply, placement};
use trainyard_proto::v1::*;
use trainyard_store::v1 as store;
use trainyard_store::v1::command::Kind;

use crate::suspension::{pause, report_conditions, resume};
use crate::world::{C, W, World, job, spec, status};

const WARNING_S: u32 = 50;

fn seconds(seconds: i64) -> Option<Duration> {
    Some(Duration { seconds, nanos: 0 })
}

fn mask(path: &str) -> Option<FieldMask> {
    Some(FieldMask {
        paths: vec![path.to_owned()],
    })
}

fn update(field: &str, change: impl FnOnce(&mut IdleGpuPolicy)) -> Kind {
    let mut policy = IdleGpuPolicy::default();
    change(&mut policy);
    Kind::UpdateCluster(store::UpdateCluster {
        cluster: Some(Cluster {
            name: C.into(),
            idle_gpu_policy: Some(policy),
            ..Cluster::default()
        }),
        update_mask: mask(&format!("idle_gpu_policy.{field}")),
    })
}

fn exempt(w: &mut World, name: &str) -> Result<Reply, Refusal> {
    let exemption = IdleExemption {
        name: name.to_owned(),
        ..Default::default()
    };
    w.apply(update("exemptions", |it| it.exemptions = vec![exemption]))
        .reply
}

/// Nodes of four GPUs, with a timeout of 100 s.
fn site(nodes: u32) -> World {
    let mut w = World::new(nodes, 4);
    w.rise();
    w.ok(update("timeout", |it| it.timeout = seconds(100)));
    w
}

fn report(w: &mut World, node: &str, id: &str, gpus_idle_seconds: u32) {
    let status = AttemptNodeStatus {
        gpus_idle_seconds,
        ..status(AttemptNodePhase::Running)
    };
    w.report_status(node, id, status);
}

fn start(w: &mut World, id: &str, nodes: u32, gpus: u32, idle_s: u32) {
    w.submit_gpus(id, nodes, gpus);
    w.plan();
    for node in w.attempt(id).nodes {
        report(w, &node.node["nodes/".len()..], id, idle_s);
    }
}

fn later(w: &mut World) {
    w.now += 100;
    w.plan();
}

fn stopped(w: &World, ids: &[&'static str]) -> Vec<&'static str> {
    let is_stopped = |id: &&str| w.execution(id) == ExecutionState::Terminating;
    ids.iter().copied().filter(is_stopped).collect()
}

fn audited(w: &World) -> Vec<String> {
    let records = w.state.audit_records(0, 100).into_iter();
    records
        .map(|it| format!("{} {}", it.action, it.resource))
        .collect()
}

#[test]
fn a_warned_job_is_stopped_once_the_warning_has_run_out_and_a_job_waits() {
    let mut w = site(1);
    start(&mut w, "idle", 1, 4, WARNING_S);
    let order = w.state.desired("nodes/n1").assignments.remove(0);
    assert_eq!(order.idle_warning_seconds, WARNING_S);
    assert!(order.idle_notice.contains("can be stopped"), "{order:?}");
    let warning = w.explain("idle").idle_gpus.unwrap();
    w.submit("next", 1);
    w.plan();
    assert_eq!(w.execution("idle"), ExecutionState::Running);
    assert_eq!(
        placement::next_change(&w.state, &w.time()),
        warning.stop_time
    );

    // Activity clears the warning, and the next one runs for the whole time again.
    report(&mut w, "n1", "idle", 0);
    later(&mut w);
    assert_eq!(w.attempt("idle").idle_gpus, None);
    report(&mut w, "n1", "idle", WARNING_S);
    w.plan();
    assert_eq!(w.execution("idle"), ExecutionState::Running);

    later(&mut w);
    assert_eq!(w.desired_phase("n1", "idle"), Some(AttemptPhase::Stop));
    w.report("n1", "idle", AttemptNodePhase::Cleaned);
    w.plan();
    assert_eq!(w.error_code("idle"), "GpusIdle");
    assert_eq!(w.execution("next"), ExecutionState::Running);
    assert_eq!(audited(&w), [format!("StopIdleJob {}", job("idle"))]);
}

#[test]
fn estimates_count_on_a_stop_for_as_many_jobs_as_it_makes_room_for() {
    use EstimateBasis::{Guess, Idle};
    let mut w = site(1);
    start(&mut w, "idle", 1, 4, WARNING_S);
    let ids = ["a", "b", "c"];
    for id in ids {
        w.submit_gpus(id, 1, 2);
    }
    let bases = |w: &World| {
        let request = GetClusterQueueRequest {
            name: C.into(),
            ..Default::default()
        };
        let queue = w
            .state
            .cluster_queue(&request, &w.unresponsive, &w.time())
            .unwrap();
        let listed: Vec<_> = queue
            .jobs
            .into_iter()
            .map(|job| job.estimated_start.unwrap().basis())
            .collect();
        assert_eq!(
            listed,
            ids.map(|id| w.explain(id).estimated_start.unwrap().basis())
        );
        listed
    };
    assert_eq!(bases(&w), [Idle, Idle, Guess]);
    let estimate = w.explain("a").estimated_start.unwrap();
    assert_eq!(
        estimate.time,
        w.explain("idle").idle_gpus.unwrap().stop_time
    );
    assert_eq!(estimate.after, [job("idle")]);
    w.ok(update("dry_run", |policy| policy.dry_run = true));
    assert_eq!(bases(&w), [Guess; 3]);
}

#[test]
fn a_job_that_uses_some_of_its_gpus_is_warned_once_and_never_stopped() {
    let mut w = site(2);
    start(&mut w, "partly", 2, 4, 0);
    w.submit("next", 1);
    let report_count = |w: &mut World, idle_gpu_count| {
        let status = AttemptNodeStatus {
            idle_gpu_count,
            ..status(AttemptNodePhase::Running)
        };
        w.report_status("n1", "partly", status);
        later(w);
        w.attempt("partly").partly_idle_gpus
    };
    let first = report_count(&mut w, 3).unwrap();
    report(&mut w, "n2", "partly", WARNING_S);
    let second = report_count(&mut w, 3).unwrap();
    assert_eq!(
        (first.idle_count, second.idle_count, second.held_count),
        (3, 7, 8)
    );
    assert_eq!(
        (second.warning_time, second.stop_time),
        (first.warning_time, None)
    );
    assert_eq!(w.attempt("partly").idle_gpus, None);
    let order = w.state.desired("nodes/n1").assignments.remove(0);
    assert!(order.idle_notice.starts_with("7 of the job's 8 GPUs"));

    // The time as a partly idle job does not shorten the notice.
    report(&mut w, "n1", "partly", WARNING_S);
    w.plan();
    assert_eq!(w.execution("partly"), ExecutionState::Running);
    assert!(w.attempt("partly").idle_gpus.unwrap().stop_time.is_some());
    assert_eq!(report_count(&mut w, 0).unwrap().idle_count, 4);
    assert_eq!(w.execution("partly"), ExecutionState::Running);
    report(&mut w, "n2", "partly", 0);
    assert_eq!(report_count(&mut w, 0), None);
}

#[test]
fn jobs_that_could_not_use_the_gpus_stop_nothing() {
    let mut w = site(2);
    start(&mut w, "idle", 1, 4, WARNING_S);
    start(&mut w, "busy", 1, 4, 0);
    later(&mut w);
    w.submit("held", 1);
    w.ok(Kind::UpdateJob(store::UpdateJob {
        job: Some(Job {
            name: job("held"),
            held: true,
            ..Job::default()
        }),
        update_mask: mask("held"),
    }));
    let depends_on = vec![JobDependency {
        job: Some(ResourceId { id: job("busy") }),
        ..JobDependency::default()
    }];
    w.try_job(
        "dependent",
        JobSpec {
            depends_on,
            ..spec(1)
        },
        "",
    )
    .unwrap();
    w.submit("too-large", 3);
    w.submit("needs-both", 2);
    later(&mut w);
    assert!(stopped(&w, &["idle", "busy"]).is_empty());
    w.terminate("needs-both");

    let quota = |gpus| {
        Kind::UpdateQuota(store::UpdateQuota {
            quota: Some(Quota {
                name: format!("{W}/quota"),
                gpus,
                ..Quota::default()
            }),
            update_mask: mask("gpus"),
        })
    };
    w.ok(quota(Some(8)));
    w.submit("limited", 1);
    later(&mut w);
    assert!(stopped(&w, &["idle", "busy"]).is_empty());
    w.ok(quota(None));
    w.plan();
    assert_eq!(stopped(&w, &["idle", "busy"]), ["idle"]);
}

#[test]
fn no_more_jobs_are_stopped_than_needed_and_the_longest_idle_go_first() {
    let ids = ["a", "b", "c"];
    let mut w = site(3);
    for id in ids {
        start(&mut w, id, 1, 4, WARNING_S);
    }
    for id in ["w1", "w2", "w3", "w4"] {
        w.submit_gpus(id, 1, 1);
    }
    later(&mut w);
    assert_eq!(stopped(&w, &ids), ["a"]);
    w.submit("whole", 1);
    w.plan();
    assert_eq!(stopped(&w, &ids), ["a", "b"]);
}

#[test]
fn a_gang_is_idle_only_if_all_its_nodes_say_so_and_still_respond() {
    let mut w = site(2);
    start(&mut w, "gang", 2, 4, 0);
    w.submit("next", 1);
    report(&mut w, "n1", "gang", WARNING_S);
    later(&mut w);
    assert_eq!(w.attempt("gang").idle_gpus, None);
    report(&mut w, "n2", "gang", WARNING_S);
    w.unresponsive.insert("nodes/n2".to_owned());
    later(&mut w);
    assert_eq!(w.execution("gang"), ExecutionState::Running);
    w.unresponsive.clear();
    w.plan();
    assert_eq!(w.execution("gang"), ExecutionState::Terminating);
}

#[test]
fn a_dry_run_records_each_stop_once_and_ends_with_a_new_warning() {
    let ids = ["a", "b", "c"];
    let mut w = site(3);
    w.ok(update("dry_run", |it| it.dry_run = true));
    for id in ids {
        start(&mut w, id, 1, 4, WARNING_S);
    }
    w.submit("w1", 1);
    w.submit("w2", 1);
    later(&mut w);
    later(&mut w);
    let expected = ["a", "b"].map(|id| format!("StopIdleJobDryRun {}", job(id)));
    assert_eq!(audited(&w), expected);
    w.ok(update("dry_run", |it| it.dry_run = false));
    w.plan();
    assert!(stopped(&w, &ids).is_empty());
    later(&mut w);
    assert_eq!(stopped(&w, &ids), ["a", "b"]);
}

#[test]
fn an_exemption_covers_a_workspace_or_one_job_but_not_its_name() {
    let mut w = site(1);
    start(&mut w, "idle", 1, 4, WARNING_S);
    w.submit("next", 1);
    assert!(exempt(&mut w, &job("missing")).is_err());
    for name in [W.to_owned(), job("idle")] {
        exempt(&mut w, &name).unwrap();
        later(&mut w);
        assert_eq!(w.attempt("idle").idle_gpus, None);
        assert_eq!(w.execution("idle"), ExecutionState::Running);
    }
    let mut seen = w.state.cluster(C).unwrap();
    Rights::Roles(&[]).limit_cluster(&mut seen);
    assert_eq!(seen.idle_gpu_policy.unwrap().exemptions, []);

    w.terminate("next");
    w.terminate("idle");
    w.report("n1", "idle", AttemptNodePhase::Cleaned);
    w.delete(&job("idle")).unwrap();
    start(&mut w, "idle", 1, 4, WARNING_S);
    assert!(w.attempt("idle").idle_gpus.is_some());
}

#[test]
fn each_option_changes_alone_and_the_result_is_checked() {
    let mut w = site(1);
    w.ok(update("warning", |it| it.warning = seconds(10)));
    w.set_policy(QueueOrder::Fifo, 0);
    w.ok(update("dry_run", |it| it.dry_run = true));
    let too_short = update("timeout", |it| it.timeout = seconds(10));
    assert!(w.apply(too_short).reply.is_err());
    let cluster = w.state.cluster(C).unwrap();
    let policy = cluster.idle_gpu_policy.unwrap();
    assert_eq!(
        (policy.timeout, policy.warning),
        (seconds(100), seconds(10))
    );
    assert!(policy.dry_run && cluster.scheduling_policy.is_some());
}

#[test]
fn a_pause_or_an_outage_on_one_node_withdraws_the_warning_and_tells_all_nodes() {
    type Switch = fn(&mut World);
    let switches: [(Switch, Switch); 2] = [
        (|w| pause(w, ""), |w| drop(resume(w))),
        (
            |w| report_conditions(w, "n2", &["StorageHangs"]),
            |w| report_conditions(w, "n2", &[]),
        ),
    ];
    for (suspend, lift) in switches {
        let mut w = site(2);
        start(&mut w, "idle", 2, 4, WARNING_S);
        w.submit("next", 1);
        assert!(w.attempt("idle").idle_gpus.is_some());
        suspend(&mut w);
        let order = w.state.desired("nodes/n1").assignments.remove(0);
        assert_eq!((order.is_suspended, order.idle_warning_seconds), (true, 0));
        later(&mut w);
        assert_eq!(w.attempt("idle").idle_gpus, None);
        assert!(stopped(&w, &["idle"]).is_empty());

        // Even if the nodes still report the old idle time, the job gets its whole notice.
        lift(&mut w);
        w.plan();
        assert!(stopped(&w, &["idle"]).is_empty());
        later(&mut w);
        assert_eq!(stopped(&w, &["idle"]), ["idle"]);
    }
}

#[test]
fn a_new_cluster_warns_after_thirty_minutes_and_stops_nothing() {
    let warning_s = |w: &World| w.state.desired("nodes/n1").assignments[0].idle_warning_seconds;
    let mut older = World::new(1, 4);
    older.rise();
    start(&mut older, "idle", 1, 4, 1_800);
    assert_eq!(
        (warning_s(&older), older.attempt("idle").idle_gpus),
        (0, None)
    );

    let mut w = World::newest(1, 4);
    start(&mut w, "idle", 1, 4, 1_800);
    assert_eq!(warning_s(&w), 1_800);
    assert_eq!(w.attempt("idle").idle_gpus.unwrap().stop_time, None);
    w.submit("next", 1);
    w.now += 86_400;
    w.plan();
    assert_eq!(w.execution("idle"), ExecutionState::Running);

    w.ok(update("warning", |it| it.warning = seconds(0)));
    assert_eq!((warning_s(&w), w.attempt("idle").idle_gpus), (0, None));
    // The default is not in the way of a shorter timeout.
    w.ok(update("warning", |_| {}));
    w.ok(update("timeout", |it| it.timeout = seconds(100)));
    assert_eq!(warning_s(&w), 50);
}
