//! What a job waits for: earlier namesakes, the start of other jobs, and suitable nodes.

use super::*;
use crate::world::{W, spec};

fn named(w: &mut World, id: &str, singleton: bool) {
    let spec = JobSpec {
        display_name: "train".into(),
        singleton,
        ..spec(1)
    };
    w.try_job(id, spec, "").unwrap();
}

fn running(w: &mut World) -> Vec<String> {
    w.plan();
    invariants(&w.state).unwrap();
    let jobs = w.state.jobs(E, "", usize::MAX).into_iter();
    let running = jobs.filter(|it| it.execution_state() == ExecutionState::Running);
    running.map(|it| it.name.replace(&job(""), "")).collect()
}

#[test]
fn a_singleton_waits_for_all_earlier_namesakes() {
    let mut w = world(4);
    for (id, singleton) in [
        ("a", false),
        ("b", false),
        ("c", true),
        ("d", true),
        ("e", true),
    ] {
        named(&mut w, id, singleton);
    }
    assert_eq!(running(&mut w), ["a", "b"]);
    assert!(w.explain("c").blockers[0].remedy.contains("singleton"));
    w.run("b", 1);
    w.terminate("d");
    assert_eq!(running(&mut w), ["a"]);
    w.run("a", 0);
    assert_eq!(running(&mut w), ["c"]);
    w.run("c", 1);
    assert_eq!(running(&mut w), ["e"]);

    change(&mut w, "d", action(JobAction::Retry)).unwrap();
    change(&mut w, "c", action(JobAction::Retry)).unwrap();
    assert_eq!(running(&mut w), ["e"]);
    let rename = JobChange {
        display_name: Some("other".into()),
        ..action(JobAction::Update)
    };
    change(&mut w, "e", rename.clone()).unwrap();
    assert_eq!(running(&mut w), ["c", "e"]);
    change(&mut w, "d", rename).unwrap();
    assert_eq!(w.job("d").waiting_for, [job("e:singleton")]);
}

#[test]
fn a_job_can_wait_for_the_start_of_a_job_or_an_array() {
    let mut w = world(1);
    let mut limited = array("a", "0-1", script());
    limited.sweep.as_mut().unwrap().max_running_jobs = 1;
    w.ok(Kind::CreateJobArray(limited));
    let after = |on: &str| JobSpec {
        depends_on: vec![JobDependency {
            job: Some(ResourceId { id: job(on) }),
            condition: DependencyCondition::Start.into(),
            array: false,
            ..Default::default()
        }],
        ..script()
    };
    w.try_job("first", after("a-0"), "").unwrap();
    w.try_job("whole", after("a"), "").unwrap();
    assert_eq!(w.job("first").waiting_for, [job("a-0")]);
    assert_eq!(running(&mut w), ["a-0", "first"]);
    w.run("a-0", 1);
    w.try_job("late", after("a-0"), "").unwrap();
    assert_eq!(running(&mut w), ["a-1", "first", "late", "whole"]);
}

#[test]
fn a_slurm_job_runs_only_on_the_nodes_that_it_names() {
    let mut w = world(3);
    w.submit("plain", 1);
    w.plan();
    assert_eq!(w.nodes_of("plain"), ["n1"]);
    let mut chosen = script();
    chosen.node_selector.get_or_insert_default().nodes = vec!["n[1,3]".into()];
    w.try_job("chosen", chosen, "").unwrap();
    w.plan();
    assert_eq!(w.nodes_of("chosen"), ["n3"]);
}

#[test]
fn a_job_is_refused_only_if_no_node_is_large_enough() {
    let mut w = world(2);
    let asking = |node_count, gpus, cpus| JobSpec {
        node_count,
        resources_per_node: Some(ResourcesPerNode {
            gpus: Some(gpus),
            cpus,
            ..Default::default()
        }),
        ..script()
    };
    let refused = |spec| {
        w.state
            .unmet_hardware(&W.parse().unwrap(), &spec, None)
            .map(|it| it.field)
    };
    assert_eq!(refused(asking(1, 3, 1)).unwrap(), "resourcesPerNode.gpus");
    assert_eq!(refused(asking(1, 0, 9)).unwrap(), "resourcesPerNode.cpus");
    let mut wide = asking(50, 2, 8);
    assert_eq!(refused(wide.clone()), None);
    wide.node_selector.get_or_insert_default().exclude_nodes = vec!["n1".into()];
    assert_eq!(refused(wide.clone()), None);
    wide.node_selector.get_or_insert_default().labels = vec!["ib".into()];
    assert_eq!(refused(wide.clone()).unwrap(), "nodeSelector.labels");
    wide.node_selector.get_or_insert_default().nodes = vec!["n9".into()];
    assert_eq!(refused(wide).unwrap(), "nodeSelector.nodes[0]");

    w.try_job("wide", asking(50, 0, 1), "").unwrap();
    w.try_job("cpus", asking(2, 0, 8), "").unwrap();
    assert_eq!(running(&mut w), ["cpus"]);
}

#[test]
fn the_start_behind_a_job_without_a_time_limit_is_unknown() {
    let mut w = world(1);
    let whole_node = JobSpec {
        resources_per_node: None,
        ..script()
    };
    w.try_job("a", whole_node.clone(), "").unwrap();
    assert_eq!(running(&mut w), ["a"]);
    w.try_job("b", whole_node, "").unwrap();
    let estimate = w.explain("b").estimated_start.unwrap();
    assert_eq!(estimate.basis(), EstimateBasis::Guess);
}

#[test]
fn without_a_time_limit_a_job_has_the_maximum_or_none() {
    let mut w = world(1);
    let limit = |w: &mut World, id: &str| {
        w.try_job(id, script(), "").unwrap();
        let constraints = w.job(id).spec.unwrap().constraints.unwrap();
        constraints.max_wall_clock_time.unwrap().seconds
    };
    assert_eq!(
        limit(&mut w, "a"),
        trainyard_shared::limits::UNLIMITED_TIME_S
    );
    let seconds = 30 * 86_400;
    w.ok(Kind::UpdateCluster(store::UpdateCluster {
        cluster: Some(Cluster {
            name: crate::world::C.into(),
            job_limits: Some(JobLimits {
                max_time: Some(prost_types::Duration { seconds, nanos: 0 }),
                ..Default::default()
            }),
            ..Default::default()
        }),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["job_limits.max_time".into()],
        }),
    }));
    assert_eq!(limit(&mut w, "b"), seconds);
}

#[test]
fn below_level_22_a_start_on_an_agent_without_the_flag_is_still_skipped() {
    for (level, state) in [(21, ExecutionState::Queued), (22, ExecutionState::Running)] {
        let mut w = World::new(1, 2);
        w.ok(Kind::RaiseFeatureLevel(store::RaiseFeatureLevel { level }));
        w.try_job("j", script(), "").unwrap();
        let plan = trainyard_core::placement::plan(&w.state, &w.unresponsive, &w.time());
        assert_eq!(plan.starts.len(), 1);
        w.ok(Kind::ApplyPlan(plan));
        assert_eq!(w.execution("j"), state);
    }
}
