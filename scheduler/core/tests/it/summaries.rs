//! The summaries behind the dashboard: finished jobs, a cluster's schedule, and events of drains.

use std::collections::BTreeSet;

use trainyard_proto::v1::blocker::Reason;
use trainyard_proto::v1::*;
use trainyard_store::v1 as store;
use trainyard_store::v1::command::Kind;

use crate::world::{self, C, World};

#[test]
fn finished_jobs_are_ordered_by_their_end_and_cancelled_ones_are_counted_apart() {
    let mut world = World::new(2, 0);
    world.submit("long", 1);
    world.plan();
    for (id, code) in [("quick", 1), ("fine", 0)] {
        world.submit(id, 1);
        world.run(id, code);
    }
    world.submit("unwanted", 1);
    world.terminate("unwanted");
    let later = world.time();
    world.run("long", 3);

    let all = world.state.finished_jobs(|_| true, None);
    let counts = (all.succeeded_count, all.failed_count, all.cancelled_count);
    assert_eq!(counts, (1, 2, 1));
    let failed: Vec<&str> = all.failed.iter().map(|it| it.job.as_str()).collect();
    assert_eq!(failed, [world::job("long"), world::job("quick")]);
    assert_eq!(all.succeeded[0].job, world::job("fine"));
    let recent = world.state.finished_jobs(|_| true, Some(later));
    assert_eq!((recent.failed_count, recent.succeeded_count), (1, 0));
    let hidden = world.state.finished_jobs(|_| false, None);
    assert_eq!(hidden, ListFinishedJobsResponse::default());
}

#[test]
fn a_restart_is_listed_with_its_cause_whatever_has_become_of_the_job() {
    let mut world = World::new(2, 0);
    world.submit("j", 1);
    world.plan();
    let restarts = |world: &World, since| -> Vec<String> {
        let found = world
            .state
            .finished_jobs(|_| true, since)
            .restarted
            .into_iter();
        found
            .map(|job| format!("{} {} {}", job.state, job.restarts, job.error.unwrap().code))
            .collect()
    };
    assert!(restarts(&world, None).is_empty());
    let node = world.nodes_of("j").remove(0);
    world.lose(&node);
    assert_eq!(restarts(&world, None), ["queued 1 NodeLost"]);
    world.plan();
    assert_eq!(restarts(&world, None), ["running 1 NodeLost"]);
    assert_eq!(
        world.state.finished_jobs(|_| false, None).restarted_count,
        0
    );
    world.now += 60;
    let later = world.time();
    world.run("j", 0);
    assert_eq!(restarts(&world, None), ["succeeded 1 NodeLost"]);
    assert!(restarts(&world, Some(later)).is_empty());
}

#[test]
fn a_schedule_has_the_reasons_of_explain_and_the_jobs_outside_the_queue() {
    let mut world = World::new(1, 0);
    world.submit("runs", 1);
    world.plan();
    world.submit("next", 1);
    let dependent = JobSpec {
        depends_on: vec![JobDependency {
            job: Some(ResourceId {
                id: world::job("next"),
            }),
            ..JobDependency::default()
        }],
        ..world::spec(1)
    };
    world.try_job("last", dependent, "").unwrap();

    let schedule = (world.state)
        .cluster_schedule(C, &BTreeSet::new(), &world.time())
        .unwrap();
    let counts = (
        schedule.running_count,
        schedule.queued_count,
        schedule.blocked_count,
    );
    assert_eq!(counts, (1, 1, 1));
    assert_eq!(schedule.running[0].job, world::job("runs"));
    let explained = world.explain("next");
    assert_eq!(
        schedule.queued[0].blocker.as_ref(),
        explained.blockers.first()
    );
    assert!(schedule.queued[0].estimated_start.is_some());
    let reason = schedule.blocked[0].blocker.clone().unwrap().reason;
    assert!(
        matches!(reason, Some(Reason::WaitingForJobs(_))),
        "{reason:?}"
    );
    assert_eq!(world.state.queue_lengths(|_| true)[C], 2);
    assert!(world.state.queue_lengths(|_| false).is_empty());
}

#[test]
fn the_event_of_a_drain_says_so() {
    let mut world = World::new(1, 0);
    let drain = store::ReserveNode {
        node: "nodes/n1".into(),
        reservation: Some(NodeReservation {
            reason: "new disks".into(),
            ..NodeReservation::default()
        }),
        clear_deadline: false,
    };
    let events = world.apply(Kind::ReserveNode(drain)).events;
    let event = events.iter().find(|it| it.name == "nodes/n1").unwrap();
    assert_eq!(event.summary, format!("drained in {C}: new disks"));
}
