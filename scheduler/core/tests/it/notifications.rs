//! Which changes of jobs, arrays and nodes queue a notification, and for whom.

use trainyard_builders::custom_toolkit;
use trainyard_core::{Change, summarized_count};
use trainyard_proto::v1::NotificationEvent::{self as Event, *};
use trainyard_proto::v1::{
    AttemptNodePhase, Job, JobConstraints, JobNotifications, JobSpec, ParameterSweep,
    SchedulingPolicy, SchedulingPriority, Subscription, SweepParameter,
};
use trainyard_store::v1::command::Kind;
use trainyard_store::v1::{self as store, DeliveryResult, Notification};

use crate::world::{C, W, World, job, spec};

const ALL: [Event; 8] = [
    Started, Ended, Failed, Preempted, Requeued, Stalled, Idle, Timelimit,
];

fn world(nodes: u32) -> World {
    let mut w = World::new(nodes, 0);
    w.rise();
    w
}

pub(crate) fn subscribe(w: &mut World, user: &str, workspace: &str, events: &[Event]) -> String {
    let name = format!("users/{user}/subscriptions/s{}", w.log.len());
    w.ok(Kind::CreateSubscription(store::CreateSubscription {
        subscription: Some(Subscription {
            name: name.clone(),
            workspace: workspace.to_owned(),
            events: events.iter().map(|it| i32::from(*it)).collect(),
            ..Default::default()
        }),
        ..Default::default()
    }));
    name
}

fn of_ann(id: &str, spec: JobSpec) -> Option<Job> {
    Some(Job {
        name: job(id),
        uid: format!("uid-{id}"),
        user: "ann".to_owned(),
        spec: Some(spec),
        ..Default::default()
    })
}

fn submit(w: &mut World, id: &str, spec: JobSpec) {
    w.ok(Kind::CreateJob(store::CreateJob {
        job: of_ann(id, spec),
        ..Default::default()
    }));
}

fn submit_array(w: &mut World, id: &str, size: u32, spec: JobSpec) {
    let parameter = SweepParameter {
        name: "X".to_owned(),
        values: (0..size).map(|it| it.to_string()).collect(),
        ..Default::default()
    };
    let command = custom_toolkit("train $PARAM_X");
    let spec = JobSpec {
        custom_toolkit_settings: Some(command),
        ..spec
    };
    w.ok(Kind::CreateJobArray(store::CreateJobArray {
        job: of_ann(id, spec),
        sweep: Some(ParameterSweep {
            parameters: vec![parameter],
            ..Default::default()
        }),
        ..Default::default()
    }));
}

fn asking(wanted: JobNotifications) -> JobSpec {
    JobSpec {
        notifications: Some(Box::new(wanted)),
        ..spec(1)
    }
}

/// Checks that the queues survive a snapshot, and empties one.
pub(crate) fn take(w: &mut World, queue: &str) -> Vec<Notification> {
    w.check();
    let mut taken = Vec::new();
    while let Some(next) = w.state.next_notification(queue) {
        w.ok(Kind::SettleNotification(store::SettleNotification {
            queue: queue.to_owned(),
            sequence: next.sequence,
            result: DeliveryResult::Delivered.into(),
            summarized: summarized_count(&next),
        }));
        taken.push(Notification::clone(&next));
    }
    taken
}

fn events(w: &mut World, queue: &str) -> Vec<Event> {
    take(w, queue).iter().map(Notification::event).collect()
}

#[test]
fn each_subscriber_gets_one_message_for_each_change_that_it_asks_for() {
    let mut w = world(1);
    let own = subscribe(&mut w, "ann", "", &ALL);
    let failures = subscribe(&mut w, "bob", W, &[Failed]);
    let others = [
        subscribe(&mut w, "bob", "", &ALL),
        subscribe(&mut w, "ann", "workspaces/w2", &ALL),
    ];
    let constraints = JobConstraints {
        max_retry_count: 1,
        ..Default::default()
    };
    let retried = JobSpec {
        constraints: Some(Box::new(constraints)),
        ..spec(1)
    };
    submit(&mut w, "a", retried);
    w.run("a", 3);
    w.run("a", 4);
    assert_eq!(events(&mut w, &own), [Started, Requeued, Started, Failed]);
    for id in ["cancelled", "deleted"] {
        submit(&mut w, id, spec(1));
    }
    w.terminate("cancelled");
    w.delete(&job("deleted")).unwrap();
    w.delete(&job("a")).unwrap();
    let ends = take(&mut w, &own);
    assert!(
        ends.len() == 2 && ends.iter().all(|it| it.event() == Ended && it.cancelled),
        "{ends:?}"
    );
    let [failure] = &take(&mut w, &failures)[..] else {
        panic!("not one failure");
    };
    assert_eq!((failure.exit_code, failure.attempt), (Some(4), 2));
    for queue in others {
        assert_eq!(events(&mut w, &queue), []);
    }
    assert_eq!(w.state.subscription(&own).unwrap().delivered_count, 6);
}

#[test]
fn an_array_is_reported_as_a_whole_unless_it_asks_otherwise() {
    const QUEUE: &str = "users/ann/addresses/ann@lab.example";
    let mut w = world(1);
    let mut wanted = JobNotifications {
        events: vec![Started.into(), Ended.into()],
        to: vec!["ann@lab.example".to_owned()],
        ..Default::default()
    };
    submit_array(&mut w, "a", 4, asking(wanted.clone()));
    w.run("a-0", 0);
    w.run("a-1", 1);
    w.run("a-2", 0);
    // As retention would.
    w.delete(&job("a-1")).unwrap();
    assert_eq!(events(&mut w, QUEUE), [Started]);
    w.terminate("a-3");
    let [end] = &take(&mut w, QUEUE)[..] else {
        panic!("not one message");
    };
    let array = end.array.as_ref().unwrap();
    assert_eq!((end.event(), &end.resource), (Failed, &job("a-1")));
    assert_eq!((array.succeeded, array.failed, array.cancelled), (2, 1, 1));

    submit_array(&mut w, "b", 300, asking(wanted.clone()));
    let jobs = (0..300).map(|index| store::TerminateJob {
        name: job(&format!("b-{index}")),
        ..Default::default()
    });
    w.ok(Kind::TerminateJobs(store::TerminateJobs {
        jobs: jobs.collect(),
    }));
    assert_eq!(events(&mut w, QUEUE), [Ended]);

    wanted.each_job = true;
    submit_array(&mut w, "c", 2, asking(wanted));
    w.run("c-0", 0);
    w.run("c-1", 0);
    assert_eq!(events(&mut w, QUEUE), [Started, Ended, Started, Ended]);
}

#[test]
fn a_time_limit_is_announced_once_for_each_percentage() {
    let mut w = world(1);
    let queue = subscribe(&mut w, "ann", "", &[]);
    let wanted = JobNotifications {
        events: vec![Timelimit.into()],
        to: vec![queue.rsplit('/').next().unwrap().to_owned()],
        time_limit_percents: vec![90, 50],
        each_job: false,
        ..Default::default()
    };
    submit(&mut w, "a", asking(wanted));
    w.plan();
    let (start, week) = (w.attempt("a").start_time.unwrap().seconds, 7 * 86_400);
    for (percent, expected, next) in [
        (49, 0, Some(50)),
        (50, 1, Some(90)),
        (89, 0, Some(90)),
        (95, 1, None),
    ] {
        w.now = start + week * percent / 100;
        let (warnings, at) = w.state.time_limit_warnings(&w.time());
        assert_eq!(
            at.map(|it| it.seconds),
            next.map(|it| start + week * it / 100)
        );
        // A new leader may repeat the command.
        for warnings in [warnings.clone(), warnings] {
            w.ok(Kind::WarnOfTimeLimits(store::WarnOfTimeLimits { warnings }));
        }
        assert_eq!(
            events(&mut w, &queue),
            vec![Timelimit; expected],
            "{percent}"
        );
    }
}

#[test]
fn preemption_and_a_lost_node_are_told_apart() {
    let mut w = world(1);
    let mut cluster = w.state.cluster(C).unwrap();
    cluster.scheduling_policy = Some(SchedulingPolicy {
        preemption: Some(trainyard_proto::v1::PreemptionSettings {
            by_priority: true,
            ..Default::default()
        }),
        ..Default::default()
    });
    w.ok(Kind::UpdateCluster(store::UpdateCluster {
        cluster: Some(cluster),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["scheduling_policy".to_owned()],
        }),
    }));
    let preemptions = subscribe(&mut w, "ann", "", &[Preempted]);
    let requeues = subscribe(&mut w, "ann", "", &[Requeued]);
    let nodes = subscribe(&mut w, "operator", "", &[Node]);
    let mut low = spec(1);
    low.set_scheduling_priority(SchedulingPriority::Low);
    submit(&mut w, "low", low);
    w.plan();
    let node = w.nodes_of("low").remove(0);
    w.report(&node, "low", AttemptNodePhase::Running);
    w.now += 86_400;
    w.submit_priority("high", 1, SchedulingPriority::High);
    w.plan();
    w.report(&node, "low", AttemptNodePhase::Cleaned);
    w.run("high", 0);
    w.plan();
    assert_eq!(events(&mut w, &nodes), []);
    w.lose(&node);
    assert_eq!(events(&mut w, &preemptions), [Preempted]);
    assert_eq!(events(&mut w, &requeues), [Preempted, Requeued]);
    w.hello(&node, 0, "another boot", Vec::new());
    let [lost, back] = &take(&mut w, &nodes)[..] else {
        panic!("not two messages");
    };
    assert_eq!(lost.problems[0].name, "Lost");
    assert_eq!(back.cleared, ["Lost"]);
}

#[test]
fn a_new_user_of_the_same_name_inherits_nothing() {
    let mut w = world(1);
    let create = Kind::CreateUser(store::CreateUser {
        user: Some(trainyard_proto::v1::User {
            name: "users/ann".to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    });
    w.ok(create.clone());
    subscribe(&mut w, "ann", "", &ALL);
    submit(&mut w, "a", spec(1));
    w.plan();
    assert_eq!(w.state.notification_totals().1, 1);
    w.ok(Kind::DeleteUser(store::Delete {
        name: "users/ann".to_owned(),
        ..Default::default()
    }));
    assert_eq!(
        (
            w.state.subscriptions("-").len(),
            w.state.notification_totals().1
        ),
        (0, 0)
    );
    w.ok(create);
    let queue = subscribe(&mut w, "ann", "", &ALL);
    w.run("a", 0);
    assert_eq!(events(&mut w, &queue), []);
}

#[test]
fn an_installation_without_subscriptions_stores_nothing() {
    let mut w = world(1);
    w.submit("a", 1);
    let (_, changes) = w.ok(Kind::TerminateJob(store::TerminateJob {
        name: job("a"),
        ..Default::default()
    }));
    assert!(!changes.contains(&Change::Notifications));
    let snapshot: store::Snapshot = prost::Message::decode(&*w.state.to_snapshot()).unwrap();
    assert_eq!(snapshot.notifications, None);
}

#[test]
fn a_burst_becomes_a_summary_and_nothing_is_dropped() {
    let mut w = world(0);
    let queues = [
        subscribe(&mut w, "ann", "", &[Ended]),
        subscribe(&mut w, "ann", W, &[Ended]),
    ];
    let each = asking(JobNotifications {
        each_job: true,
        ..Default::default()
    });
    submit_array(&mut w, "a", 700, each);
    for index in 0..699 {
        w.ok(Kind::TerminateJob(store::TerminateJob {
            name: job(&format!("a-{index}")),
            ..Default::default()
        }));
    }

    // A summary that grows while it is being sent stays queued.
    let second = |w: &World| {
        w.state
            .notifications_from(&queues[0], 0)
            .nth(1)
            .cloned()
            .unwrap()
    };
    let sent = second(&w);
    w.terminate("a-699");
    w.ok(Kind::SettleNotification(store::SettleNotification {
        queue: queues[0].clone(),
        sequence: sent.sequence,
        result: DeliveryResult::Delivered.into(),
        summarized: summarized_count(&sent),
    }));
    assert!(summarized_count(&second(&w)) > summarized_count(&sent));
    assert_eq!(w.state.notification_totals().1, 1_000);

    for queue in &queues {
        let taken = take(&mut w, queue);
        let [kind] = &taken[1].summarized[..] else {
            panic!("{:?}", taken[1]);
        };
        assert_eq!(
            (&*kind.workspace, kind.event(), kind.cancelled),
            (W, Ended, true)
        );
        assert_eq!(kind.examples[0], job("a-1"));
        assert_eq!(kind.count + taken.len() as u64 - 1, 700);
    }
    let (totals, _) = w.state.notification_totals();
    assert_eq!((totals.delivered, totals.dropped), (1_400, 0));
}

#[test]
fn the_leader_turns_the_rest_of_a_queue_into_one_summary() {
    let mut w = world(0);
    let queue = subscribe(&mut w, "ann", "", &[Ended]);
    let each = asking(JobNotifications {
        each_job: true,
        ..Default::default()
    });
    submit_array(&mut w, "a", 6, each);
    (0..5).for_each(|index| w.terminate(&format!("a-{index}")));
    let summarize = |w: &mut World, place| {
        let message = w.state.notifications_from(&queue, 0).nth(place);
        let sequence = message.map_or(u64::MAX, |message| message.sequence);
        let queue = queue.clone();
        w.ok(Kind::SummarizeNotifications(
            store::SummarizeNotifications { queue, sequence },
        ));
    };
    summarize(&mut w, 1);
    w.terminate("a-5");
    // A single message stays as it is, and an unknown one changes nothing.
    summarize(&mut w, 2);
    summarize(&mut w, 3);
    assert_eq!(w.state.notification_totals().1, 3);
    let taken = take(&mut w, &queue);
    assert_eq!(
        Vec::from_iter(taken.iter().map(summarized_count)),
        [0, 4, 0]
    );
    let (totals, pending) = w.state.notification_totals();
    assert_eq!((totals.delivered, totals.dropped, pending), (6, 0, 0));
}
