//! A job that names several clusters starts in exactly one.

use super::*;

/// Cluster `a` with the node n1, and `b` with n2.
fn two(policy: Option<SchedulingPolicy>) -> World {
    let mut w = site();
    for (id, name) in [("a", "n1"), ("b", "n2")] {
        node(&mut w, name, T4, &[]);
        cluster(&mut w, id, fixed(1), policy);
    }
    w
}

fn runs_in(w: &World, id: &str) -> String {
    assert_eq!(w.execution(id), ExecutionState::Running, "{id}");
    let cluster = w.job(id).spec.unwrap().cluster.unwrap().id;
    cluster.rsplit('/').next().unwrap().to_owned()
}

#[test]
fn the_cluster_that_is_named_first_wins_a_tie() {
    for (list, first, second) in [("a,b", "a", "b"), ("b,a", "b", "a")] {
        let mut w = two(None);
        for id in ["j1", "j2", "j3"] {
            w.try_job(id, spec(list, 1), "").unwrap();
        }
        w.plan();
        assert_eq!([runs_in(&w, "j1"), runs_in(&w, "j2")], [first, second]);
        finish(&mut w, "j2");
        let summary = w.explain("j3").summary;
        assert!(
            summary.starts_with(&format!("in cluster {second}")),
            "{summary}"
        );
        w.plan();
        assert_eq!(runs_in(&w, "j3"), second);
    }
}

#[test]
fn a_requeued_job_can_use_any_of_its_clusters_again() {
    let mut w = two(None);
    submit(&mut w, "j", spec("b,a", 1));
    w.lose("n2");
    w.plan();
    assert_eq!(
        (runs_in(&w, "j"), w.attempt("j").number),
        ("a".to_owned(), 2)
    );
}

#[test]
fn the_filter_matches_every_cluster_of_a_queued_job_and_then_only_the_chosen_one() {
    use trainyard_core::filter;
    let matches = |w: &World| {
        ["cluster = a", "cluster = b", "cluster != b"].map(|text| {
            let parsed = filter::Filter::parse(filter::Kind::Job, text).unwrap();
            parsed.matches_job(&w.job("j"))
        })
    };
    let mut w = two(None);
    w.try_job("j", spec("a,b", 1), "").unwrap();
    assert_eq!(matches(&w), [true, true, false]);
    w.plan();
    assert_eq!(matches(&w), [true, false, true]);
}

#[test]
fn every_cluster_is_checked() {
    let mut w = two(None);
    let refusal = w.try_job("j", spec("a,x", 1), "").unwrap_err();
    assert!(
        refusal.to_string().contains("clusters/x does not exist"),
        "{refusal}"
    );
    let contradictory = JobSpec {
        cluster: Some(ResourceId { id: "c".into() }),
        ..spec("a,b", 1)
    };
    assert!(w.try_job("j", contradictory, "").is_err());
}

#[test]
fn a_job_outlives_the_deletion_of_a_cluster_in_which_it_does_not_run() {
    let mut w = two(None);
    submit(&mut w, "running", spec("b,a", 1));
    w.unresponsive.insert("nodes/n1".to_owned());
    submit(&mut w, "waiting", spec("a,b", 1));
    assert!(w.delete(&cluster_name("b")).is_err());
    w.delete(&cluster_name("a")).unwrap();
    w.check();
    assert!(w.state.cluster(&cluster_name("a")).is_none());
    assert_eq!(runs_in(&w, "running"), "b");
    finish(&mut w, "running");
    w.plan();
    assert_eq!(runs_in(&w, "waiting"), "b");
}

#[test]
fn a_job_preempts_in_one_cluster_and_only_if_no_other_has_room() {
    let mut w = two(preempting());
    submit(&mut w, "in-a", spec("a", 1));
    submit(&mut w, "first", urgent(spec("a,b", 1)));
    assert_eq!([runs_in(&w, "in-a"), runs_in(&w, "first")], ["a", "b"]);
    finish(&mut w, "first");
    submit(&mut w, "in-b", spec("b", 1));
    submit(&mut w, "second", urgent(spec("b,a", 1)));
    assert!(is_queued(&w, "in-b") && !is_queued(&w, "in-a"));
    finish(&mut w, "in-b");
    w.plan();
    assert_eq!(runs_in(&w, "second"), "b");
}

#[test]
fn the_limits_of_every_cluster_apply() {
    let mut w = two(None);
    let hours = |count: i64| {
        Some(prost_types::Duration {
            seconds: count * 3600,
            nanos: 0,
        })
    };
    w.ok(Kind::UpdateCluster(store::UpdateCluster {
        cluster: Some(Cluster {
            name: cluster_name("b"),
            job_limits: Some(JobLimits {
                max_time: hours(1),
                ..JobLimits::default()
            }),
            ..Cluster::default()
        }),
        update_mask: Some(prost_types::FieldMask {
            paths: texts(&["job_limits.max_time"]),
        }),
    }));
    let mut long = spec("a,b", 1);
    long.constraints.get_or_insert_default().max_wall_clock_time = hours(2);
    let refusal = w.try_job("long", long, "").unwrap_err().to_string();
    assert!(refusal.contains("maximum time of cluster b"), "{refusal}");
    submit(&mut w, "j", spec("a,b", 1));
    let constraints = w.job("j").spec.unwrap().constraints.unwrap();
    assert_eq!(constraints.max_wall_clock_time, hours(1));
}

#[test]
fn a_job_starts_where_it_has_preempted_unless_that_node_falls_silent() {
    for is_silent in [false, true] {
        let mut w = site();
        node(&mut w, "n0", T4, &[]);
        node(&mut w, "n1", T4, &[]);
        cluster(&mut w, "a", fixed(1), None);
        cluster(&mut w, "b", fixed(1), preempting());
        submit(&mut w, "ends", spec("a", 1));
        submit(&mut w, "victim", spec("b", 1));
        submit(&mut w, "j", urgent(spec("a,b", 1)));
        finish(&mut w, "ends");
        w.plan();
        assert!(w.explain("j").summary.starts_with("in cluster b"));
        if is_silent {
            w.unresponsive.insert("nodes/n1".to_owned());
        } else {
            finish(&mut w, "victim");
        }
        w.plan();
        assert_eq!(w.nodes_of("j"), [if is_silent { "n0" } else { "n1" }]);
    }
}
