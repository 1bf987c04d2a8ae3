//! The nodes of the components of a heterogeneous Slurm job.

use super::*;
use crate::world::C;

/// Submits `h`, whose components `a` and `b` would fit on one node.
fn submit(w: &mut World) {
    let component = |name: &str, steps_only: bool| {
        entry(name, 1).with(|spec| {
            let settings = SlurmSettings {
                steps_only,
                ..SlurmSettings::default()
            };
            spec.custom_toolkit_settings = None;
            spec.slurm_settings = Some(Box::new(settings));
        })
    };
    w.submit_set(
        "h",
        &[component("a", false), component("b", true).service()],
    );
    w.plan();
}

#[test]
fn components_share_a_node_only_if_the_cluster_has_too_few() {
    for (nodes, are_together) in [(1, true), (2, false)] {
        let mut w = site(nodes, 4);
        submit(&mut w);
        assert_eq!(w.nodes_of("h-a") == w.nodes_of("h-b"), are_together);
    }
}

#[test]
fn components_wait_for_a_busy_node() {
    let mut w = site(2, 4);
    w.submit("busy", 1);
    w.plan();
    submit(&mut w);
    assert_eq!(w.states_of_set("h"), [ExecutionState::Queued; 2]);
    w.finish("busy", 0);
    w.plan();
    assert_ne!(w.nodes_of("h-a"), w.nodes_of("h-b"));
}

#[test]
fn a_cluster_grows_to_give_each_component_a_node() {
    let mut w = site(0, 4);
    w.delete(C).unwrap();
    w.auto_cluster(C);
    for node in ["n1", "n2"] {
        w.hello(node, 4, "boot-1", vec![]);
    }
    submit(&mut w);
    assert_ne!(w.nodes_of("h-a"), w.nodes_of("h-b"));
}
