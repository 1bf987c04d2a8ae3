//! How long the state keeps the sealed secrets of a resource: as long as somebody may need them.

use trainyard_core::{Reply, State, sealed_parts};
use trainyard_proto::v1::{Cluster, ExecutionState, Job, ParameterSweep, SweepParameter};
use trainyard_store::v1::{self as store, command::Kind};

use crate::world::{World, job, spec};

const SEALED: &[u8] = b"sealed";

fn submit(w: &mut World, id: &str) {
    submit_sealed(w, id, SEALED.to_vec());
}

fn submit_sealed(w: &mut World, id: &str, secrets: Vec<u8>) {
    w.ok(Kind::CreateJob(store::CreateJob {
        job: Some(Job {
            name: job(id),
            uid: format!("uid-{id}"),
            spec: Some(spec(1)),
            ..Job::default()
        }),
        secrets,
        ..store::CreateJob::default()
    }));
}

#[test]
fn only_encrypted_variables_outlive_a_failed_job_and_only_for_a_while() {
    let mut w = World::new(1, 0);
    w.rise();
    for (id, exit_code) in [("done", 0), ("failed", 1)] {
        submit_sealed(&mut w, id, sealed_parts::join(SEALED, b"variables"));
        w.run(id, exit_code);
    }
    let kept = sealed_parts::join(b"", b"variables");
    let all = Vec::from_iter(w.state.all_sealed_secrets());
    assert_eq!(all, [(&*job("failed"), &*kept)]);
    assert_eq!(
        State::from_snapshot(&w.state.to_snapshot()).unwrap(),
        w.state
    );
    let mut before = w.time();
    before.seconds += 1;
    w.ok(Kind::DropScripts(store::DropScripts {
        before: Some(before),
    }));
    assert_eq!(w.state.all_sealed_secrets().count(), 0);
}

#[test]
fn a_jobs_secrets_are_kept_until_it_cannot_run_again() {
    let mut w = World::new(1, 0);
    for id in ["done", "lost", "ended"] {
        submit(&mut w, id);
    }
    w.plan();
    assert_eq!(w.state.sealed_secrets(&job("done")), Some(SEALED));
    let restored = State::from_snapshot(&w.state.to_snapshot()).unwrap();
    assert_eq!(restored, w.state);

    w.run("done", 0);
    assert_eq!(w.execution("done"), ExecutionState::Succeeded);
    assert_eq!(w.state.sealed_secrets(&job("done")), None);
    w.terminate("ended");
    assert_eq!(w.state.sealed_secrets(&job("ended")), None);

    // It waits for another node, where it needs them again.
    w.plan();
    let node = w.nodes_of("lost").remove(0);
    w.lose(&node);
    assert_eq!(w.execution("lost"), ExecutionState::Queued);
    assert_eq!(w.state.sealed_secrets(&job("lost")), Some(SEALED));
    w.delete(&job("lost")).unwrap();
    assert_eq!(w.state.all_sealed_secrets().count(), 0);
}

#[test]
fn each_job_of_an_array_has_the_secrets_of_the_template() {
    let mut w = World::new(1, 0);
    w.ok(Kind::CreateJobArray(store::CreateJobArray {
        job: Some(Job {
            name: job("swept"),
            uid: "uid".into(),
            spec: Some(spec(1)),
            ..Job::default()
        }),
        sweep: Some(ParameterSweep {
            parameters: vec![SweepParameter {
                name: "P".into(),
                values: vec!["a".into(), "b".into()],
                ..SweepParameter::default()
            }],
            ..ParameterSweep::default()
        }),
        secrets: SEALED.to_vec(),
        ..store::CreateJobArray::default()
    }));
    for id in ["swept-0", "swept-1"] {
        assert_eq!(w.state.sealed_secrets(&job(id)), Some(SEALED));
    }
}

#[test]
fn a_clusters_secrets_go_with_it() {
    let mut w = World::new(0, 0);
    let name = "workspaces/w/clusters/secret";
    let made = w.ok(Kind::CreateCluster(store::CreateCluster {
        cluster: Some(Cluster {
            name: name.into(),
            uid: "uid".into(),
            ..Cluster::default()
        }),
        secrets: SEALED.to_vec(),
        ..store::CreateCluster::default()
    }));
    assert!(matches!(made.0, Reply::Cluster(_)));
    assert_eq!(w.state.sealed_secrets(name), Some(SEALED));
    w.delete(name).unwrap();
    assert_eq!(w.state.sealed_secrets(name), None);
}
