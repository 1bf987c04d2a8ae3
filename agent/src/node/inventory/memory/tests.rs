//! The decisions about a node's GPUs, from the driver's responses to its conditions.

use std::collections::BTreeSet;

use super::*;
use crate::config::GpuName;
use crate::node::inventory::gpus::{Answer, Fabric, FoundGpu, Occupancy, Occupant, Recovery};
use crate::node::inventory::withholding::{self, Evidence};

#[derive(Default)]
struct Node {
    memory: Memory,
    offer: Offer,
    excluded: Vec<GpuName>,
    reports: Vec<Report>,
    held: BTreeSet<u32>,
}

/// One GPU for each letter, which is its UUID. `-` is an empty slot, and `!` a GPU that fell off
/// the bus.
fn answer(slots: &str) -> Answer {
    let mut answer = Answer::default();
    let filled = slots
        .chars()
        .enumerate()
        .filter(|(_, letter)| *letter != '-');
    for (index, (slot, letter)) in (0..).zip(filled) {
        match letter {
            '!' => answer.withheld.push(WithheldGpu {
                index: Some(index),
                reason: "lost".to_owned(),
                ..WithheldGpu::default()
            }),
            _ => answer.gpus.push(FoundGpu {
                index,
                uuid: format!("GPU-{letter}"),
                model: "H100".to_owned(),
                memory_bytes: 100,
                address: format!("0000:0{slot}:00"),
                ..FoundGpu::default()
            }),
        }
    }
    answer
}

impl Node {
    /// Returns how many GPUs are offered, how many more are expected, and the names of the
    /// conditions.
    fn hears(&mut self, answer: Answer) -> (usize, usize, String) {
        self.memory.note(&self.reports);
        let evidence = Evidence {
            excluded: &self.excluded,
            reports: &self.reports,
            resets: &self.memory.resets,
            old_until_ns: self.memory.old_until_ns,
            occupancies: &answer.occupancies,
            held: &self.held,
            cuda_waits: false,
        };
        self.offer = self.offer.after(answer.clone());
        withholding::apply(&mut self.offer, &evidence);
        self.memory.complete(&mut self.offer);
        let names: Vec<String> = self
            .offer
            .conditions()
            .into_iter()
            .map(|it| it.name)
            .collect();
        let expected = self.offer.not_offered().filter(|gpu| gpu.expected).count();
        (self.offer.gpus.len(), expected, names.join(" "))
    }

    #[track_caller]
    fn expects(&mut self, answer: Answer, offered: usize, lacking: usize, conditions: &str) {
        let expected = (offered, lacking, conditions.to_owned());
        assert_eq!(self.hears(answer.clone()), expected);
        assert_eq!(self.hears(answer), expected, "the second time");
    }

    fn boots(&mut self) {
        self.memory = serde_json::from_slice(&serde_json::to_vec(&self.memory).unwrap()).unwrap();
        self.memory.enter_boot(&format!("{}+", self.memory.boot_id));
        (self.offer, self.reports) = Default::default();
    }

    fn obeys(&mut self, accept_epoch: u64, retry_epoch: u64) {
        let orders = HardwareOrders {
            accept_epoch,
            retry_epoch,
            ..Default::default()
        };
        self.memory.obey(orders, &self.offer, 10);
    }

    fn reads(&mut self, slot: u32, xid: u32, time_ns: u64) {
        self.reports.push(Report {
            address: format!("0000:0{slot}:00"),
            xid,
            time_ns,
            of_switch: xid > 1000,
            is_harmless: false,
        });
    }

    fn message(&self) -> String {
        self.offer.conditions().remove(0).message
    }
}

fn node(slots: &str) -> Node {
    let mut node = Node::default();
    node.expects(answer(slots), slots.len(), 0, "");
    node
}

#[test]
fn a_gpu_that_is_gone_is_expected_across_boots_until_it_is_accepted() {
    let mut node = node("abc");
    node.expects(answer("a!c"), 2, 1, "GpuNotOffered");
    node.boots();
    node.expects(answer("a!c"), 2, 1, "GpuNotOffered");
    assert_eq!(node.message(), "GPU 1 (H100, GPU-b): lost");
    node.boots();
    node.expects(answer("a-c"), 2, 1, "GpuNotOffered");
    assert!(
        node.message()
            .contains("GPU-b): it is missing from PCI address 0000:01:00")
    );
    assert_eq!(
        node.offer.failed(&[1]),
        None,
        "another GPU has its index now"
    );
    node.obeys(5, 0);
    node.expects(answer("a-c"), 2, 0, "");
    node.boots();
    node.expects(answer("a--"), 1, 1, "GpuNotOffered");
    node.obeys(5, 0);
    node.expects(answer("a--"), 1, 1, "GpuNotOffered");
    node.expects(answer("abc"), 3, 0, "");
}

#[test]
fn a_gpu_that_was_never_identified_is_expected_too() {
    let mut node = Node::default();
    node.expects(answer("a!"), 1, 1, "GpuNotOffered");
    node.boots();
    node.expects(answer("a-"), 1, 1, "GpuNotOffered");
    node.expects(answer("ab"), 2, 0, "");
}

#[test]
fn a_failed_gpu_can_be_accepted_and_counts_again_once_it_works() {
    let mut node = node("abc");
    node.expects(answer("a!-"), 1, 2, "GpuNotOffered GpuNotOffered");
    node.obeys(5, 0);
    node.expects(answer("a!-"), 1, 0, "");
    node.boots();
    node.expects(answer("a!-"), 1, 0, "");
    assert_eq!(node.offer.former_count, 3);
    node.expects(answer("ab-"), 2, 0, "");
    node.expects(answer("a!-"), 1, 1, "GpuNotOffered");
}

#[test]
fn a_replaced_gpu_completes_the_node_and_is_reported_until_it_is_accepted() {
    let mut node = node("abc");
    node.boots();
    node.expects(answer("x-c"), 2, 1, "GpuReplaced GpuNotOffered");
    node.boots();
    node.expects(answer("xbc"), 3, 0, "GpuReplaced");
    node.obeys(5, 0);
    node.expects(answer("xbc"), 3, 0, "");
}

#[test]
fn a_host_that_has_lost_all_gpus_is_no_host_without_gpus() {
    let mut node = node("a");
    node.expects(answer(""), 0, 1, "GpuDriverFails GpuNotOffered");
    assert!(
        node.message()
            .starts_with("none of the node's GPUs can be used")
    );
    node.boots();
    node.expects(Answer::fault("not loaded"), 0, 1, "GpuDriverFails");
    node.obeys(5, 0);
    node.expects(answer(""), 0, 1, "GpuDriverFails GpuNotOffered");
    node.obeys(6, 0);
    node.expects(answer(""), 0, 0, "");
}

#[test]
fn without_a_recovery_action_an_xid_withholds_until_a_retry_or_a_boot() {
    let mut node = node("ab");
    node.reads(0, 74, 1);
    node.reads(1, 119, 2);
    node.expects(answer("ab"), 1, 1, "GpuNotOffered");
    assert!(node.offer.failed(&[1]).unwrap().until_retry);
    node.obeys(0, 7);
    node.expects(answer("ab"), 2, 0, "");
    node.reads(1, 119, 11);
    node.expects(answer("ab"), 1, 1, "GpuNotOffered");
    node.reports.clear();
    node.obeys(0, 7);
    node.expects(answer("ab"), 1, 1, "GpuNotOffered");
    node.boots();
    node.expects(answer("ab"), 2, 0, "");
    node.reads(9, 22003, 1);
    node.expects(
        answer("ab"),
        0,
        2,
        "GpuDriverFails GpuNotOffered GpuNotOffered",
    );
}

#[test]
fn a_recovery_action_outranks_xids_and_memory_errors() {
    let with = |recovery| {
        let mut answer = answer("ab");
        answer.gpus[1].health.recovery = recovery;
        answer.gpus[1].health.memory_errors = 1;
        answer
    };
    let mut node = node("ab");
    node.expects(with(None), 1, 1, "GpuNotOffered");
    node.reads(1, 94, 1);
    node.expects(with(None), 2, 0, "");
    node.reads(1, 119, 2);
    node.expects(with(Some(Recovery::NotNeeded)), 2, 0, "");
    for (action, stops_jobs) in [
        (Recovery::Reset, true),
        (Recovery::Reboot, true),
        (Recovery::BusReset, true),
        (Recovery::Drain, false),
    ] {
        node.expects(with(Some(action)), 1, 1, "GpuNotOffered");
        assert_eq!(
            node.offer.failed(&[0, 1]).is_some(),
            stops_jobs,
            "{action:?}"
        );
    }
    node.reads(1, 79, 3);
    node.expects(with(Some(Recovery::NotNeeded)), 1, 1, "GpuNotOffered");
}

#[test]
fn an_excluded_gpu_is_expected_only_if_the_node_offered_it_among_its_like() {
    let excluded = |name: &str| vec![name.parse::<GpuName>().unwrap()];
    for name in ["1", "gpu-B", "0000:01:00.0", "00000000:01:00.0", "01:00"] {
        let mut new = Node {
            excluded: excluded(name),
            ..Node::default()
        };
        new.expects(answer("abc"), 2, 0, "");
        assert_eq!(new.offer.withheld[0].uuid, "GPU-b", "{name}");
    }
    let mut known = node("abc");
    known.excluded = excluded("1");
    known.expects(answer("abc"), 2, 1, "GpuExcluded");
    known.obeys(5, 0);
    known.expects(answer("abc"), 2, 0, "");

    let mut desk = answer("abc");
    desk.gpus[0].model = "T400".to_owned();
    let mut known = Node::default();
    known.expects(desk.clone(), 3, 0, "");
    known.excluded = excluded("0");
    known.expects(desk, 2, 0, "");
}

#[test]
fn a_gpu_is_occupied_only_while_no_job_holds_it() {
    let using = |memory_bytes, processes: &[u32]| {
        let process = |pid: &u32| Occupant {
            pid: *pid,
            name: "python".to_owned(),
        };
        Answer {
            occupancies: vec![Occupancy {
                uuid: "GPU-a".to_owned(),
                memory_bytes,
                processes: processes.iter().map(process).collect(),
            }],
            ..answer("a")
        }
    };
    let mut node = node("a");
    node.expects(using(2, &[7]), 1, 0, "");
    node.expects(using(20, &[7]), 0, 1, "GpuOccupied");
    assert!(node.message().contains("(python, PID 7)"));
    node.expects(using(95, &[]), 0, 1, "GpuOccupied");
    assert!(node.message().contains("the driver lists no process"));
    node.held.insert(0);
    node.expects(using(90, &[7]), 1, 0, "");
}

#[test]
fn a_report_from_before_the_first_start_withholds_its_gpu_but_stops_no_job() {
    let mut node = Node::default();
    node.reads(1, 119, 5);
    node.expects(answer("ab"), 1, 1, "GpuNotOffered");
    assert_eq!(node.offer.withheld[0].cause, Cause::Failing);
    node.reads(1, 119, 6);
    node.expects(answer("ab"), 1, 1, "GpuNotOffered");
    assert_eq!(node.offer.withheld[0].cause, Cause::Failed);
}

#[test]
fn the_fabric_closes_the_node_only_if_no_gpu_has_joined() {
    let mut node = Node::default();
    let mut found = answer("ab");
    found.gpus[0].health.fabric = Fabric::Waiting;
    found.gpus[1].health.fabric = Fabric::Failed(3);
    assert_eq!(node.hears(found.clone()).2, "GpuFabricNotReady");
    found.gpus[0].health.fabric = Fabric::Ready;
    assert_eq!(node.hears(found), (1, 1, "GpuNotOffered".to_owned()));
    assert_eq!(node.offer.failed(&[0, 1]), None);
}

#[test]
fn the_fabric_of_a_single_gpu_and_persistence_mode_are_only_warnings() {
    let (mut node, mut found) = (Node::default(), answer("a"));
    found.gpus[0].health.fabric = Fabric::Failed(3);
    found.gpus[0].health.lacks_persistence = true;
    node.expects(found, 1, 0, "GpuPersistenceOff");
    assert!(!node.offer.is_unusable());
    let warnings = node.memory.links.compare(&node.offer, &[]);
    assert_eq!(warnings[0].name, "GpuFabricDegraded");
}

#[test]
fn an_imex_recovery_or_an_unknown_action_stops_no_job() {
    for (recovery, offered) in [(Recovery::Imex, 2), (Recovery::Unknown(99), 1)] {
        let mut node = Node::default();
        let mut found = answer("ab");
        node.hears(found.clone());
        found.gpus[0].health.recovery = Some(recovery);
        node.reports.push(Report {
            address: found.gpus[0].address.clone(),
            xid: 154,
            time_ns: 5,
            of_switch: false,
            is_harmless: false,
        });
        assert_eq!(node.hears(found).0, offered);
        assert_eq!(node.offer.failed(&[0, 1]), None);
    }
}
