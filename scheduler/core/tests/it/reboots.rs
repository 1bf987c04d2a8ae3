//! Rolling reboots, and what housekeeping keeps.

use trainyard_core::reboots::{self, CHECK_GRACE_S, Rebooter, Schedulers};
use trainyard_core::{Refusal, Reply, State};
use trainyard_proto::v1::NodeRebootPhase::{
    Cancelled, Checking, Done, Draining, Failed, Rebooting, Skipped, Waiting,
};
use trainyard_proto::v1::*;
use trainyard_shared::health::reboot::phase;
use trainyard_shared::health::{self, Severity};
use trainyard_store::v1::{self as store, command::Kind};

use crate::notifications::{subscribe, take};
use crate::world::{World, spec};

const TIMEOUT_S: u64 = 900;

fn request(nodes: &[&str], max_at_once: u32, schedulers: &[&str]) -> store::RebootNodes {
    let full = |id: &&str| format!("nodes/{id}");
    store::RebootNodes {
        request: Some(RebootNodesRequest {
            nodes: nodes.iter().map(full).collect(),
            max_at_once,
            timeout: Some(prost_types::Duration {
                seconds: TIMEOUT_S.cast_signed(),
                nanos: 0,
            }),
            ..RebootNodesRequest::default()
        }),
        scheduler_hosts: (1..).zip(schedulers.iter().map(full)).collect(),
    }
}

/// A command for random histories.
pub(crate) fn random(state: &State, [b, c]: [u8; 2], nodes: [impl AsRef<str>; 2]) -> Kind {
    let nodes = nodes.each_ref().map(AsRef::as_ref);
    let node = format!("nodes/{}", nodes[0]);
    match (state.node(&node).and_then(|it| it.reboot), b % 8) {
        (None, _) | (_, 0) => Kind::RebootNodes(request(&nodes, u32::from(c % 3), &[])),
        (_, 1) => Kind::CancelReboots(CancelRebootsRequest { nodes: vec![node] }),
        (Some(reboot), _) => Kind::AdvanceReboot(store::AdvanceReboot {
            node,
            id: reboot.id,
            phase: reboot.phase + i32::from(c % 4),
            message: "because".to_owned(),
        }),
    }
}

/// A site with the nodes n1, n2, ..., and a leader whose agents answer according to their boot IDs.
struct Site {
    w: World,
    rebooter: Rebooter,
    schedulers: Schedulers,
    now_s: u64,
    /// What rebooted agents report.
    problem: &'static str,
}

impl Site {
    fn new(nodes: u32) -> Self {
        let mut w = World::new(nodes, 2);
        w.rise();
        let schedulers = Schedulers {
            voters: 3,
            ..Schedulers::default()
        };
        Self {
            w,
            rebooter: Rebooter::default(),
            schedulers,
            now_s: 0,
            problem: "",
        }
    }

    fn reboot(&mut self, nodes: &[&str], max_at_once: u32, schedulers: &[&str]) {
        self.w
            .ok(Kind::RebootNodes(request(nodes, max_at_once, schedulers)));
    }

    fn boot(&mut self, id: &str) {
        self.w
            .hello(id, 2, &format!("boot-{}", self.w.state.index()), vec![]);
    }

    /// Runs the leader until it has nothing to do, and returns the phases of all nodes.
    fn settle(&mut self) -> Vec<NodeRebootPhase> {
        loop {
            let answer = |order: reboots::Order| {
                let node = self.w.state.node(&order.node).unwrap();
                let has_rebooted = node.boot_id != order.request.boot_id;
                let response = RebootHereResponse {
                    has_rebooted,
                    problem: if has_rebooted { self.problem } else { "" }.to_owned(),
                    is_checked: true,
                };
                (order, (node.state() != NodeState::Lost).then_some(response))
            };
            let results = reboots::orders(&self.w.state)
                .into_iter()
                .map(answer)
                .collect();
            self.rebooter.take(results, self.now_s);
            let Some(step) = self
                .rebooter
                .next(&self.w.state, &self.schedulers, self.now_s)
            else {
                self.w.check();
                return self.w.state.nodes("", 99).iter().map(phase).collect();
            };
            self.w.ok(Kind::AdvanceReboot(step));
        }
    }

    /// The reason of each node's drain, or `-`.
    fn drains(&self) -> Vec<String> {
        let nodes = self.w.state.nodes("", 99).into_iter();
        let reason = |mut node: Node| node.reservations.pop().map_or("-".into(), |it| it.reason);
        nodes.map(reason).collect()
    }

    fn drain(&mut self, id: &str) {
        self.w.ok(Kind::ReserveNode(store::ReserveNode {
            node: format!("nodes/{id}"),
            reservation: Some(NodeReservation {
                reason: "disks".into(),
                ..NodeReservation::default()
            }),
            clear_deadline: false,
        }));
    }

    fn undrain(&mut self, id: &str) -> Result<Reply, Refusal> {
        let node = format!("nodes/{id}");
        let command = store::UnreserveNode {
            node,
            start_time: None,
        };
        self.w.apply(Kind::UnreserveNode(command)).reply
    }
}

#[test]
fn nodes_reboot_in_turn_after_their_jobs_and_drains_of_operators_stay() {
    let mut site = Site::new(4);
    site.w.submit("j", 1);
    site.w.plan();
    assert_eq!(site.w.nodes_of("j"), ["n1"]);
    site.drain("n2");
    site.reboot(&["n1", "n2", "n3", "n4"], 2, &[]);
    assert_eq!(site.settle(), [Waiting, Rebooting, Rebooting, Waiting]);
    assert!(site.undrain("n3").is_err());
    site.boot("n2");
    site.boot("n3");
    // A new leader continues.
    site.rebooter = Rebooter::default();
    assert_eq!(site.settle(), [Draining, Done, Done, Rebooting]);
    assert_eq!(site.drains(), ["reboot", "disks", "-", "reboot"]);
    let early = store::AdvanceReboot {
        node: "nodes/n1".into(),
        id: site.w.state.node("nodes/n1").unwrap().reboot.unwrap().id,
        phase: Rebooting.into(),
        message: String::new(),
    };
    assert!(site.w.apply(Kind::AdvanceReboot(early)).reply.is_err());
    site.drain("n4");
    site.boot("n4");
    site.w.run("j", 0);
    assert_eq!(site.settle(), [Rebooting, Done, Done, Done]);
    site.boot("n1");
    assert_eq!(site.settle(), [Done; 4]);
    assert_eq!(site.drains(), ["-", "disks", "-", "disks"]);
}

#[test]
fn a_failing_check_pauses_and_then_stops_the_reboot() {
    let mut site = Site::new(3);
    site.reboot(&["n1", "n2", "n3"], 2, &[]);
    site.settle();
    site.problem = "Fabric: down";
    site.boot("n1");
    assert_eq!(site.settle(), [Checking, Rebooting, Waiting]);
    site.now_s = CHECK_GRACE_S;
    assert_eq!(site.settle(), [Failed, Rebooting, Cancelled]);
    site.problem = "";
    site.boot("n2");
    assert_eq!(site.settle(), [Failed, Done, Cancelled]);
    assert_eq!(site.drains(), ["reboot failed: Fabric: down", "-", "-"]);
    site.reboot(&["n1"], 1, &[]);
    site.settle();
    site.boot("n1");
    assert_eq!(site.settle()[0], Done);
    assert_eq!(site.drains()[0], "-");
}

#[test]
fn a_host_fails_if_it_stays_away_does_not_reboot_or_loses_a_gpu() {
    let mut site = Site::new(3);
    site.reboot(&["n1", "n2", "n3"], 3, &[]);
    site.settle();
    site.w.lose("n1");
    site.w.hello("n3", 1, "next", vec![]);
    assert_eq!(site.settle(), [Rebooting, Rebooting, Checking]);
    site.now_s = TIMEOUT_S + 1;
    assert_eq!(site.settle(), [Failed; 3]);
    let words = ["did not come back", "did not reboot", "1 of the 2 GPUs"];
    for (reason, words) in site.drains().iter().zip(words) {
        assert!(reason.contains(words), "{reason}");
    }
}

#[test]
fn a_cancellation_undrains_and_no_host_reboots_twice() {
    let mut site = Site::new(4);
    site.w.submit("j", 1);
    site.w.plan();
    site.w.lose("n3");
    let mut command = request(&["n1", "n2", "n3", "n4"], 2, &[]);
    command.request.as_mut().unwrap().request_id = "r".into();
    let id = site.w.ok(Kind::RebootNodes(command.clone())).0;
    assert_eq!(site.w.ok(Kind::RebootNodes(command)).0, id);
    let again = Kind::RebootNodes(request(&["n1"], 1, &[]));
    assert!(site.w.apply(again).reply.is_err());
    site.boot("n4");
    assert_eq!(site.settle(), [Draining, Rebooting, Skipped, Skipped]);
    let nodes = vec!["nodes/n1".to_owned(), "nodes/n2".to_owned()];
    site.w
        .ok(Kind::CancelReboots(CancelRebootsRequest { nodes }));
    assert_eq!(site.settle(), [Cancelled, Rebooting, Skipped, Skipped]);
    assert_eq!(site.drains(), ["-", "reboot", "-", "-"]);
}

#[test]
fn hosts_of_schedulers_reboot_one_at_a_time_and_keep_the_majority() {
    let mut site = Site::new(3);
    site.schedulers.away.insert(3);
    site.reboot(&["n1", "n2", "n3"], 3, &["n1", "n2"]);
    assert_eq!(site.settle(), [Draining, Waiting, Rebooting]);
    site.schedulers.away.clear();
    assert_eq!(site.settle(), [Rebooting, Waiting, Rebooting]);
    site.schedulers.away.insert(1);
    site.boot("n1");
    assert_eq!(site.settle(), [Checking, Waiting, Rebooting]);
    site.schedulers.away.clear();
    assert_eq!(site.settle(), [Done, Rebooting, Rebooting]);
}

#[test]
fn the_host_of_the_only_scheduler_is_last() {
    let mut site = Site::new(2);
    site.schedulers.voters = 1;
    let mut command = request(&["n1", "n2"], 2, &["n1"]);
    command.request.as_mut().unwrap().allow_outage = true;
    site.w.ok(Kind::RebootNodes(command));
    assert_eq!(site.settle(), [Waiting, Rebooting]);
    site.boot("n2");
    assert_eq!(site.settle(), [Rebooting, Done]);
}

#[test]
fn only_the_archives_of_jobs_that_succeeded_long_ago_are_released() {
    let mut w = World::new(1, 1);
    let archive = |digit: &str| format!("ann/{}.tar", digit.repeat(64));
    for (digit, code) in [("0", Some(0)), ("1", Some(1)), ("2", None)] {
        let mut spec = spec(1);
        let command_line = format!("head \"$ROOT/.trainyard/contexts/{}\"", archive(digit));
        spec.job_preparation = Some(JobPreparation {
            command_line,
            ..Default::default()
        });
        w.try_job(digit, spec, digit).unwrap();
        code.into_iter().for_each(|code| w.run(digit, code));
    }
    let needed = |before_s| Vec::from_iter(w.state.capture().needed_contexts(before_s));
    assert_eq!(needed(0), ["0", "1", "2"].map(archive));
    assert_eq!(needed(i64::MAX), ["1", "2"].map(archive));
}

#[test]
fn only_a_failed_reboot_is_an_error_and_a_message_until_an_operator_has_seen_it() {
    for is_lost in [true, false] {
        let mut site = Site::new(3);
        let queue = subscribe(&mut site.w, "ops", "", &[NotificationEvent::Node]);
        let errors = |site: &Site| {
            let found = health::of_site(None, &site.w.state.nodes("", 99), &site.w.time());
            let errors = found
                .into_iter()
                .filter(|it| it.severity != Severity::Notice);
            errors.map(|it| it.problem).collect::<Vec<String>>()
        };
        site.reboot(&["n1", "n2", "n3"], 1, &[]);
        site.settle();
        site.w.lose("n1");
        site.settle();
        assert_eq!(errors(&site), [""; 0]);
        site.boot("n1");
        assert_eq!(site.settle(), [Done, Rebooting, Waiting]);
        if is_lost {
            site.w.lose("n2");
        }
        assert_eq!(take(&mut site.w, &queue), []);

        site.now_s += TIMEOUT_S + 1;
        assert_eq!(site.settle(), [Done, Failed, Cancelled]);
        let found = errors(&site);
        assert!(
            matches!(&found[..], [one] if one.starts_with("node n2: reboot failed: the ")),
            "{found:?}"
        );
        let messages = take(&mut site.w, &queue);
        assert_eq!(
            (messages.len(), &*messages[0].problems[0].name),
            (1, "RebootFailed")
        );

        site.drain("n2");
        assert_eq!(errors(&site), [""; 0]);
        assert_eq!(take(&mut site.w, &queue)[0].cleared, ["RebootFailed"]);
    }
}
