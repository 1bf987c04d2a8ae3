//! Tests which session of a node is current, which agents are accepted, and when a heartbeat renews
//! a lease.

use super::*;
use trainyard_proto::v1::{HeartbeatAck, Inventory, NodeState, scheduler_message};
use trainyard_store::v1::{RegisterNode, command::Kind};

const TIMES: LeaseTimes = LeaseTimes {
    lease_ms: 300_000,
    fence_ms: 45_000,
    heartbeat_ms: 2_000,
};

/// The agent of host `mac`, started as `instance` in the boot `boot`.
fn agent(mac: &str, boot: &str, instance: &str) -> Hello {
    Hello {
        node: "n".into(),
        inventory: Some(Inventory {
            mac: mac.into(),
            ..Inventory::default()
        }),
        agent_address: format!("{mac}:7422"),
        boot_id: boot.into(),
        instance: instance.into(),
        ..Hello::default()
    }
}

fn with_directory(mac: &str, id: &str) -> Hello {
    let mut hello = agent(mac, "1", id);
    hello.inventory.as_mut().unwrap().data_directory_id = id.into();
    hello
}

fn register(state: &mut State, hello: &Hello) -> u64 {
    let index = state.index() + 1;
    let kind = Kind::RegisterNode(RegisterNode {
        hello: Some(hello.clone()),
    });
    let command = crate::model::levels::command(kind, prost_types::Timestamp::default());
    assert!(state.apply(index, &command).reply.is_ok());
    index
}

/// A table in which the agent has had a session since 0.
fn served(hello: &Hello) -> (State, SessionTable<()>, u64) {
    let mut state = State::default();
    let mut table = SessionTable::new(TIMES, 0);
    let epoch = register(&mut state, hello);
    assert_eq!(
        table.open("nodes/n", identity::speaker(hello), epoch, (), 0),
        Ok(None)
    );
    (state, table, epoch)
}

#[test]
fn a_newer_session_ends_the_older_one() {
    let renewed = |was_silent| Ok(Heard::Renewed { was_silent });
    let mut table = SessionTable::new(TIMES, 0);
    table.prove(0);
    assert_eq!(table.open("nodes/n", "1", 5, "old", 1), Ok(None));
    assert_eq!(table.open("nodes/n", "1", 9, "new", 2), Ok(Some("old")));
    assert_eq!(table.renew("nodes/n", 5, 3), Err(Superseded));
    assert_eq!(table.renew("nodes/n", 9, 3), renewed(false));
    table.prove(20_000);
    assert_eq!(table.renew("nodes/n", 9, 20_003), renewed(true), "silent");
    assert!(
        table.open("nodes/n", "1", 7, "late", 4).is_err(),
        "late registration"
    );
    table.close("nodes/n", 5);
    assert_eq!(table.renew("nodes/n", 9, 20_004), renewed(false));
}

/// Found by the simulator: while a leader's disk hung, others had replaced it and given the jobs of
/// its nodes away.
#[test]
fn a_leader_that_cannot_prove_it_renews_no_lease() {
    let mut table = SessionTable::new(TIMES, 0);
    assert_eq!(table.open("nodes/n", "1", 5, (), 1), Ok(None));
    assert_eq!(table.renew("nodes/n", 5, 2), Ok(Heard::Unproven));
    table.prove(100);
    let renewed = Ok(Heard::Renewed { was_silent: false });
    assert_eq!(table.renew("nodes/n", 5, 5_099), renewed);
    assert_eq!(table.renew("nodes/n", 5, 5_100), Ok(Heard::Unproven));
    table.prove(4_000);
    // An answer that was overtaken by a later one.
    table.prove(3_000);
    assert_eq!(table.renew("nodes/n", 5, 8_999), renewed);
}

#[test]
fn a_copied_identity_is_refused_while_the_first_host_answers() {
    let first = agent("a", "1", "1");
    let (state, mut table, epoch) = served(&first);
    for copy in [agent("b", "2", "2"), agent("a", "1", "2")] {
        let undecided = Err(Doubt::Undecided(4_000));
        table.prove(9_999);
        assert!(table.renew("nodes/n", epoch, 9_999).is_ok());
        assert_eq!(table.admit(&state, &copy, 10_000), undecided);
        // What was on its way when the newcomer came says nothing.
        assert!(table.renew("nodes/n", epoch, 10_500).is_ok());
        assert_eq!(table.admit(&state, &copy, 10_600), undecided);
        assert!(table.renew("nodes/n", epoch, 12_000).is_ok());
        let verdict = table.admit(&state, &copy, 14_000).unwrap_err();
        assert!(matches!(verdict, Doubt::Served(_)), "{verdict:?}");
        assert!(verdict.to_string().contains("a:7422"), "{verdict}");
        assert!(matches!(
            table.remark(&state, "nodes/n", 14_000),
            Some(Remark::Copied(_))
        ));
        assert!(table.renew("nodes/n", epoch, 14_001).is_ok(), "undisturbed");
    }
}

#[test]
fn the_same_host_gets_in_at_once_or_as_soon_as_its_old_session_is_quiet() {
    let first = agent("a", "1", "1");
    let (state, mut table, epoch) = served(&first);
    assert!(
        table.admit(&state, &first, 1).is_ok(),
        "it lost its session"
    );
    let (restarted, rebooted) = (agent("a", "1", "2"), agent("a", "2", "2"));
    for again in [&restarted, &rebooted] {
        assert!(table.admit(&state, again, 6_499).is_err());
        assert!(table.admit(&state, again, 6_500).is_ok());
    }
    table.close("nodes/n", epoch);
    for again in [&restarted, &rebooted] {
        assert!(table.admit(&state, again, 1).is_ok(), "it ended in order");
    }
}

#[test]
fn of_two_hosts_that_connect_together_only_one_registers() {
    let (first, copy) = (agent("a", "1", "1"), agent("b", "2", "2"));
    let (mut state, mut table) = (State::default(), SessionTable::new(TIMES, 0));
    let [early, late] = [&first, &copy].map(|hello| table.admit(&state, hello, 0).unwrap());
    assert_eq!(table.register(&state, &early), Ok(()));
    assert_eq!(table.register(&state, &late), Err(Superseded), "proposed");
    let undecided = Err(Doubt::Undecided(4_000));
    assert_eq!(table.admit(&state, &copy, 1), undecided);
    let epoch = register(&mut state, &first);
    assert_eq!(table.admit(&state, &copy, 2), undecided);
    assert_eq!(table.open("nodes/n", "1", epoch, (), 3), Ok(None));
    assert_eq!(table.register(&state, &late), Err(Superseded), "applied");
    let again = table.admit(&state, &first, 4).unwrap();
    assert_eq!(table.register(&state, &again), Ok(()));
}

#[test]
fn a_failed_registration_blocks_no_other_agent() {
    let (state, mut table) = (State::default(), SessionTable::<()>::new(TIMES, 0));
    for hello in [agent("a", "1", "1"), agent("b", "2", "2")] {
        let ticket = table.admit(&state, &hello, 0).unwrap();
        assert_eq!(table.register(&state, &ticket), Ok(()));
        table.cancel_registration("nodes/n");
    }
}

#[test]
fn a_copy_in_a_container_does_not_win_the_race_to_a_new_leader() {
    let (real, copy) = (with_directory("a", "real"), with_directory("a", "copy"));
    let (state, _, _) = served(&real);
    let mut table: SessionTable<()> = SessionTable::new(TIMES, 0);
    for now_ms in [0, 9_999] {
        assert_eq!(
            table.admit(&state, &copy, now_ms),
            Err(Doubt::Undecided(2_000))
        );
        assert!(table.admit(&state, &real, now_ms).is_ok());
    }
    // An agent that was installed again looks the same, and the node has no tasks.
    assert!(table.admit(&state, &copy, 10_000).is_ok());
}

#[test]
fn only_the_data_directory_that_records_the_tasks_of_a_node_speaks_for_them() {
    let (mut state, _, _) = served(&with_directory("a", "real"));
    state
        .indexes
        .holdings
        .insert("nodes/n".into(), Default::default());
    let mut table: SessionTable<()> = SessionTable::new(TIMES, 0);
    for mac in ["a", "b"] {
        let verdict = table.admit(&state, &with_directory(mac, "copy"), 200_000);
        assert!(matches!(verdict, Err(Doubt::Unproven(..))), "{verdict:?}");
        assert!(table.admit(&state, &with_directory(mac, "real"), 0).is_ok());
    }
    let older_release = with_directory("a", "");
    let rebooted = Hello {
        boot_id: "2".into(),
        ..with_directory("a", "copy")
    };
    for hello in [older_release, rebooted] {
        assert!(table.admit(&state, &hello, 0).is_ok());
    }
}

#[test]
fn the_boot_of_other_hardware_proves_nothing() {
    let (mut state, _, _) = served(&agent("a", "1", "1"));
    // A new leader, to whom the copy comes first.
    let mut table: SessionTable<()> = SessionTable::new(TIMES, 0);
    let copy = agent("b", "2", "2");
    let verdict = table.admit(&state, &copy, 20_000).unwrap_err();
    assert!(matches!(verdict, Doubt::Unproven(..)), "{verdict:?}");
    assert!(verdict.to_string().contains("5m25s"), "{verdict}");
    assert!(table.admit(&state, &agent("a", "2", "3"), 20_000).is_ok());
    // Once the tasks of the first host are dead, its place may be taken.
    let (lost, _) = table.expire_leases(&state, 345_000);
    let lost = Kind::MarkNodesLost(trainyard_store::v1::MarkNodesLost { nodes: lost });
    let command = crate::model::levels::command(lost, prost_types::Timestamp::default());
    let index = state.index() + 1;
    assert!(state.apply(index, &command).reply.is_ok());
    assert!(table.admit(&state, &copy, 345_000).is_ok());
}

#[test]
fn a_node_that_misses_the_reconnection_after_an_election_is_silent() {
    let (state, connected, _) = served(&agent("a", "1", "1"));
    let elected = SessionTable::<()>::new(TIMES, 0);
    assert_eq!(elected.remark(&state, "nodes/n", 3_999), None);
    let remark = elected.remark(&state, "nodes/n", 4_000);
    assert!(matches!(remark, Some(Remark::Silent(_))), "{remark:?}");
    assert_eq!(connected.remark(&state, "nodes/n", 9_999), None);
}

#[test]
fn a_node_is_written_off_only_when_it_is_silent() {
    let (state, mut table, epoch) = served(&agent("a", "1", "1"));
    assert_eq!(
        table.write_off(&state, "nodes/n", 9_999),
        Err(StillHeard(9_999))
    );
    let (lost, session) = table.write_off(&state, "nodes/n", 10_000).unwrap();
    assert_eq!(lost.map(|lost| lost.session_epoch), Some(epoch));
    assert_eq!(session, Some(()));
    assert_eq!(
        table.renew("nodes/n", epoch, 10_001),
        Err(Superseded),
        "no heartbeat is acknowledged any more"
    );
    assert_eq!(
        state.node("nodes/n").map(|n| n.state()),
        Some(NodeState::Ready)
    );
    assert_eq!(table.write_off(&state, "nodes/x", 10_000), Ok((None, None)));
}

#[test]
fn acknowledgements_go_before_views_and_only_the_newest_counts() {
    let state = State::default();
    let mut session = Session::new("nodes/n", 5);
    session.renewed(1, 10);
    session.renewed(2, 20);
    let first = session.next_message(&state, 7).kind;
    assert_eq!(
        first,
        Some(scheduler_message::Kind::HeartbeatAck(HeartbeatAck {
            sequence: 2,
            leader_ms: 20,
            ..Default::default()
        }))
    );
    let second = session.next_message(&state, 7).kind;
    assert!(matches!(second, Some(scheduler_message::Kind::Desired(_))));
    assert!(!session.has_message());
    session.desired_changed();
    assert!(session.has_message());
}
