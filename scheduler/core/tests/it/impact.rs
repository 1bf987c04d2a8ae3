//! The jobs that the preview of an operator's change lists.

use prost_types::{Duration, FieldMask, Timestamp};
use trainyard_core::levels;
use trainyard_proto::v1::*;
use trainyard_store::v1::{self as store, command::Kind};

use crate::world::{W, World, spec};

const HOUR: i64 = 3_600;

fn submit(w: &mut World, id: &str, nodes: u32, hours: i64) {
    let constraints = JobConstraints {
        max_wall_clock_time: Some(Duration {
            seconds: hours * HOUR,
            nanos: 0,
        }),
        ..JobConstraints::default()
    };
    let spec = JobSpec {
        constraints: Some(Box::new(constraints)),
        std_out_err_path_prefix: "$AZ_BATCHAI_JOB_TEMP".into(),
        ..spec(nodes)
    };
    w.try_job(id, spec, "").unwrap();
    w.plan();
}

/// `long` runs on n1 and `brief` on n2. `gang`, `brief-gang` and `single` wait.
fn site() -> World {
    let mut w = World::newest(2, 4);
    submit(&mut w, "long", 1, 72);
    submit(&mut w, "brief", 1, 1);
    submit(&mut w, "gang", 2, 72);
    submit(&mut w, "brief-gang", 2, 1);
    submit(&mut w, "single", 1, 72);
    assert_eq!(w.nodes_of("long"), ["n1"]);
    w
}

/// The IDs of the running jobs, of the queued ones, and of those that lose results.
fn affected(w: &World, kinds: impl IntoIterator<Item = Kind>) -> [String; 3] {
    let commands = Vec::from_iter(kinds.into_iter().map(|it| levels::command(it, w.time())));
    let before = w.state.to_snapshot();
    let impact = w.state.impact(&commands, &w.time());
    assert_eq!(w.state.to_snapshot(), before);
    assert_eq!(impact.refusals, [""; 0]);
    [impact.running, impact.queued, impact.results].map(|list| {
        let jobs = list.unwrap().jobs;
        let mut ids = Vec::from_iter(jobs.iter().map(|it| it.job.rsplit('/').next().unwrap()));
        ids.sort_unstable();
        ids.join(" ")
    })
}

fn reserve(w: &World, node: &str, hours: Option<(i64, i64)>, workspace: &str) -> Kind {
    let at = |hours| Timestamp {
        seconds: w.now + hours * HOUR,
        nanos: 0,
    };
    Kind::ReserveNode(store::ReserveNode {
        node: format!("nodes/{node}"),
        reservation: Some(NodeReservation {
            start_time: hours.map(|it| at(it.0)),
            end_time: hours.map(|it| at(it.1)),
            workspace: workspace.into(),
            ..NodeReservation::default()
        }),
        clear_deadline: false,
    })
}

#[test]
fn a_reservation_affects_the_jobs_whose_limits_reach_into_it() {
    let w = site();
    let tomorrow = |node, workspace| reserve(&w, node, Some((24, 26)), workspace);
    assert_eq!(affected(&w, [tomorrow("n2", "")]), ["", "gang", ""]);
    assert_eq!(
        affected(&w, [tomorrow("n1", ""), tomorrow("n2", "")]),
        ["long", "gang single", ""]
    );
    assert_eq!(affected(&w, [tomorrow("n1", W)]), ["", "", ""]);
}

#[test]
fn a_drain_does_not_list_the_jobs_that_were_stuck_before() {
    let mut w = site();
    let drain = reserve(&w, "n2", None, "");
    assert_eq!(
        affected(&w, [drain.clone()]),
        ["brief", "brief-gang gang", ""]
    );
    w.ok(drain);
    assert_eq!(
        affected(&w, [reserve(&w, "n1", None, "")]),
        ["long", "single", ""]
    );
}

#[test]
fn a_deletion_lists_the_results_that_are_only_on_the_node() {
    let mut w = World::newest(2, 4);
    submit(&mut w, "first", 1, 1);
    submit(&mut w, "second", 1, 1);
    w.run("first", 0);
    w.run("second", 0);
    let delete = Kind::DeleteNode(store::Delete {
        name: format!("nodes/{}", w.nodes_of("second")[0]),
        ..store::Delete::default()
    });
    assert_eq!(affected(&w, [delete]), ["", "", "second"]);
}

#[test]
fn a_lower_quota_lists_the_jobs_above_it() {
    let w = site();
    let limit = |gpus| {
        Kind::UpdateQuota(store::UpdateQuota {
            quota: Some(Quota {
                name: format!("{W}/quota"),
                gpus: Some(gpus),
                ..Quota::default()
            }),
            update_mask: Some(FieldMask {
                paths: vec!["gpus".into()],
            }),
        })
    };
    assert_eq!(affected(&w, [limit(8)]), ["", "", ""]);
    assert_eq!(
        affected(&w, [limit(4)]),
        ["brief long", "brief-gang gang", ""]
    );
}
