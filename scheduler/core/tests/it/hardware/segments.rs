//! Jobs whose segments must each lie in one topology domain.

use trainyard_core::placement;

use super::*;

/// Nodes n0, n1, ... with the letter of their rack each; `-` has no label. Cluster `m` takes them.
fn racks(letters: &str, scale: ScaleSettings, policy: Option<SchedulingPolicy>) -> World {
    let mut w = site();
    for (index, letter) in letters.chars().enumerate() {
        node(&mut w, &format!("n{index}"), T4, &[]);
        if letter != '-' {
            set_topology(&mut w, &format!("n{index}"), &format!("row/{letter}"));
        }
    }
    cluster(&mut w, "m", scale, policy);
    w
}

fn gang(nodes: u32, segment: u32) -> JobSpec {
    JobSpec {
        segment,
        ..spec("m", nodes)
    }
}

#[test]
fn consecutive_nodes_share_a_rack() {
    for scale in [fixed(8), auto(0, 4), auto(4, 4)] {
        let mut w = racks("--abacab", scale, None);
        submit(&mut w, "j", gang(4, 2));
        assert_eq!(w.nodes_of("j"), ["n2", "n4", "n3", "n7"]);
    }
}

#[test]
fn segments_that_no_racks_can_hold_are_refused() {
    for (letters, nodes, segment, offer) in [
        ("aabb", 3, 3, "in row/a"),
        ("aaab", 4, 2, "has 2"),
        ("----", 2, 2, "without `topology`"),
    ] {
        for scale in [fixed(4), auto(0, 4)] {
            let w = racks(letters, scale, None);
            let unmet = |spec| w.state.unmet_hardware(&W.parse().unwrap(), &spec, None);
            let refusal = unmet(gang(nodes, segment)).unwrap();
            assert!(
                refusal.field == "segment" && refusal.message.contains(offer),
                "{refusal:?}"
            );
            assert_eq!(unmet(gang(nodes, 1)), None);
        }
    }
}

#[test]
fn a_gang_waits_for_a_rack_and_other_jobs_use_the_rest() {
    let mut w = racks("aab", fixed(3), None);
    submit(&mut w, "first", only_on("n0"));
    submit(&mut w, "gang", gang(2, 2));
    let why = w.explain("gang");
    assert!(why.summary.starts_with("the job needs 2 nodes in one topology domain: 0 free, 2 free but too few in their domain, 1 busy; it starts when running jobs finish"), "{why:?}");
    assert_eq!(why.starts_now_with, []);
    w.now += 60;
    submit(&mut w, "small", spec("m", 1));
    assert_eq!(w.nodes_of("small"), ["n2"]);
    finish(&mut w, "first");
    w.plan();
    assert_eq!(w.nodes_of("gang"), ["n0", "n1"]);
}

#[test]
fn only_the_rack_that_loses_the_least_work_is_preempted() {
    let mut w = racks("aabbc", fixed(5), preempting());
    for node in ["n0", "n2", "n3"] {
        submit(&mut w, node, only_on(node));
    }
    w.now += 600;
    submit(&mut w, "gang", urgent(gang(2, 2)));
    let stops = ["n0", "n2", "n3"].map(|id| w.attempt(id).phase() == AttemptPhase::Stop);
    assert_eq!(stops, [true, false, false]);
    finish(&mut w, "n0");
    w.plan();
    assert_eq!(w.nodes_of("gang"), ["n0", "n1"]);
}

#[test]
fn an_outdated_plan_cannot_split_a_segment() {
    let mut w = racks("aa", fixed(2), None);
    w.try_job("gang", gang(2, 2), "").unwrap();
    let plan = placement::plan(&w.state, &w.unresponsive, &w.time());
    assert_eq!(plan.starts.len(), 1);
    set_topology(&mut w, "n1", "row/b");
    w.ok(Kind::ApplyPlan(plan));
    assert!(is_queued(&w, "gang"));
}

#[test]
fn a_full_cluster_in_two_racks_drains_a_node_after_a_day() {
    let mut w = racks("aba", auto(0, 2), None);
    for node in ["n0", "n1"] {
        submit(&mut w, node, only_on(node));
    }
    submit(&mut w, "gang", gang(2, 2));
    w.now += 86_400;
    w.plan();
    assert!(w.state.node("nodes/n1").unwrap().leaving);
    assert_eq!(w.attempt("n1").phase(), AttemptPhase::Run);
    finish(&mut w, "n0");
    w.plan();
    assert_eq!(w.nodes_of("gang"), ["n0", "n2"]);
}
