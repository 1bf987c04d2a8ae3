//! A guarantee is one amount for all shared clusters.

use super::*;

const D: &str = "workspaces/w/clusters/d";

/// The shared clusters `c` and `d` have one node each, and `a` is guaranteed one node.
fn two_clusters() -> World {
    let mut w = site(1);
    w.cluster(D, 1).unwrap();
    w.hello("n2", 4, "boot-1", vec![]);
    w.plan();
    w.share(D, &["a", "b"], &[]).unwrap();
    guarantee(&mut w, "a", 1);
    w
}

fn guarantee(w: &mut World, team: &str, guaranteed_nodes: u32) {
    let to = Workspace {
        guaranteed_nodes,
        ..Workspace::default()
    };
    w.change_team(team, "guaranteed_nodes", to);
}

fn on(cluster: &str, count: u32) -> JobSpec {
    JobSpec {
        cluster: Some(ResourceId { id: cluster.into() }),
        ..gpus(count)
    }
}

/// How many of these jobs are preempted once the minimum run time is over.
fn preempted(w: &mut World, ids: &[&str]) -> usize {
    w.now += 3600;
    w.plan();
    let is_stopping = |id: &&&str| w.attempt(id).phase() == AttemptPhase::Stop;
    ids.iter().filter(is_stopping).count()
}

#[test]
fn only_what_other_clusters_leave_of_a_guarantee_preempts() {
    for (held, wanted, expected) in [(4, 1, 0), (3, 2, 0), (3, 1, 1)] {
        let mut w = two_clusters();
        w.start_team_job("a/first", on(C, held));
        w.start_team_job("b/other", on(D, 4));
        w.team_job("a/second", on(D, wanted)).unwrap();
        assert_eq!(preempted(&mut w, &["b/other"]), expected, "{held} {wanted}");
    }
}

#[test]
fn jobs_that_wait_in_two_clusters_preempt_in_one() {
    let mut w = two_clusters();
    w.start_team_job("b/x", on(C, 4));
    w.start_team_job("b/y", on(D, 4));
    w.team_job("a/x", on(C, 4)).unwrap();
    w.team_job("a/y", on(D, 4)).unwrap();
    assert_eq!(preempted(&mut w, &["b/x", "b/y"]), 1);
}

#[test]
fn a_workspace_that_borrows_in_two_clusters_keeps_its_guarantee() {
    let mut w = two_clusters();
    guarantee(&mut w, "b", 2);
    w.start_team_job("a/x", on(C, 4));
    w.start_team_job("a/y", on(D, 4));
    w.team_job("b/x", on(C, 4)).unwrap();
    w.team_job("b/y", on(D, 4)).unwrap();
    assert_eq!(preempted(&mut w, &["a/x", "a/y"]), 1);
}
