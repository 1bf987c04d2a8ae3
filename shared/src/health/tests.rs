use trainyard_proto::v1::{
    MemberRole, NodeCondition, NodeConditionSeverity, NodeReservation, NodeState, PowerState,
};

use super::*;

const NOW: Timestamp = Timestamp {
    seconds: 100 * 86_400,
    nanos: 0,
};

fn member(id: u64, role: MemberRole) -> Member {
    Member {
        name: format!("members/{id}"),
        id,
        address: format!("s{id}:7400"),
        role: role.into(),
        healthy: true,
        version: "0.1.0".into(),
        time: Some(NOW),
        last_backup_time: Some(NOW),
        ..Member::default()
    }
}

#[test]
fn a_scheduler_with_another_state_at_the_same_index_is_named() {
    let named = |digests: [(u64, u64); 3]| {
        let members: Vec<Member> = (1..)
            .zip(digests)
            .map(|(id, (digest_index, state_digest))| Member {
                digest_index,
                state_digest,
                ..member(id, MemberRole::Leader)
            })
            .collect();
        of_schedulers(&members, &NOW)
            .into_iter()
            .flat_map(|found| found.resources)
            .collect::<Vec<_>>()
    };
    assert_eq!(named([(9, 1), (9, 2), (9, 1)]), ["members/2"]);
    assert_eq!(named([(9, 1), (9, 2), (0, 0)]), ["members/1", "members/2"]);
    assert!(named([(9, 1), (7, 2), (0, 0)]).is_empty());
}

#[test]
fn a_healthy_group_has_no_findings() {
    let members = [
        member(1, MemberRole::Leader),
        member(2, MemberRole::Follower),
        member(3, MemberRole::Follower),
    ];
    assert_eq!(of_schedulers(&members, &NOW), []);
    assert_eq!(of_schedulers(&members[..1], &NOW), []);
}

#[test]
fn schedulers_are_judged() {
    let mut members = [
        member(1, MemberRole::Leader),
        member(2, MemberRole::Follower),
    ];
    members[1].healthy = false;
    members[1].version = "0.2.0".into();
    members[1].time = Some(Timestamp::default());
    for member in &mut members {
        member.last_backup_time = None;
    }
    members[0].warnings = vec!["its disk is small".into()];
    let found = of_schedulers(&members, &NOW);
    let problems: Vec<&str> = found.iter().map(|f| f.problem.as_str()).collect();
    assert_eq!(
        problems,
        [
            "scheduler 1 at s1:7400: its disk is small",
            "scheduler 2 at s2:7400 does not respond",
            "there are two schedulers, so the site stops when either of them does",
            "the schedulers run different releases: 0.1.0 and 0.2.0",
            "the clocks of the schedulers differ by 8640000 seconds",
            "there is no backup",
        ]
    );
    assert_eq!(found[1].severity, Severity::Error);
    let leaderless = of_schedulers(&[member(1, MemberRole::Unspecified)], &NOW);
    assert!(
        leaderless[0]
            .problem
            .starts_with("no scheduler is the leader")
    );
}

#[test]
fn nodes_with_the_same_trouble_are_named_together() {
    let full = |name: &str| Node {
        name: format!("nodes/{name}"),
        state: NodeState::Unusable.into(),
        conditions: vec![NodeCondition {
            name: "DiskFull".into(),
            severity: NodeConditionSeverity::Error.into(),
            message: "no room".into(),
            ..NodeCondition::default()
        }],
        ..Node::default()
    };
    let silent = Node {
        name: "nodes/c".into(),
        state: NodeState::Ready.into(),
        silent_since: Some(NOW),
        ..Node::default()
    };
    let found = of_site(None, &[full("a"), full("b"), silent], &NOW);
    assert_eq!(found.len(), 2);
    assert_eq!(found[0].problem, "node c: not responding");
    assert!(found[0].remedy.ends_with("trainyard node lost -n c`"));
    assert_eq!(
        found[1].problem,
        "2 nodes (a, b): accepts no jobs: DiskFull: no room"
    );
}

fn before(seconds: i64) -> Option<Timestamp> {
    Some(Timestamp {
        seconds: NOW.seconds - seconds,
        nanos: 0,
    })
}

fn node(state: NodeState, conditions: &[(&str, NodeConditionSeverity, i64)]) -> Node {
    let condition = |&(name, severity, age_s): &(&str, NodeConditionSeverity, i64)| NodeCondition {
        name: name.into(),
        severity: severity.into(),
        message: format!("about {name}"),
        time: before(age_s),
        tolerated: false,
        ..Default::default()
    };
    Node {
        name: "nodes/a".into(),
        state: state.into(),
        conditions: conditions.iter().map(condition).collect(),
        ..Node::default()
    }
}

fn findings(node: &Node) -> Vec<String> {
    let found = of_site(None, std::slice::from_ref(node), &NOW);
    let line = |it: &Finding| format!("{} {}", it.severity.word(), it.problem);
    found.iter().map(line).collect()
}

#[test]
fn every_condition_is_named_worst_and_newest_first() {
    use NodeConditionSeverity::{Error, Warning};
    let conditions = [
        ("Old", Warning, 90),
        ("New", Warning, 5),
        ("GpuNotOffered", Warning, 60),
        ("Unheard", Error, 70),
    ];
    // A node that is cleaning up has not become unusable yet.
    for state in [NodeState::Unusable, NodeState::Cleaning] {
        assert_eq!(
            findings(&node(state, &conditions)),
            [
                "error node a: accepts no jobs: Unheard: about Unheard",
                "warning node a: GpuNotOffered: about GpuNotOffered",
                "warning node a: New: about New",
                "warning node a: Old: about Old",
            ]
        );
    }
    let node = node(NodeState::Unusable, &conditions);
    assert_eq!(
        reason(&node, &NOW),
        "about Unheard; about GpuNotOffered; about New; and 1 more"
    );
    assert_eq!(broken_gpus(&node), 1);
}

#[test]
fn a_drained_node_is_no_error_unless_jobs_wait_for_its_agent() {
    let mut node = node(
        NodeState::Lost,
        &[("DiskFull", NodeConditionSeverity::Error, 9)],
    );
    node.reservations = vec![NodeReservation {
        start_time: before(60),
        reason: "new disks".into(),
        ..NodeReservation::default()
    }];
    let worst = |node: &Node| of_node(node, &NOW)[0].severity;
    assert_eq!(worst(&node), Severity::Notice);
    assert!(reason(&node, &NOW).starts_with("drained: new disks; "));
    let found = of_site(None, &[node.clone()], &NOW);
    assert_eq!(found[0].problem, "node a: drained: new disks");
    assert_eq!(found[0].since, before(60));

    node.set_state(NodeState::Ready);
    assert!(!takes_jobs(&node, &NOW));
    node.silent_since = before(7);
    assert_eq!(worst(&node), Severity::Notice);
    node.attempts = vec!["j#1".into()];
    assert_eq!(worst(&node), Severity::Error);

    // Neither a reservation for a workspace nor one that is over or still to come is a drain.
    node.attempts.clear();
    let changes: [fn(&mut NodeReservation); 3] = [
        |it| it.workspace = "workspaces/w".into(),
        |it| it.end_time = before(1),
        |it| it.start_time = before(-1),
    ];
    for change in changes {
        let mut node = node.clone();
        change(&mut node.reservations[0]);
        assert_eq!(worst(&node), Severity::Error);
    }
}

#[test]
fn a_node_that_the_power_hook_switched_off_has_a_reason_but_no_problem() {
    let mut node = node(NodeState::Lost, &[]);
    node.set_power_state(PowerState::Off);
    node.state_reason = "it is switched off".into();
    assert_eq!(of_node(&node, &NOW), []);
    assert_eq!(reason(&node, &NOW), "it is switched off");
}

#[test]
fn a_leader_whose_clock_differs_from_the_majority_is_named() {
    let mut members = [
        member(1, MemberRole::Leader),
        member(2, MemberRole::Follower),
        member(3, MemberRole::Follower),
    ];
    members[0].time = before(600);
    let found = of_schedulers(&members, &NOW);
    assert_eq!(found[0].resources, ["members/1"]);
    assert!(found[0].remedy.contains("of scheduler 1 at s1:7400, whose"));
}

#[test]
fn an_immediate_drain_is_reported_with_its_deadline_whatever_its_start_time() {
    let mut node = node(NodeState::Ready, &[]);
    node.reservations = vec![NodeReservation {
        start_time: before(-7_200),
        deadline: before(-600),
        immediate: true,
        ..NodeReservation::default()
    }];
    assert!(!takes_jobs(&node, &NOW));
    assert_eq!(
        reason(&node, &NOW),
        "drained, deadline 1970-04-11 00:10:00 UTC"
    );
}
