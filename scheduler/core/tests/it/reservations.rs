//! Reservations of nodes that make no sense are refused with a sentence, and change nothing. What
//! the others do is in the scenarios.

use prost_types::Timestamp;
use trainyard_proto::v1::NodeReservation;
use trainyard_store::v1 as store;
use trainyard_store::v1::command::Kind;

use crate::world::World;

fn reserve(
    w: &mut World,
    from: Option<i64>,
    until: Option<i64>,
    workspace: &str,
) -> Result<(), String> {
    let at = |seconds| Timestamp { seconds, nanos: 0 };
    let command = Kind::ReserveNode(store::ReserveNode {
        node: "nodes/n1".into(),
        reservation: Some(NodeReservation {
            start_time: from.map(at),
            end_time: until.map(at),
            workspace: workspace.into(),
            ..NodeReservation::default()
        }),
        clear_deadline: false,
    });
    let reply = w.apply(command).reply;
    reply.map(|_| ()).map_err(|refusal| refusal.to_string())
}

#[test]
fn a_reservation_that_makes_no_sense_is_refused() {
    let mut w = World::new(1, 4);
    w.now = 10_000;
    reserve(&mut w, Some(20_000), Some(30_000), "").unwrap();
    let before = w.state.node("nodes/n1").unwrap();
    for (from, until, workspace, words) in [
        (Some(5_000), None, "", "is in the past"),
        (None, Some(9_000), "", "must be after the start time"),
        (
            Some(40_000),
            Some(40_000),
            "",
            "must be after the start time",
        ),
        (Some(25_000), Some(35_000), "", "already reserved"),
        (None, None, "", "already reserved"),
        (None, Some(11_000), "workspaces/x", "does not exist"),
    ] {
        let refused = reserve(&mut w, from, until, workspace).unwrap_err();
        assert!(refused.contains(words), "{refused}");
    }
    assert_eq!(w.state.node("nodes/n1").unwrap(), before);
    reserve(&mut w, Some(30_000), None, "workspaces/w").unwrap();
    w.check();
    let release = |start: Option<i64>| {
        Kind::UnreserveNode(store::UnreserveNode {
            node: "nodes/n1".into(),
            start_time: start.map(|seconds| Timestamp { seconds, nanos: 0 }),
        })
    };
    assert!(w.apply(release(Some(1))).reply.is_err());
    w.ok(release(Some(20_000)));
    assert_eq!(w.state.node("nodes/n1").unwrap().reservations.len(), 1);
    w.ok(release(None));
    assert!(w.state.node("nodes/n1").unwrap().reservations.is_empty());
}

#[test]
fn a_node_can_be_drained_whatever_it_is_reserved_for() {
    let mut w = World::new(1, 4);
    w.rise();
    w.now = 10_000;
    let kept = |w: &World| w.state.node("nodes/n1").unwrap().reservations.len();
    reserve(&mut w, Some(20_000), Some(30_000), "workspaces/w").unwrap();
    reserve(&mut w, None, None, "").unwrap();
    assert_eq!(kept(&w), 2);
    reserve(&mut w, None, None, "").unwrap();
    assert_eq!(kept(&w), 2, "the newer drain takes the place of the older");
    reserve(&mut w, Some(40_000), Some(50_000), "workspaces/w").unwrap();
    let refused = reserve(&mut w, Some(25_000), Some(26_000), "").unwrap_err();
    assert!(refused.contains("already reserved"), "{refused}");
    w.submit("j", 1);
    w.now = 25_000;
    w.plan();
    assert!(
        w.job("j").attempts.is_empty(),
        "drained, though it is reserved for the job's workspace"
    );
}

#[test]
fn a_drain_made_by_a_clock_that_is_ahead_holds_and_keeps_its_deadline() {
    let mut w = World::new(1, 4);
    w.rise();
    w.now = 10_000;
    w.submit_gpus("runs", 1, 1);
    w.plan();
    w.now = 17_200;
    w.ok(Kind::ReserveNode(store::ReserveNode {
        node: "nodes/n1".into(),
        reservation: Some(NodeReservation {
            deadline: Some(Timestamp {
                seconds: 10_600,
                nanos: 0,
            }),
            ..NodeReservation::default()
        }),
        clear_deadline: false,
    }));
    w.now = 10_010;
    w.submit_gpus("waits", 1, 1);
    w.plan();
    assert!(w.job("waits").attempts.is_empty());
    let remedy = &w.explain("waits").blockers[0].remedy;
    assert!(remedy.contains("reserved"), "{remedy}");
    let phase = w.attempt("runs").phase;
    w.now = 10_600;
    w.plan();
    assert_ne!(w.attempt("runs").phase, phase, "evicted");
    reserve(&mut w, None, None, "").unwrap();
    let kept = w.state.node("nodes/n1").unwrap().reservations;
    assert_eq!(kept.len(), 1, "the newer drain replaces it");
}

#[test]
fn neither_a_scheduled_drain_nor_one_of_an_old_log_is_immediate() {
    let mut w = World::new(1, 4);
    w.now = 10_000;
    reserve(&mut w, None, None, "").unwrap();
    w.rise();
    reserve(&mut w, Some(20_000), None, "").unwrap();
    let kept = w.state.node("nodes/n1").unwrap().reservations;
    let immediate: Vec<bool> = kept.iter().map(|it| it.immediate).collect();
    assert_eq!(immediate, [false, false]);
}

#[test]
fn a_second_drain_keeps_what_the_first_has_set() {
    let mut w = World::new(1, 4);
    w.rise();
    let mut drain = |reason: &str, deadline: Option<i64>, clear_deadline| {
        w.now += 10;
        w.ok(Kind::ReserveNode(store::ReserveNode {
            node: "nodes/n1".into(),
            reservation: Some(NodeReservation {
                reason: reason.into(),
                deadline: deadline.map(|seconds| Timestamp { seconds, nanos: 0 }),
                ..NodeReservation::default()
            }),
            clear_deadline,
        }));
        let [only] = w
            .state
            .node("nodes/n1")
            .unwrap()
            .reservations
            .try_into()
            .unwrap();
        only
    };
    let first = drain("disks", Some(9_000), false);
    assert_eq!(drain("", None, false), first);
    assert_eq!(drain("disks", None, false), first);
    let both = NodeReservation {
        reason: "disks; rack".into(),
        ..first
    };
    assert_eq!(drain("rack", None, false), both);
    assert_eq!(
        drain("rack", Some(8_000), false).deadline.unwrap().seconds,
        8_000
    );
    assert_eq!(
        drain("", None, true),
        NodeReservation {
            deadline: None,
            ..both
        }
    );
}

#[test]
fn a_drain_and_a_reservation_without_an_end_stay_apart() {
    let mut w = World::new(1, 4);
    w.rise();
    for (reason, ends_on_release) in [("visit", true), ("fan", false), ("visit", true)] {
        w.now += 10;
        w.ok(Kind::ReserveNode(store::ReserveNode {
            node: "nodes/n1".into(),
            reservation: Some(NodeReservation {
                reason: reason.into(),
                ends_on_release,
                ..NodeReservation::default()
            }),
            clear_deadline: false,
        }));
    }
    let kept = w.state.node("nodes/n1").unwrap().reservations;
    let kept: Vec<_> = kept
        .iter()
        .map(|it| (&*it.reason, it.ends_on_release))
        .collect();
    assert_eq!(kept, [("visit", true), ("fan", false)]);
}
