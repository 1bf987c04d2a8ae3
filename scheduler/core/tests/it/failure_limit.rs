//! The limit on failures of an array: which failures count, and which jobs are cancelled.

use trainyard_proto::v1::*;
use trainyard_shared::job::accessors::is_cancelled;
use trainyard_store::v1 as store;
use trainyard_store::v1::command::Kind;

use crate::world::{World, job, spec};

/// The jobs `a-0` to `a-5`, of which one runs on each node.
fn array(
    nodes: u32,
    max_failed_jobs: u32,
    cancel_running_jobs: bool,
    constraints: JobConstraints,
) -> World {
    let mut w = World::new(nodes, 0);
    w.rise();
    let create = Kind::CreateJobArray(store::CreateJobArray {
        job: Some(Job {
            name: job("a"),
            uid: "uid-a".into(),
            spec: Some(JobSpec {
                constraints: Some(Box::new(constraints)),
                ..spec(1)
            }),
            ..Job::default()
        }),
        sweep: Some(ParameterSweep {
            parameters: vec![SweepParameter {
                name: "X".into(),
                values: (0..6).map(|value| value.to_string()).collect(),
                ..SweepParameter::default()
            }],
            max_failed_jobs,
            cancel_running_jobs,
            ..ParameterSweep::default()
        }),
        ..Default::default()
    });
    w.ok(create);
    w.plan();
    w
}

fn cancelled(w: &World) -> Vec<u32> {
    (0..6)
        .filter(|index| w.error_code(&format!("a-{index}")) == "TooManyFailures")
        .collect()
}

/// Lets a job run, and then loses its node.
fn interrupt(w: &mut World, id: &str) {
    let node = w.nodes_of(id).remove(0);
    w.report(&node, id, AttemptNodePhase::Running);
    w.lose(&node);
}

#[test]
fn the_limit_cancels_only_the_jobs_of_the_array_that_have_not_started() {
    let mut w = array(2, 2, false, JobConstraints::default());
    w.submit("a-9", 1);
    w.run("a-1", 1);
    assert!(cancelled(&w).is_empty());
    w.run("a-2", 1);
    assert_eq!(cancelled(&w), [3, 4, 5]);
    assert!(is_cancelled(&w.job("a-3")));
    assert_eq!(w.execution("a-9"), ExecutionState::Queued);
    w.run("a-0", 0);
    assert_eq!(w.execution("a-0"), ExecutionState::Succeeded);
    w.check();
}

#[test]
fn running_jobs_are_cancelled_on_request() {
    let mut w = array(2, 1, true, JobConstraints::default());
    w.run("a-1", 1);
    let node = w.nodes_of("a-0").remove(0);
    w.report(&node, "a-0", AttemptNodePhase::Cleaned);
    assert_eq!(cancelled(&w), [0, 2, 3, 4, 5]);
    w.check();
}

#[test]
fn a_job_that_waits_to_resume_is_kept() {
    let mut w = array(2, 1, false, JobConstraints::default());
    interrupt(&mut w, "a-0");
    w.run("a-1", 1);
    assert_eq!(cancelled(&w), [2, 3, 4, 5]);
    assert_eq!(w.execution("a-0"), ExecutionState::Queued);
}

#[test]
fn a_lost_node_does_not_count() {
    let mut w = array(
        2,
        1,
        false,
        JobConstraints {
            no_requeue: true,
            ..JobConstraints::default()
        },
    );
    interrupt(&mut w, "a-0");
    assert_eq!(w.execution("a-0"), ExecutionState::Failed);
    assert!(cancelled(&w).is_empty());
}

#[test]
fn cancellations_and_failures_that_are_retried_do_not_count() {
    let mut w = array(
        1,
        1,
        false,
        JobConstraints {
            max_retry_count: 1,
            ..JobConstraints::default()
        },
    );
    w.run("a-0", 1);
    w.terminate("a-0");
    w.run("a-1", 1);
    assert!(cancelled(&w).is_empty());
    w.run("a-1", 1);
    assert_eq!(cancelled(&w), [2, 3, 4, 5]);
}

#[test]
fn a_retry_of_the_array_starts_the_count_again() {
    let mut w = array(1, 2, false, JobConstraints::default());
    w.run("a-0", 1);
    w.run("a-1", 1);
    for index in 0..6 {
        let job = Some(store::JobReference {
            name: job(&format!("a-{index}")),
            uid: String::new(),
        });
        w.ok(Kind::RetryJob(store::RetryJob { job }));
    }
    w.run("a-0", 1);
    w.run("a-1", 0);
    assert!(cancelled(&w).is_empty());
    w.run("a-2", 1);
    assert_eq!(cancelled(&w), [3, 4, 5]);
}
