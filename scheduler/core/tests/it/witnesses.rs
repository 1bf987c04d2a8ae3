//! Scenarios of witnesses: who they are, and when they let the leader declare a silent node lost.

use std::collections::BTreeMap;

use trainyard_core::State;
use trainyard_core::lease::{LeaseTable, LeaseTimes};
use trainyard_core::witnesses::next_command;
use trainyard_proto::v1::{NodeState, SiteSettings, WitnessReport, WitnessSet};
use trainyard_store::v1::{SetSiteSettings, SetWitnesses, StartRecovery, command::Kind};

use crate::world::World;

const TIMES: LeaseTimes = LeaseTimes {
    lease_ms: 300_000,
    fence_ms: 45_000,
    heartbeat_ms: 2_000,
};

/// A command for random histories.
pub(crate) fn random(state: &State, a: u8, b: u8) -> Kind {
    Kind::SetWitnesses(SetWitnesses {
        retire_before: state.index().saturating_sub(a.into()),
        add: (b > 50).then(|| WitnessSet {
            lease_ms: b.into(),
            ..WitnessSet::default()
        }),
    })
}

/// A leader of the nodes `n1`, `n2`, ..., each with a job.
struct Leader {
    w: World,
    leases: LeaseTable,
    now_ms: u64,
    /// The tokens of the agents that send heartbeats. `None`: an agent of an older release.
    agents: BTreeMap<u32, Option<u64>>,
}

impl Leader {
    fn new(nodes: u32) -> Self {
        let mut w = World::new(nodes, 0);
        w.rise();
        for job in 0..nodes {
            w.submit(&format!("j{job}"), 1);
        }
        w.plan();
        let mut leader = Leader {
            w,
            leases: LeaseTable::new(TIMES, 0),
            now_ms: 0,
            agents: (1..=nodes).map(|node| (node, Some(0))).collect(),
        };
        leader.set(true, TIMES.lease_ms);
        leader.pass(10);
        leader
    }

    fn set(&mut self, lease_witnesses: bool, lease_ms: u64) {
        self.w.ok(Kind::SetSiteSettings(SetSiteSettings {
            settings: Some(SiteSettings {
                lease_ms,
                fence_ms: TIMES.fence_ms,
                lease_witnesses,
                ..SiteSettings::default()
            }),
            earlier_leases_expired: false,
        }));
    }

    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds / 2 {
            let acknowledged_ms = self.now_ms;
            self.now_ms += TIMES.heartbeat_ms;
            for (node, token) in &self.agents {
                let name = format!("nodes/n{node}");
                let set = self.w.state.desired(&name).witnesses;
                let report = token.map(|token| WitnessReport {
                    token,
                    leader_ms: acknowledged_ms,
                    generation: set.map_or(0, |set| set.generation),
                });
                let epoch = self.w.state.node(&name).unwrap().session_epoch;
                self.leases.renew(&name, epoch, self.now_ms);
                self.leases.witnessed(&name, report, self.now_ms);
            }
            for lost in self.leases.lost(&self.w.state, self.now_ms) {
                self.w.lose(lost.node.trim_start_matches("nodes/"));
            }
            if let Some(command) = next_command(&self.w.state, &self.leases, &[], self.now_ms) {
                self.w.ok(command);
            }
        }
    }

    fn silence(&mut self, nodes: &[u32]) {
        self.agents.retain(|node, _| !nodes.contains(node));
    }

    fn confirm_outage(&mut self, nodes: &[u32]) {
        for node in nodes {
            *self.agents.get_mut(node).unwrap().as_mut().unwrap() += 1;
        }
    }

    fn elect(&mut self) {
        self.leases = LeaseTable::new(TIMES, self.now_ms);
    }

    fn is_lost(&self, node: u32) -> bool {
        let node = self.w.state.node(&format!("nodes/n{node}")).unwrap();
        node.state() == NodeState::Lost
    }

    fn lost_in_s(&self, node: u32) -> Option<u64> {
        let name = format!("nodes/n{node}");
        let silence = self.leases.silence(&self.w.state, &name, self.now_ms);
        silence.unwrap().lost_in_ms.map(|ms| ms / 1000)
    }

    fn conditions(&self, node: u32) -> Vec<String> {
        let node = self.w.state.node(&format!("nodes/n{node}")).unwrap();
        node.conditions.iter().map(|c| c.name.clone()).collect()
    }

    /// The witnesses of each set.
    fn sets(&self) -> Vec<String> {
        let names = |set: &WitnessSet| {
            let names = set.witnesses.iter().map(|w| w.node.replace("nodes/", ""));
            names.collect::<Vec<_>>().join(" ")
        };
        self.w.state.witness_sets().iter().map(names).collect()
    }
}

#[test]
fn a_site_has_five_witnesses_or_three_or_none() {
    assert_eq!(Leader::new(9).sets(), ["n1 n2 n5 n7 n8"]);
    assert_eq!(Leader::new(4).sets(), ["n1 n2 n3"]);
    assert_eq!(Leader::new(2).sets(), [""]);
}

#[test]
fn a_dead_host_is_lost_after_its_lease_and_replaced_as_a_witness() {
    let mut leader = Leader::new(4);
    leader.silence(&[3]);
    leader.pass(20);
    assert_eq!(leader.lost_in_s(3), Some(325));
    leader.pass(324);
    assert!(!leader.is_lost(3));
    assert_eq!(leader.sets(), ["n1 n2 n3"], "a silent witness stays");
    leader.pass(8);
    assert!(leader.is_lost(3));
    assert_eq!(leader.sets(), ["n1 n2 n4"]);
    assert!(leader.conditions(3).is_empty());
}

#[test]
fn a_confirmed_outage_starts_the_wait_again_unless_a_majority_has_confirmed_none() {
    for (confirming, is_lost) in [(&[1][..], true), (&[1, 3], false)] {
        let mut leader = Leader::new(4);
        leader.silence(&[4]);
        leader.pass(200);
        leader.confirm_outage(confirming);
        leader.pass(200);
        assert_eq!(leader.is_lost(4), is_lost, "{confirming:?}");
        leader.pass(152);
        assert!(leader.is_lost(4));
    }
}

#[test]
fn witnesses_must_be_without_confirmations_at_the_same_time() {
    let mut leader = Leader::new(4);
    leader.silence(&[2, 4]);
    // n1 has a long period that ends before the one of n3 is long enough.
    leader.pass(100);
    leader.confirm_outage(&[3]);
    leader.pass(300);
    leader.confirm_outage(&[1]);
    leader.pass(300);
    assert!(!leader.is_lost(4));
}

#[test]
fn without_a_majority_of_witnesses_the_jobs_wait_for_an_administrator() {
    for (nodes, silent) in [(2, &[1][..]), (3, &[1, 2]), (9, &[1, 2, 5])] {
        let mut leader = Leader::new(nodes);
        leader.silence(silent);
        leader.pass(20);
        assert_eq!(leader.lost_in_s(1), None);
        leader.pass(3_600);
        assert!(!leader.is_lost(1));
        assert_eq!(leader.conditions(1), ["NotResponding"]);
        for node in silent {
            leader.w.lose(&format!("n{node}"));
        }
        leader.pass(10);
        assert!(leader.conditions(1).is_empty());
        assert_eq!(leader.sets().len(), 1, "{:?}", leader.sets());
    }
}

#[test]
fn a_node_that_returns_loses_its_condition() {
    let mut leader = Leader::new(2);
    leader.silence(&[1]);
    leader.pass(400);
    assert_eq!(leader.conditions(1), ["NotResponding"]);
    leader.w.hello("n1", 0, "boot", Vec::new());
    assert!(leader.conditions(1).is_empty());
}

#[test]
fn a_node_without_jobs_needs_no_witnesses_to_be_lost() {
    let mut leader = Leader::new(2);
    leader.w.hello("n3", 0, "boot", Vec::new());
    leader.pass(346);
    assert!(leader.is_lost(3));
}

#[test]
fn a_silent_node_keeps_the_set_that_it_may_know_also_for_the_next_leader() {
    let mut leader = Leader::new(9);
    leader.silence(&[1, 2, 3, 5]);
    leader.pass(400);
    assert_eq!(leader.sets()[0], "n1 n2 n5 n7 n8");
    assert_eq!(leader.sets().len(), 2, "the others have new witnesses");
    leader.elect();
    leader.pass(1_000);
    assert!(!leader.is_lost(3), "n1, n2 and n5 may extend its lease");
    leader.silence(&[6]);
    leader.pass(352);
    assert!(leader.is_lost(6), "it knew the new witnesses");
}

#[test]
fn turning_witnesses_off_or_shortening_the_lease_does_not_reach_a_silent_node() {
    let mut leader = Leader::new(2);
    leader.silence(&[1]);
    leader.set(false, TIMES.lease_ms);
    leader.pass(1_000);
    assert!(!leader.is_lost(1));
    leader.w.lose("n1");
    leader.silence(&[2]);
    leader.pass(346);
    assert!(leader.is_lost(2) && !leader.w.state.has_witnesses());

    let mut leader = Leader::new(4);
    leader.silence(&[2]);
    leader.set(true, 10_000);
    leader.pass(2);
    let short = LeaseTimes {
        lease_ms: 10_000,
        ..TIMES
    };
    leader.leases = LeaseTable::new(short, leader.now_ms);
    leader.pass(340);
    assert!(!leader.is_lost(2));
    leader.pass(12);
    assert!(leader.is_lost(2));
}

#[test]
fn after_a_restore_a_node_that_has_not_connected_is_never_lost_automatically() {
    let mut leader = Leader::new(4);
    leader
        .w
        .ok(Kind::StartRecovery(StartRecovery { wait_ms: 0 }));
    leader.elect();
    leader.silence(&[2]);
    for node in ["n1", "n3", "n4"] {
        leader.w.hello(node, 0, "boot", Vec::new());
    }
    leader.pass(300);
    assert!(!leader.leases.have_earlier_leases_expired(&leader.w.state));
    leader.pass(700);
    assert!(leader.leases.have_earlier_leases_expired(&leader.w.state));
    let unseen: Vec<_> = leader.w.state.nodes_unseen_since_restore().collect();
    assert_eq!(unseen, ["nodes/n2"]);
}
