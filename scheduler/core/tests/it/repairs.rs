//! Automatic repairs, with agents that answer from a table.

use std::collections::BTreeMap;

use trainyard_core::State;
use trainyard_core::reboots::Schedulers;
use trainyard_core::repairs::{self, Findings, Policy, REMEDY_TIMEOUT_S, Repairer};
use trainyard_proto::v1::NodeRepairPhase::{
    Cancelled, Closed, Done, Draining, Failed, Rebooting, Resetting, Testing, Unspecified, Waiting,
};
use trainyard_proto::v1::*;
use trainyard_shared::health::{self, Severity, repair};
use trainyard_store::v1::{self as store, command::Kind};

use crate::notifications::{subscribe, take};
use crate::world::World;

/// A command for random histories.
pub(crate) fn random(state: &State, [b, c]: [u8; 2], node: impl AsRef<str>) -> Kind {
    let node = format!("nodes/{}", node.as_ref());
    let repair = state
        .node(&node)
        .and_then(|node| node.repair)
        .unwrap_or_default();
    Kind::AdvanceRepair(store::AdvanceRepair {
        node,
        revision: repair.revision,
        phase: (repair.phase + i32::from(b % 4)) % 10,
        message: "because".to_owned(),
        stays_drained: c.is_multiple_of(2),
        ..Default::default()
    })
}

fn both() -> Policy {
    Policy {
        resets: true,
        reboots: true,
        ..Policy::default()
    }
}

struct Site {
    w: World,
    policy: Policy,
    repairer: Repairer,
    now_s: u64,
    agents: BTreeMap<String, RepairHereResponse>,
    plan: PlanRebootHereResponse,
    test: Option<NodeTestResult>,
}

impl Site {
    fn new(nodes: u32, policy: Policy) -> Self {
        let mut w = World::new(nodes, 2);
        w.rise();
        Self {
            w,
            policy,
            repairer: Repairer::new(policy),
            now_s: 0,
            agents: BTreeMap::new(),
            plan: PlanRebootHereResponse {
                has_command: true,
                ..Default::default()
            },
            test: Some(NodeTestResult::Passed),
        }
    }

    fn node(&self, id: &str) -> Node {
        self.w.state.node(&format!("nodes/{id}")).unwrap()
    }

    fn agent(&mut self, id: &str) -> &mut RepairHereResponse {
        self.agents.entry(format!("nodes/{id}")).or_default()
    }

    /// The node's second GPU fails.
    fn fail(&mut self, id: &str, needs_reboot: bool) {
        let node = self.node(id);
        let mut inventory = node.inventory.unwrap();
        let gpu = Gpu {
            uuid: "GPU-1".into(),
            ..inventory.gpus.pop().unwrap()
        };
        inventory.withheld_gpus.push(WithheldGpu {
            gpu: Some(gpu),
            cause: WithheldGpuCause::Failed.into(),
            expected: true,
            ..Default::default()
        });
        self.w.ok(Kind::RegisterNode(store::RegisterNode {
            hello: Some(Hello {
                node: id.into(),
                inventory: Some(inventory),
                agent_address: node.agent_address,
                boot_id: node.boot_id,
                node_class: node.node_class,
                observed: Some(Observed::default()),
                ..Default::default()
            }),
        }));
        *self.agent(id) = RepairHereResponse {
            faults: vec![RepairableFault {
                gpu: "GPU-1".into(),
                description: "Xid".into(),
                needs_reboot,
                ..Default::default()
            }],
            ..Default::default()
        };
    }

    fn recover(&mut self, id: &str) {
        self.w.hello(id, 2, &self.node(id).boot_id, vec![]);
        *self.agent(id) = RepairHereResponse {
            reset_finished: true,
            ..Default::default()
        };
    }

    fn fail_reset(&mut self, id: &str) {
        self.agent(id).reset_finished = true;
        self.agent(id).problem = "not supported".into();
    }

    /// Runs the leader until it has nothing to do, and returns the phases of all nodes.
    fn settle(&mut self) -> Vec<NodeRepairPhase> {
        let schedulers = Schedulers {
            voters: 1,
            ..Schedulers::default()
        };
        for _ in 0..50 {
            let orders = repairs::orders(&self.w.state, &self.policy);
            let step = orders.iter().find_map(|order| {
                let findings = Findings {
                    agent: (self.agents.get(&order.node).cloned()).zip(Some(self.plan.clone())),
                    test: self
                        .test
                        .filter(|_| order.is_test_due)
                        .zip(Some("cuda".to_owned())),
                };
                let time = (&self.w.time(), self.now_s);
                self.repairer
                    .next(&self.w.state, (order, &findings), &schedulers, time)
            });
            let Some(step) = step else {
                self.w.check();
                return self
                    .w
                    .state
                    .nodes("", 99)
                    .iter()
                    .map(repair::phase)
                    .collect();
            };
            self.w.ok(Kind::AdvanceRepair(step));
        }
        panic!("the steps do not end");
    }

    fn is_drained(&self, id: &str) -> bool {
        !self.node(id).reservations.is_empty()
    }

    fn says(&self, id: &str, words: &str) {
        let reason = health::reason(&self.node(id), &self.w.time());
        assert!(reason.contains(words), "{reason}");
    }

    fn drain(&mut self, id: &str) {
        self.w.ok(Kind::ReserveNode(store::ReserveNode {
            node: format!("nodes/{id}"),
            reservation: Some(NodeReservation::default()),
            clear_deadline: false,
        }));
    }

    fn undrain(&mut self, id: &str) -> bool {
        let command = store::UnreserveNode {
            node: format!("nodes/{id}"),
            start_time: None,
        };
        self.w.apply(Kind::UnreserveNode(command)).reply.is_ok()
    }

    fn advance_reboot(&mut self, id: &str, phase: NodeRebootPhase) {
        let node = self.node(id);
        self.w.ok(Kind::AdvanceReboot(store::AdvanceReboot {
            node: node.name,
            id: node.reboot.unwrap().id,
            phase: phase.into(),
            message: String::new(),
        }));
    }
}

/// One node with a faulty GPU, and the job `j` on its other GPU.
fn busy_site() -> Site {
    let mut site = Site::new(1, both());
    site.fail("n1", false);
    site.w.submit_gpus("j", 1, 1);
    site.w.plan();
    site
}

#[test]
fn repair_is_off_by_default() {
    let mut site = Site::new(1, Policy::default());
    site.fail("n1", false);
    assert_eq!(site.settle(), [Unspecified]);
}

#[test]
fn a_reset_waits_for_jobs_and_each_step_is_reported() {
    let mut site = busy_site();
    let queue = subscribe(&mut site.w, "ops", "", &[NotificationEvent::Node]);
    assert_eq!(site.settle(), [Draining]);
    let early = random(&site.w.state, [1, 1], "n1");
    assert!(site.w.apply(early).reply.is_err());
    site.w.run("j", 0);
    assert_eq!(site.settle(), [Resetting]);
    assert!(!site.undrain("n1"));
    // A new leader continues.
    site.repairer = Repairer::new(site.policy);
    site.recover("n1");
    assert_eq!(site.settle(), [Done]);
    assert!(!site.is_drained("n1"));
    let reported = take(&mut site.w, &queue)
        .into_iter()
        .flat_map(|message| message.problems);
    let phases: Vec<_> = reported
        .filter_map(|problem| repair::phase_named(&problem.name))
        .collect();
    assert_eq!(phases, [Draining, Resetting, Testing, Done]);
}

#[test]
fn a_long_job_postpones_the_repair_and_the_node_stays_in_use() {
    let mut site = busy_site();
    site.settle();
    site.now_s = site.policy.max_drain_s + 1;
    assert_eq!(site.settle(), [Waiting]);
    assert!(!site.is_drained("n1"));
    site.w.run("j", 0);
    assert_eq!(site.settle(), [Resetting]);
}

#[test]
fn the_budget_holds_and_a_node_that_fails_again_is_given_up() {
    let mut site = Site::new(
        3,
        Policy {
            max_per_day: 2,
            ..both()
        },
    );
    for id in ["n1", "n2", "n3"] {
        site.fail(id, false);
    }
    assert_eq!(site.settle(), [Resetting, Waiting, Waiting]);
    site.says("n2", "max_at_once");
    site.recover("n1");
    assert_eq!(site.settle(), [Done, Resetting, Waiting]);
    site.recover("n2");
    assert_eq!(site.settle(), [Done, Done, Waiting]);
    site.says("n3", "max_per_day");
    site.w.now += 86_400;
    site.fail("n1", false);
    assert_eq!(site.settle(), [Failed, Done, Resetting]);
    site.says("n1", "failed again");
    assert!(!site.is_drained("n1"));
    site.w.now += 30 * 86_400;
    assert_eq!(site.settle()[0], Failed);
    site.recover("n1");
    assert_eq!(site.settle()[0], Closed);
}

#[test]
fn a_failed_reset_leads_to_a_reboot_only_if_that_is_allowed() {
    for (reboots, phase) in [(true, Rebooting), (false, Failed)] {
        let mut site = Site::new(1, Policy { reboots, ..both() });
        site.fail("n1", false);
        site.settle();
        site.fail_reset("n1");
        assert_eq!(site.settle(), [phase]);
        site.says("n1", "not supported");
        assert_eq!(site.is_drained("n1"), reboots);
    }
}

#[test]
fn a_node_that_fails_its_test_after_a_reboot_stays_drained_and_uses_the_budget() {
    let mut site = Site::new(2, both());
    site.fail("n1", true);
    site.fail("n2", true);
    assert_eq!(site.settle(), [Rebooting, Waiting]);
    site.advance_reboot("n1", NodeRebootPhase::Draining);
    site.advance_reboot("n1", NodeRebootPhase::Rebooting);
    site.w.hello("n1", 2, "next", vec![]);
    site.recover("n1");
    site.advance_reboot("n1", NodeRebootPhase::Done);
    site.test = Some(NodeTestResult::Failed);
    assert_eq!(site.settle(), [Failed, Waiting]);
    let worst = health::of_node(&site.node("n1"), &site.w.time()).remove(0);
    assert_eq!(
        (worst.severity, &*worst.condition),
        (Severity::Error, "RepairFailed")
    );
    assert!(site.undrain("n1"));
    assert_eq!(site.settle(), [Closed, Rebooting]);
}

#[test]
fn no_remedy_disturbs_other_work() {
    let mut site = Site::new(2, both());
    site.fail("n1", true);
    site.plan.schedulers = vec![1];
    assert_eq!(site.settle()[0], Waiting);
    site.says("n1", "its scheduler");
    site.plan.schedulers.clear();
    site.agent("n1").foreign_process = "PID 7".into();
    assert_eq!(site.settle()[0], Waiting);
    site.says("n1", "PID 7");
    assert!(!site.is_drained("n1"));
    site.agent("n1").foreign_process.clear();
    assert_eq!(site.settle()[0], Rebooting);
}

#[test]
fn an_operator_overrules_a_repair() {
    let mut site = busy_site();
    site.settle();
    assert!(site.undrain("n1"));
    site.w.run("j", 0);
    assert_eq!(site.settle(), [Cancelled]);
    site.agent("n1").faults.push(RepairableFault {
        gpu: "GPU-0".into(),
        ..Default::default()
    });
    assert_eq!(site.settle(), [Resetting], "another GPU has failed");

    let mut site = busy_site();
    site.settle();
    site.drain("n1");
    site.w.run("j", 0);
    assert_eq!(site.settle(), [Waiting]);
    assert!(site.undrain("n1"));
    assert_eq!(site.settle(), [Resetting]);
    site.drain("n1");
    site.recover("n1");
    assert_eq!(site.settle(), [Done]);
    assert!(site.is_drained("n1"));
}

#[test]
fn a_reset_that_hangs_keeps_jobs_away() {
    let mut site = Site::new(1, both());
    site.fail("n1", false);
    site.settle();
    site.now_s = REMEDY_TIMEOUT_S + 1;
    assert_eq!(site.settle(), [Failed]);
    assert!(site.is_drained("n1"));
}

#[test]
fn a_repair_that_is_disturbed_during_a_failing_reset_continues_later() {
    let mut site = Site::new(1, both());
    site.fail("n1", false);
    site.settle();
    site.drain("n1");
    site.fail_reset("n1");
    assert_eq!(site.settle(), [Waiting]);
    assert!(site.undrain("n1"));
    assert_eq!(site.settle(), [Rebooting]);
}

#[test]
fn a_reboot_waits_for_running_jobs_and_for_storage_but_not_for_stuck_processes() {
    use crate::suspension::report_conditions;
    let mut site = Site::new(1, both());
    site.w.submit_gpus("stuck", 1, 1);
    site.w.submit_gpus("other", 1, 1);
    site.w.plan();
    site.agent("n1").faults.push(RepairableFault {
        needs_reboot: true,
        ..Default::default()
    });
    report_conditions(&mut site.w, "n1", &["ProcessesStuck", "StorageHangs"]);
    assert_eq!(site.settle(), [Waiting]);
    report_conditions(&mut site.w, "n1", &["ProcessesStuck"]);
    assert_eq!(site.settle(), [Draining]);
    report_conditions(&mut site.w, "n1", &["ProcessesStuck", "ProcessesStuck"]);
    assert_eq!(site.settle(), [Rebooting]);
    site.advance_reboot("n1", NodeRebootPhase::Draining);
    site.advance_reboot("n1", NodeRebootPhase::Rebooting);
}
