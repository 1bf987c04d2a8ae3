//! Snapshots in whole clusters: members that catch up or restart.

use std::collections::BTreeMap;
use std::time::Duration;

use trainyard_replication::EncodeJob;
use trainyard_replication::engine::SnapshotPolicy;

use crate::common::{Cluster, MEMBERS, Sent};
use crate::engine::numbered;

#[test]
fn a_member_that_missed_a_snapshot_catches_up() {
    let policy = SnapshotPolicy {
        after_log_bytes: 3_000,
        retain_log_bytes: 500,
        after_applying: Duration::MAX,
    };
    let mut cluster = Cluster::with_policy(8, policy);
    let leader = cluster.elect();
    let away = MEMBERS.into_iter().find(|id| *id != leader).unwrap();
    cluster.kill(away, 0, false);
    for command in numbered(0..300) {
        cluster.propose(leader, &command);
        cluster.deliver();
    }
    cluster.run(20);
    let node = cluster.engine(leader).node();
    assert!(node.first_index() > 100, "the log was compacted");
    assert!(node.snapshot_index() >= node.first_index());
    cluster.start(away);
    cluster.assert_all(&numbered(0..300));
    assert!(cluster.snapshots_sent > 0);

    // And what was restored survives a restart of that member.
    cluster.kill(away, 0, false);
    cluster.start(away);
    cluster.assert_all(&numbered(0..300));
}

#[test]
fn a_member_catches_up_by_one_snapshot_however_much_is_written_meanwhile() {
    let policy = SnapshotPolicy {
        after_log_bytes: 8_000,
        retain_log_bytes: 500,
        after_applying: Duration::MAX,
    };
    let mut cluster = Cluster::with_policy(13, policy);
    let leader = cluster.elect();
    let away = MEMBERS.into_iter().find(|id| *id != leader).unwrap();
    cluster.kill(away, 0, false);
    for command in numbered(0..100) {
        cluster.propose(leader, &command);
        cluster.tick();
    }
    cluster.hold_snapshots = true;
    cluster.start(away);
    cluster.run_until("a snapshot is on its way", |cluster| {
        cluster.snapshots_sent > 0
    });
    // The leader takes another meanwhile, and keeps the log from the first on.
    let first = cluster.engine(leader).node().snapshot_index();
    let mut written = 100;
    while cluster.engine(leader).node().snapshot_index() == first {
        cluster.propose(leader, &format!("command {written}"));
        cluster.deliver();
        written += 1;
    }
    cluster.release_snapshots();
    cluster.assert_all(&numbered(0..written));
    assert_eq!(cluster.snapshots_sent, 1);

    // For a member that stays away nothing is kept.
    cluster.kill(away, 0, false);
    for command in numbered(written..written + 300) {
        cluster.propose(leader, &command);
        cluster.deliver();
        cluster.tick();
    }
    assert!(cluster.engine(leader).node().log_bytes() < 2 * policy.after_log_bytes);
}

/// The simulator needs thousands of seeds to reach this order.
#[test]
fn a_snapshot_is_not_sent_under_the_announcement_of_an_older_one() {
    for is_replaced in [false, true] {
        let policy = SnapshotPolicy {
            after_log_bytes: 2_000,
            retain_log_bytes: 0,
            after_applying: Duration::MAX,
        };
        let mut cluster = Cluster::with_policy(12, policy);
        let leader = cluster.elect();
        let behind = MEMBERS.into_iter().find(|id| *id != leader).unwrap();
        cluster.set_cut(behind, true);
        for (index, command) in numbered(0..300).iter().enumerate() {
            cluster.hold_encoding = index >= 200;
            cluster.propose(leader, command);
            cluster.deliver();
        }
        let held = std::mem::take(&mut cluster.held);
        let (_, newer) = held.into_iter().find(|(id, _)| *id == leader).unwrap();
        let mut engine = cluster.engines.remove(&leader).unwrap();
        let follower = cluster.engines.get_mut(&behind).unwrap();

        // The response to a heartbeat makes the leader announce its snapshot.
        let [mut heartbeats, mut responses, mut sent]: [Sent; 3] = Default::default();
        engine.tick();
        engine.tick();
        engine.turn(&mut heartbeats).unwrap();
        for (_, message) in heartbeats.messages.iter().filter(|(to, _)| *to == behind) {
            follower.step(leader, message).unwrap();
        }
        follower.turn(&mut responses).unwrap();
        for (_, message) in &responses.messages {
            engine.step(behind, message).unwrap();
        }
        if is_replaced {
            let index = newer.position().index;
            engine.encoded(newer.run());
            let write = engine.take_disk_job(&mut sent).unwrap();
            engine.finish(write.run(), &mut sent).unwrap();
            assert_eq!(engine.node().snapshot_index(), index);
        }
        engine.look(&mut sent).unwrap();
        assert_eq!(sent.snapshots.len(), usize::from(!is_replaced));

        if is_replaced {
            cluster.engines.insert(leader, engine);
            cluster.set_cut(behind, false);
            cluster.assert_all(&numbered(0..300));
        }
    }
}

#[test]
fn entries_are_applied_while_a_snapshot_is_encoded() {
    let policy = SnapshotPolicy {
        after_log_bytes: 2_000,
        retain_log_bytes: 0,
        after_applying: Duration::MAX,
    };
    let mut cluster = Cluster::with_policy(12, policy);
    cluster.hold_encoding = true;
    let leader = cluster.elect();
    let other = MEMBERS.into_iter().find(|id| *id != leader).unwrap();
    for command in numbered(0..100) {
        cluster.propose(leader, &command);
        cluster.deliver();
    }
    cluster.assert_all(&numbered(0..100));
    let mut jobs: BTreeMap<u64, EncodeJob> = BTreeMap::new();
    for (id, job) in std::mem::take(&mut cluster.held) {
        let second = jobs.insert(id, job);
        assert!(second.is_none(), "one at a time, however much is due");
    }

    // The snapshot reflects the moment of its capture, and later entries stay in the log.
    let job = jobs.remove(&leader).unwrap();
    let captured = job.position().index;
    cluster.encode(leader, job);
    let node = cluster.engine(leader).node();
    assert_eq!(node.snapshot_index(), captured);
    assert_eq!(node.first_index(), captured + 1);
    assert!(node.applied_index() > captured + 50);

    // A lost snapshot is replaced when the next one is due.
    drop(jobs.remove(&other).unwrap());
    for command in numbered(100..200) {
        cluster.propose(leader, &command);
        cluster.deliver();
    }
    assert!(cluster.held.iter().any(|(id, _)| *id == other));
    for id in MEMBERS {
        cluster.kill(id, 0, false);
        cluster.start(id);
    }
    cluster.elect();
    cluster.assert_all(&numbered(0..200));
}

#[test]
fn restart_applies_snapshot_and_log_once() {
    let policy = SnapshotPolicy {
        after_log_bytes: 2_000,
        retain_log_bytes: 1_000,
        after_applying: Duration::MAX,
    };
    let mut cluster = Cluster::with_policy(9, policy);
    let leader = cluster.elect();
    for command in numbered(0..150) {
        cluster.propose(leader, &command);
        cluster.deliver();
    }
    cluster.run(20);
    for id in MEMBERS {
        cluster.kill(id, 0, false);
    }
    for id in MEMBERS {
        cluster.start(id);
        let node = cluster.engine(id).node();
        assert_eq!(node.applied_index(), node.snapshot_index());
    }
    cluster.elect();
    cluster.assert_all(&numbered(0..150));
}
