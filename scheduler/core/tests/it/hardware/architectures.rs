//! Clusters with x86 and Arm nodes: no gang mixes them, and no job waits or is stopped for nodes
//! that it could not use together.

use trainyard_core::placement;

use super::*;

/// Nodes n0, n1, ... with one letter each: `a` is Arm, `x` is x86. Cluster `m` takes them.
fn mixed(letters: &str, scale: ScaleSettings, policy: Option<SchedulingPolicy>) -> World {
    let mut w = site();
    for (index, letter) in letters.chars().enumerate() {
        let architecture = if letter == 'a' { "aarch64" } else { "x86_64" };
        node_of(&mut w, &format!("n{index}"), architecture, T4, &[]);
    }
    cluster(&mut w, "m", scale, policy);
    w
}

#[test]
fn each_gang_gets_one_architecture_and_an_impossible_one_blocks_no_job() {
    for scale in [fixed(4), auto(0, 4)] {
        let mut w = mixed("xaxa", scale, None);
        for (id, nodes) in [("large", 3), ("one", 2), ("two", 2)] {
            submit(&mut w, id, spec("m", nodes));
        }
        assert_eq!(w.nodes_of("one"), ["n0", "n2"]);
        assert_eq!(w.nodes_of("two"), ["n1", "n3"]);
        let why = w.explain("large").summary;
        assert!(
            why.contains("3 nodes of one architecture") && why.contains("on aarch64"),
            "{why}"
        );
    }
}

#[test]
fn a_gang_reserves_alike_nodes_and_other_jobs_use_the_rest() {
    let mut w = mixed("aax", fixed(3), None);
    submit(&mut w, "first", only_on("n0"));
    submit(&mut w, "gang", spec("m", 2));
    let why = w.explain("gang").summary;
    assert!(why.contains("1 free, 1 of another architecture"), "{why}");
    w.now += 60;
    submit(&mut w, "small", spec("m", 1));
    assert_eq!(w.nodes_of("small"), ["n2"]);
    finish(&mut w, "first");
    w.plan();
    assert_eq!(w.nodes_of("gang"), ["n0", "n1"]);
}

#[test]
fn only_jobs_on_the_architecture_that_the_gang_gets_are_preempted() {
    let mut w = mixed("aax", fixed(3), preempting());
    submit(&mut w, "old", only_on("n0"));
    w.now += 600;
    submit(&mut w, "cheap", only_on("n2"));
    submit(&mut w, "gang", urgent(spec("m", 2)));
    assert_eq!(w.attempt("cheap").phase(), AttemptPhase::Run);
    assert_eq!(w.attempt("old").phase(), AttemptPhase::Stop);
    finish(&mut w, "old");
    w.plan();
    assert_eq!(w.nodes_of("gang"), ["n0", "n1"]);
}

#[test]
fn an_elastic_job_grows_only_on_its_architecture() {
    let mut w = mixed("xaa", fixed(4), None);
    let elastic = JobSpec {
        custom_toolkit_settings: None,
        torchrun_settings: Some(Box::new(TorchrunSettings {
            rendezvous_backend: "c10d".into(),
            min_nodes: 1,
            ..TorchrunSettings::default()
        })),
        ..spec("m", 3)
    };
    submit(&mut w, "j", elastic);
    for node in ["n1", "n2"] {
        w.report(node, "j", AttemptNodePhase::Prepared);
    }
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n1", "n2", ""]);
    node_of(&mut w, "n3", "aarch64", T4, &[]);
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n1", "n2", "n3"]);
}

#[test]
fn a_cluster_takes_alike_nodes_and_exchanges_an_idle_one_for_a_gang() {
    let w = mixed("xaa", fixed(2), None);
    assert_eq!(w.state.node("nodes/n0").unwrap().cluster, "");
    let mut w = mixed("xaa", auto(0, 2), None);
    submit(&mut w, "first", only_on("n0"));
    finish(&mut w, "first");
    submit(&mut w, "gang", spec("m", 2));
    assert_eq!(w.nodes_of("gang"), ["n1", "n2"]);
}

#[test]
fn an_outdated_plan_cannot_mix_architectures() {
    let mut w = mixed("xx", fixed(2), None);
    w.try_job("gang", spec("m", 2), "").unwrap();
    let plan = placement::plan(&w.state, &w.unresponsive, &w.time());
    assert_eq!(plan.starts.len(), 1);
    node_of(&mut w, "n1", "aarch64", T4, &[]);
    w.ok(Kind::ApplyPlan(plan));
    assert!(is_queued(&w, "gang"));
}
