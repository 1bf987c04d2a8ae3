//! When a silent host is switched off, and when it is not.

use trainyard_core::fence::{FencePolicy, Fencer, Orders};
use trainyard_core::lease::{LeaseTable, LeaseTimes};
use trainyard_proto::v1::{AttemptNodePhase, NodeReservation};
use trainyard_store::v1::{ReserveNode, StartRecovery, command::Kind};

use crate::world::{World, status};

/// A leader of busy nodes `n1`, `n2`, ... with the default settings.
struct Leader {
    w: World,
    nodes: u32,
    leases: LeaseTable,
    fencer: Fencer,
    now_s: u64,
    is_proven: bool,
    warnings: Vec<String>,
}

impl Leader {
    fn new(nodes: u32, busy: u32) -> Self {
        let mut w = World::new(nodes, 0);
        for i in 0..busy {
            w.submit(&format!("j{i}"), 1);
        }
        w.plan();
        let times = LeaseTimes {
            lease_ms: 300_000,
            fence_ms: 45_000,
            heartbeat_ms: 2_000,
        };
        Self {
            w,
            nodes,
            leases: LeaseTable::new(times, 0),
            fencer: Fencer::new(FencePolicy {
                after_ms: 15_000,
                max_nodes: 2,
            }),
            now_s: 0,
            is_proven: true,
            warnings: Vec::new(),
        }
    }

    /// Lets time pass while these nodes are silent. Returns after how many seconds which node was
    /// fenced.
    fn pass(&mut self, seconds: u64, silent: &[u32]) -> Vec<(u64, String)> {
        let mut fenced = Vec::new();
        for second in 1..=seconds {
            self.now_s += 1;
            let now_ms = self.now_s * 1000;
            for i in (1..=self.nodes).filter(|i| !silent.contains(i)) {
                self.leases.renew(&format!("nodes/n{i}"), 1, now_ms);
            }
            let now = (now_ms, &self.w.time());
            let Orders { fence, warnings } =
                (self.fencer).check(&self.w.state, &self.leases, self.is_proven, now);
            self.warnings = warnings;
            fenced.extend(fence.into_iter().map(|node| (second, node)));
        }
        fenced
    }

    fn drain(&mut self, node: u32) {
        self.w.ok(Kind::ReserveNode(ReserveNode {
            node: format!("nodes/n{node}"),
            reservation: Some(NodeReservation::default()),
            clear_deadline: false,
        }));
    }

    fn finish(&mut self, result: Result<(), String>) -> bool {
        let ended = ("nodes/n1", result);
        (self.fencer).finished(&self.w.state, &self.leases, ended, self.now_s * 1000)
    }
}

fn settled(nodes: u32) -> Leader {
    let mut leader = Leader::new(nodes, nodes);
    assert_eq!(leader.pass(30, &[]), []);
    leader
}

fn n1_after(seconds: u64) -> [(u64, String); 1] {
    [(seconds, "nodes/n1".to_owned())]
}

#[test]
fn one_silent_host_with_jobs_is_fenced_once() {
    let mut leader = settled(2);
    assert_eq!(leader.pass(200, &[1]), n1_after(15));
    assert!(leader.finish(Ok(())));
    assert_eq!(Leader::new(3, 0).pass(200, &[1]), [], "it has no jobs");
    let mut new_leader = Leader::new(3, 3);
    assert_eq!(new_leader.pass(20, &[1]), n1_after(15));
}

#[test]
fn a_failed_command_is_reported_and_repeated_until_the_node_answers() {
    let mut leader = settled(3);
    leader.pass(15, &[1]);
    assert!(!leader.finish(Err("no route".into())));
    assert_eq!(leader.pass(59, &[1]), []);
    assert!(leader.warnings[0].contains("failed for nodes/n1 (no route)"));
    assert_eq!(leader.pass(1, &[1]), n1_after(1));
    assert!(!leader.finish(Err("no route".into())));
    leader.pass(1, &[]);
    assert_eq!(leader.warnings, [""; 0]);
}

#[test]
fn a_node_that_answered_while_the_command_ran_is_not_lost() {
    let mut leader = settled(3);
    leader.pass(15, &[1]);
    leader.pass(1, &[]);
    leader.pass(40, &[1]);
    assert!(!leader.finish(Ok(())));
}

#[test]
fn widespread_silence_fences_no_host_and_late_nodes_get_time_to_return() {
    let all: &[(u32, &[u32])] = &[
        (1, &[1]),
        (4, &[1, 2]),
        (4, &[1, 2, 3, 4]),
        (20, &[1, 2, 3]),
    ];
    for (nodes, silent) in all {
        let mut leader = settled(*nodes);
        assert_eq!(leader.pass(200, silent), [], "{silent:?} of {nodes}");
        assert!(leader.warnings[0].contains("too many nodes are silent"));
        assert_eq!(Leader::new(*nodes, *nodes).pass(200, silent), []);
    }
    let mut leader = settled(4);
    leader.pass(100, &[1, 2, 3, 4]);
    assert_eq!(leader.pass(70, &[1]), n1_after(60));
}

#[test]
fn a_leader_that_was_stalled_or_is_unconfirmed_does_not_trust_the_silence() {
    let mut leader = settled(3);
    leader.now_s += 20;
    assert_eq!(leader.pass(50, &[1]), []);
    let mut leader = settled(3);
    leader.is_proven = false;
    assert_eq!(leader.pass(200, &[1]), []);
}

#[test]
fn a_fault_that_spreads_does_not_switch_off_one_host_after_another() {
    let mut leader = settled(9);
    leader.w.lose("n2");
    leader.w.lose("n3");
    assert_eq!(leader.pass(100, &[1]), []);
    leader.w.now += 600;
    assert_eq!(leader.pass(100, &[1]).len(), 1);
}

#[test]
fn a_drained_node_is_not_fenced() {
    let mut leader = settled(3);
    leader.drain(1);
    assert_eq!(leader.pass(200, &[1]), []);
}

#[test]
fn drained_nodes_without_jobs_do_not_count_as_missing() {
    let mut leader = Leader::new(7, 1);
    for node in 2..=5 {
        leader.drain(node);
    }
    leader.w.lose("n4");
    leader.w.lose("n5");
    assert_eq!(leader.pass(100, &[2, 3, 4, 5]), []);
    assert_eq!(leader.pass(100, &[1, 2, 3, 4, 5]), n1_after(15));
}

#[test]
fn after_a_restore_a_node_is_fenced_only_once_it_has_connected() {
    let mut leader = Leader::new(3, 3);
    leader.w.report("n1", "j0", AttemptNodePhase::Running);
    let start = StartRecovery { wait_ms: 345_000 };
    leader.w.ok(Kind::StartRecovery(start));
    assert_eq!(leader.pass(100, &[1]), []);
    let running = leader.w.observed("j0", status(AttemptNodePhase::Running));
    leader.w.hello("n1", 0, "boot-1", vec![running]);
    leader.pass(1, &[]);
    assert_eq!(leader.pass(100, &[1]), n1_after(15));
}
