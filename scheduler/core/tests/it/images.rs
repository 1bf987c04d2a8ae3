//! The nodes and attempts of a job agree on one version of its image.

use AttemptNodePhase::{Cleaned, Failed, Prepared, Preparing};
use trainyard_proto::v1::*;
use trainyard_shared::job::accessors::detail;

use crate::arrays;
use crate::world::{self, World, status};

fn spec(nodes: u32) -> JobSpec {
    JobSpec {
        container_settings: Some(Box::new(ContainerSettings {
            image_source_registry: Some(ImageSourceRegistry {
                image: "r.example/x".to_owned(),
                ..Default::default()
            }),
            ..Default::default()
        })),
        ..world::spec(nodes)
    }
}

/// A job `j` with an image has just been placed on two nodes.
fn world() -> World {
    let mut w = World::new(2, 4);
    w.rise();
    w.try_job("j", spec(2), "").unwrap();
    w.plan();
    w
}

fn having(phase: AttemptNodePhase, id: &str, is_current: bool) -> AttemptNodeStatus {
    AttemptNodeStatus {
        image: Some(Box::new(ImageVersion {
            name: "r.example/x".to_owned(),
            id: id.to_owned(),
            is_current,
            ..Default::default()
        })),
        ..status(phase)
    }
}

fn order(w: &World, node: &str) -> (Option<String>, bool) {
    let told = w.state.desired(node).assignments.remove(0);
    let order = told.image_order.unwrap();
    (order.version.map(|it| it.id), order.is_final)
}

#[test]
fn the_version_that_a_registry_has_just_named_wins_and_stays() {
    let mut w = world();
    w.report_status("n1", "j", having(Preparing, "old", false));
    assert_eq!(order(&w, "nodes/n2"), (None, false));
    w.report_status("n2", "j", having(Preparing, "new", true));
    assert_eq!(order(&w, "nodes/n1"), (Some("new".to_owned()), true));
    w.report_status("n1", "j", having(Preparing, "new", false));
    assert_eq!(order(&w, "nodes/n1"), (Some("new".to_owned()), true));
}

#[test]
fn jobs_of_a_sweep_that_start_together_learn_that_their_versions_differ() {
    for (second, expected) in [("one", None), ("two", Some("two"))] {
        let mut w = World::new(2, 4);
        w.rise();
        w.ok(arrays::command(
            "s",
            "uid-s",
            spec(1),
            arrays::sweep(&["1", "2"]),
            "",
        ));
        w.plan();
        let [early, late] = ["s-1", "s-0"].map(|id| w.nodes_of(id).remove(0));
        w.report_status(&early, "s-1", having(Preparing, second, false));
        w.report_status(&late, "s-0", having(Preparing, "one", false));
        let told = w
            .state
            .desired(&format!("nodes/{late}"))
            .assignments
            .remove(0);
        let other = told.image_order.unwrap().other_version;
        assert_eq!(other.as_ref().map(|it| it.id.as_str()), expected);
    }
}

#[test]
fn a_node_learns_the_version_that_a_step_ran_elsewhere() {
    let mut w = world();
    let step_images = Vec::from_iter(having(Prepared, "step", true).image.map(|it| *it));
    let reported = AttemptNodeStatus {
        step_images: step_images.clone(),
        ..status(Prepared)
    };
    w.report_status("n1", "j", reported);
    let told = w.state.desired("nodes/n2").assignments.remove(0);
    assert_eq!(told.step_images, step_images);
}

#[test]
fn an_agent_that_reports_no_version_holds_up_no_other() {
    let mut w = world();
    w.report_status("n2", "j", having(Preparing, "own", false));
    w.report_status("n1", "j", status(Prepared));
    assert_eq!(order(&w, "nodes/n2"), (None, true));
}

#[test]
fn a_lost_container_keeps_the_version_and_counts_against_the_node_only_without_a_cause() {
    for (cause, is_counted) in [("Container", false), ("", true)] {
        let mut w = world();
        let error = BatchAiError {
            code: "TaskLost".to_owned(),
            details: vec![detail("node", "nodes/n1"), detail("cause", cause)],
            ..Default::default()
        };
        for phase in [Failed, Cleaned] {
            let failed = AttemptNodeStatus {
                errors: vec![error.clone()],
                ..having(phase, "first", true)
            };
            w.report_status("n1", "j", failed);
        }
        w.report_status("n2", "j", having(Cleaned, "first", false));
        w.plan();
        w.plan();
        assert_eq!(order(&w, "nodes/n2"), (Some("first".to_owned()), false));
        let has_failures = format!("{:?}", w.state).contains("FailedAttempt");
        assert_eq!(has_failures, is_counted, "{cause}");
    }
}
