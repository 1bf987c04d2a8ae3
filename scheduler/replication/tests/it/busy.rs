//! Tests of busy members, with hung disks or slow commands, while the clock and the peers continue.

use trainyard_replication::engine::SnapshotPolicy;
use trainyard_replication::node::ReadPurpose;

use crate::common::{Cluster, MEMBERS};

/// The daemon's ticks per second.
const SECOND: usize = 20;

fn term(cluster: &Cluster, id: u64) -> u64 {
    cluster.engine(id).node().term()
}

#[test]
fn a_disk_that_hangs_for_a_second_or_two_costs_no_leadership() {
    for seed in 0..3 {
        let mut cluster = Cluster::new(seed);
        let leader = cluster.elect();
        let before = term(&cluster, leader);
        let mut expected = Vec::new();
        // One after the other, then all at once.
        for hanging in [vec![1], vec![2], vec![3], MEMBERS.to_vec()] {
            cluster.hanging.extend(&hanging);
            let command = format!("while {hanging:?} hang");
            let token = cluster.propose(leader, &command);
            expected.push(command);
            cluster.run(2 * SECOND);
            let waits = hanging.contains(&leader);
            assert_eq!(cluster.proposals.contains_key(&token), !waits);
            let proof = cluster.ask(leader, ReadPurpose::Leadership);
            cluster.deliver();
            assert!(cluster.reads[&proof].is_ok(), "it leads, and can prove it");
            cluster.hanging.clear();
            cluster.assert_all(&expected);
            assert!(cluster.proposals[&token].is_ok());
        }
        assert_eq!(
            (cluster.leader(), term(&cluster, leader)),
            (Some(leader), before)
        );
    }
}

#[test]
fn a_leader_whose_disk_hangs_for_long_hands_over() {
    let mut cluster = Cluster::new(31);
    let leader = cluster.elect();
    cluster.hanging.insert(leader);
    let lost = cluster.propose(leader, "written by the others");
    cluster.run(4 * SECOND);
    let next = cluster.leader().expect("another leader");
    assert_ne!(next, leader);
    let kept = cluster.propose(next, "after it");
    cluster.run(2);
    assert!(cluster.proposals[&kept].is_ok());
    // It holds no one up, does not stand for election, and catches up.
    let now = term(&cluster, next);
    cluster.run(10 * SECOND);
    assert_eq!((cluster.leader(), term(&cluster, next)), (Some(next), now));
    cluster.hanging.clear();
    cluster.assert_all(&["written by the others".to_owned(), "after it".to_owned()]);
    assert!(
        cluster.proposals[&lost].is_err(),
        "nobody could tell by then"
    );
}

#[test]
fn commands_that_take_long_cost_no_leadership() {
    let mut cluster = Cluster::new(32);
    let leader = cluster.elect();
    let before = term(&cluster, leader);
    cluster.applying.extend(MEMBERS);
    let first = cluster.propose(leader, "long");
    cluster.deliver();
    // All members still write new commands meanwhile.
    let second = cluster.propose(leader, "next");
    cluster.run(30 * SECOND);
    assert!(!cluster.proposals.contains_key(&first));
    cluster.applying.clear();
    cluster.assert_all(&["long".to_owned(), "next".to_owned()]);
    assert!(cluster.proposals[&first].is_ok() && cluster.proposals[&second].is_ok());
    assert_eq!(
        (cluster.leader(), term(&cluster, leader)),
        (Some(leader), before)
    );
}

#[test]
fn acknowledged_commands_survive_crashes_of_busy_members() {
    let mut changes = 0;
    for seed in 0..8 {
        let policy = SnapshotPolicy {
            after_log_bytes: 4_000,
            retain_log_bytes: 1_000,
            after_applying: std::time::Duration::MAX,
        };
        let mut cluster = Cluster::with_policy(seed, policy);
        cluster.slow_percent = 60;
        cluster.loss_percent = 5;
        let mut acknowledged = Vec::new();
        for round in 0..12 {
            let leader = cluster.elect();
            let mut tokens = Vec::new();
            for number in 0..10 {
                let command = format!("round {round} number {number} {}", "x".repeat(50));
                tokens.push((cluster.propose(leader, &command), command));
                if cluster.random.bool() {
                    cluster.deliver()
                } else {
                    cluster.tick()
                }
            }
            let victim = MEMBERS[cluster.random.usize(..3)];
            let keep = cluster.random.usize(..4);
            let torn = cluster.random.bool();
            cluster.kill(victim, keep, torn);
            cluster.run(40);
            for (token, command) in tokens {
                if matches!(cluster.proposals.get(&token), Some(Ok(_))) {
                    acknowledged.push(command);
                }
            }
            cluster.start(victim);
            changes += u32::from(cluster.leader() != Some(leader));
        }
        cluster.loss_percent = 0;
        cluster.elect();
        cluster.slow_percent = 0;
        cluster.run_until("all the same", |cluster| {
            let first = cluster.texts(1);
            MEMBERS.iter().all(|id| cluster.texts(*id) == first)
        });
        let journal = cluster.texts(1);
        for command in &acknowledged {
            let times = journal.iter().filter(|known| *known == command).count();
            assert_eq!(times, 1, "seed {seed}: {command}");
        }
        assert!(!acknowledged.is_empty());
    }
    assert!(changes > 8, "leaders died in the middle of their work");
}
