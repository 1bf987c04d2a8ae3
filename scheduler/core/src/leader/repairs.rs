//! Decides on the next step of automatic repairs: drain, reset or reboot, node test, return to
//! service.
//!
//! A repair never stops a job, and leaves a node alone once an operator has acted on it. Its drain
//! covers the whole node, because a node test needs an idle node and a reset can reach the GPUs at
//! the other end of an NVLink. Timeouts come from the leader's monotonic clock and restart with
//! each leader.

use std::collections::BTreeMap;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Node, NodeRebootPhase, NodeRepairPhase as Phase, NodeTestResult, PlanRebootHereResponse,
    RepairHereRequest, RepairHereResponse, RepairableFault, WithheldGpu, WithheldGpuCause,
};
use trainyard_shared::health::{self, reboot, repair};
use trainyard_shared::text::shorten::cut;
use trainyard_store::v1::AdvanceRepair;

use super::reboots::{CHECK_GRACE_S, Schedulers};
use crate::rules::power::serves_files;
pub use crate::rules::repairs::REMEDY_TIMEOUT_S;
use crate::rules::repairs::{DAY_S, has_own_drain, is_within, revision};
use crate::rules::scaling;
use crate::state::State;
use crate::state::nodes::is_live;

/// Most faults of a node, and most bytes of a text from its agent.
const FAULTS_MAX: usize = 32;
const TEXT_MAX: usize = 300;
/// The condition of a node on which no GPU can be used.
const DRIVER_FAULT: &str = "GpuDriverFails";

/// The table `[repair]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// Whether GPUs may be reset.
    pub resets: bool,
    /// Whether hosts may be rebooted.
    pub reboots: bool,
    /// Most nodes that repairs keep drained.
    pub max_at_once: usize,
    /// Most repairs in 24 hours.
    pub max_per_day: usize,
    /// A node is not repaired again within this time.
    pub give_up_within_s: u64,
    /// How long a drain waits for jobs before the repair is postponed.
    pub max_drain_s: u64,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            resets: false,
            reboots: false,
            max_at_once: 1,
            max_per_day: 4,
            give_up_within_s: 7 * DAY_S,
            max_drain_s: 2 * 3_600,
        }
    }
}

impl Policy {
    /// Whether any remedy is allowed.
    pub fn is_on(&self) -> bool {
        self.resets || self.reboots
    }
}

/// What the leader asks an agent in each round.
#[derive(Debug, Clone, PartialEq)]
pub struct Order {
    /// Resource name of the node.
    pub node: String,
    /// Address of its agent.
    pub agent_address: String,
    /// See `NodeRepair.revision`.
    pub revision: u64,
    /// What to send.
    pub request: RepairHereRequest,
    /// Whether jobs hold the node. The agent cannot always tell other processes from theirs.
    pub is_busy: bool,
    /// Whether the node is ready for its node test.
    pub is_test_due: bool,
}

/// What the leader has learned about a node in this round.
#[derive(Debug, Clone, Default)]
pub struct Findings {
    /// The agent's responses; `None` if it did not respond.
    pub agent: Option<(RepairHereResponse, PlanRebootHereResponse)>,
    /// The node test of this repair and its reason, if it has started. It is pending while it runs.
    pub test: Option<(NodeTestResult, String)>,
}

/// The nodes that have an open repair or may need one. Idle nodes come first, so that they get the
/// budget.
pub fn orders(state: &State, policy: &Policy) -> Vec<Order> {
    let is_subject = |node: &&Node| {
        repair::is_open(repair::phase(node))
            || policy.is_on() && is_live(node) && broken(node).next().is_some()
    };
    let mut nodes: Vec<&Node> = state.nodes.values().filter(is_subject).collect();
    nodes.sort_by_key(|node| state.is_busy(&node.name));
    let order = |node: &Node| {
        let resetting = (node.repair.as_ref()).filter(|repair| repair.phase() == Phase::Resetting);
        Order {
            node: node.name.clone(),
            agent_address: node.agent_address.clone(),
            revision: revision(node),
            request: resetting.map_or_else(RepairHereRequest::default, |repair| {
                RepairHereRequest {
                    reset_id: repair.revision,
                    gpus: repair
                        .faults
                        .iter()
                        .map(|fault| fault.gpu.clone())
                        .collect(),
                }
            }),
            is_busy: state.delays_reboot(node),
            is_test_due: repair::phase(node) == Phase::Testing && remaining_fault(node).is_none(),
        }
    };
    nodes.into_iter().map(order).collect()
}

/// The UUID and the reason of each faulty GPU that no operator has drained or written off. A fault
/// of the driver, or a process that cannot be killed, has no UUID.
fn broken(node: &Node) -> impl Iterator<Item = (&str, &str)> {
    fn describe(withheld: &WithheldGpu) -> Option<(&str, &str)> {
        let is_faulty = matches!(
            withheld.cause(),
            WithheldGpuCause::Failed | WithheldGpuCause::Missing
        );
        let uuid = withheld.gpu.as_ref().map_or("", |gpu| &gpu.uuid);
        (is_faulty && withheld.expected).then_some((uuid, withheld.reason.as_str()))
    }
    let gpus = node
        .inventory
        .iter()
        .flat_map(|inventory| &inventory.withheld_gpus);
    let gpus = gpus
        .filter_map(describe)
        .filter(|(uuid, _)| !is_drained(node, uuid));
    let driver = node
        .conditions
        .iter()
        .filter(|condition| [DRIVER_FAULT, reboot::PROCESSES_STUCK].contains(&&*condition.name));
    gpus.chain(driver.map(|condition| ("", condition.message.as_str())))
}

fn is_drained(node: &Node, uuid: &str) -> bool {
    node.gpu_drains.iter().any(|drain| drain.uuid == uuid)
}

/// Why a GPU of the node's repair is still out of service.
fn remaining_fault(node: &Node) -> Option<&str> {
    let faults = &node.repair.as_ref()?.faults;
    let is_treated = |uuid: &str| faults.iter().any(|fault| fault.gpu == uuid);
    let (_, reason) = broken(node).find(|(uuid, _)| is_treated(uuid))?;
    // The rest advises the remedy that was just applied.
    reason.split("; ").next()
}

/// The repair decisions of one term.
#[derive(Debug)]
pub struct Repairer {
    policy: Policy,
    /// By node: the revision of its phase, and when this leader first saw it.
    seen: BTreeMap<String, (u64, u64)>,
}

impl Repairer {
    /// Starts without any knowledge of earlier leaders.
    pub fn new(policy: Policy) -> Self {
        Self {
            policy,
            seen: BTreeMap::new(),
        }
    }

    /// The next step for the node of this order, if there is one now. `now_s` is monotonic.
    pub fn next(
        &mut self,
        state: &State,
        (order, findings): (&Order, &Findings),
        schedulers: &Schedulers,
        (now, now_s): (&Timestamp, u64),
    ) -> Option<AdvanceRepair> {
        let node = state.nodes.get(&order.node);
        let node = node.filter(|node| revision(node) == order.revision)?;
        let first = (order.revision, now_s);
        let seen = self.seen.entry(order.node.clone()).or_insert(first);
        if seen.0 != order.revision {
            *seen = first;
        }
        let reported = findings.agent.iter().flat_map(|(found, _)| &found.faults);
        let faults = reported.filter(|fault| !is_drained(node, &fault.gpu));
        let bounded = |fault: &RepairableFault| RepairableFault {
            gpu: cut(&fault.gpu, TEXT_MAX).into_owned(),
            description: cut(&fault.description, TEXT_MAX).into_owned(),
            needs_reboot: fault.needs_reboot,
        };
        let case = Case {
            state,
            policy: &self.policy,
            schedulers,
            node,
            findings,
            was_busy: order.is_busy,
            faults: faults.take(FAULTS_MAX).map(bounded).collect(),
            now,
            phase_s: now_s.saturating_sub(seen.1),
        };
        let step = case.next()?;
        let is_known = (node.repair.as_ref())
            .is_some_and(|repair| (repair.phase, &repair.message) == (step.phase, &step.message));
        (!is_known).then_some(step)
    }
}

/// Everything that is known about one node.
struct Case<'a> {
    state: &'a State,
    policy: &'a Policy,
    schedulers: &'a Schedulers,
    node: &'a Node,
    findings: &'a Findings,
    /// Whether jobs held the node when its agent was asked.
    was_busy: bool,
    /// What the agent reports now.
    faults: Vec<RepairableFault>,
    now: &'a Timestamp,
    /// Seconds in the current phase.
    phase_s: u64,
}

impl Case<'_> {
    fn next(&self) -> Option<AdvanceRepair> {
        let is_well = self.findings.agent.is_some() && self.faults.is_empty();
        let is_drained = health::drain(self.node, self.now).is_some();
        match repair::phase(self.node) {
            Phase::Unspecified | Phase::Done | Phase::Closed => self.start(),
            Phase::Failed if has_own_drain(self.node) => None,
            Phase::Waiting | Phase::Draining | Phase::Failed | Phase::Cancelled
                if !self.policy.is_on() =>
            {
                Some(self.step(Phase::Closed, "automatic repair was turned off"))
            }
            Phase::Cancelled if self.has_new_fault() => {
                Some(self.step(Phase::Closed, "another GPU has failed"))
            }
            Phase::Failed | Phase::Cancelled
                if !is_well || remaining_fault(self.node).is_some() =>
            {
                None
            }
            Phase::Failed | Phase::Cancelled => Some(self.close()),
            Phase::Waiting | Phase::Draining if is_well => Some(self.close()),
            Phase::Waiting => self.start(),
            Phase::Draining | Phase::Testing if !is_drained => {
                Some(self.step(Phase::Cancelled, "an operator has undrained the node"))
            }
            Phase::Draining => self.after_drain(),
            Phase::Resetting => self.after_reset(),
            Phase::Rebooting => self.after_reboot(),
            Phase::Testing => self.after_test(),
        }
    }

    /// Whether the agent reports a GPU that the node's repair does not know.
    fn has_new_fault(&self) -> bool {
        let known = || self.node.repair.iter().flat_map(|repair| &repair.faults);
        self.faults
            .iter()
            .any(|fault| known().all(|old| old.gpu != fault.gpu))
    }

    fn step(&self, phase: Phase, message: &str) -> AdvanceRepair {
        AdvanceRepair {
            node: self.node.name.clone(),
            revision: revision(self.node),
            phase: phase.into(),
            message: cut(message, 3 * TEXT_MAX).into_owned(),
            faults: self.faults.clone(),
            ..AdvanceRepair::default()
        }
    }

    fn close(&self) -> AdvanceRepair {
        self.step(
            Phase::Closed,
            "no GPU waits for a reset or a reboot any more",
        )
    }

    /// Gives up on a node that may be unsafe for jobs. If only a withheld GPU is at fault, the
    /// node's other GPUs stay in use instead.
    fn fail_drained(&self, message: &str) -> AdvanceRepair {
        AdvanceRepair {
            stays_drained: true,
            ..self.step(Phase::Failed, message)
        }
    }

    fn start(&self) -> Option<AdvanceRepair> {
        let fault = &self.faults.first()?.description;
        let last = (self.node.repair.as_ref()).and_then(|repair| repair.remedy_times.last());
        // A repair that waits may have applied its own first remedy.
        let last = last.filter(|_| repair::phase(self.node) != Phase::Waiting);
        if last.is_some_and(|at| is_within(at, self.policy.give_up_within_s, self.now)) {
            let message = format!(
                "the node failed again soon after its last repair, so its hardware may be defective: {fault}"
            );
            return Some(self.step(Phase::Failed, &message));
        }
        let obstacle = self
            .obstacle()
            .or_else(|| self.postponement().map(str::to_owned));
        Some(match obstacle {
            Some(obstacle) => self.step(Phase::Waiting, &obstacle),
            None => self.step(
                Phase::Draining,
                &format!("waiting for running jobs to finish; {fault}"),
            ),
        })
    }

    fn needs_reboot(&self) -> bool {
        !self.policy.resets || self.faults.iter().any(|fault| fault.needs_reboot)
    }

    /// Why the first remedy must not be applied, even to an idle node.
    fn obstacle(&self) -> Option<String> {
        self.interference().or_else(|| {
            let obstacle = self.reboot_obstacle().filter(|_| self.needs_reboot())?;
            Some(format!("the host needs a reboot, but {obstacle}"))
        })
    }

    /// What else is happening on the node that no remedy may disturb.
    fn interference(&self) -> Option<String> {
        let node = self.node;
        let agent = self.findings.agent.as_ref();
        let process = agent.map_or("", |(found, _)| &found.foreign_process);
        let text = if !is_live(node) {
            "the node is lost or powered off"
        } else if self.state.pause().is_some() {
            "the site is paused"
        } else if reboot::stuck_attempts(&node.conditions) > 0
            && health::outage::among(&node.conditions).is_some()
        {
            "the killed processes may only be waiting for the end of an outage"
        } else if reboot::is_pending(node) {
            "the node is part of a rolling reboot"
        } else if node.deletion_time.is_some()
            || health::drain(node, self.now).is_some_and(|drain| !repair::owns(node, drain))
        {
            "an operator has drained the node"
        } else {
            return (!process.is_empty())
                .then(|| format!("a process that belongs to no job is using a GPU ({process})"));
        };
        Some(text.to_owned())
    }

    fn reboot_obstacle(&self) -> Option<&'static str> {
        let (_, plan) = self.findings.agent.as_ref()?;
        if !self.policy.reboots {
            Some("remedies in [repair] does not allow one")
        } else if !plan.has_command {
            Some("its agent.toml has no reboot_command")
        } else if self.state.node_count() == 1 {
            None
        } else if self.schedulers.depend_on(&plan.schedulers) {
            Some(
                "the site cannot do without its scheduler; choose a time for `trainyard node reboot --allow-outage`",
            )
        } else {
            serves_files(self.state, self.node)
                .then_some("jobs on other nodes may use its file server; choose a time for `trainyard node reboot`")
        }
    }

    /// Why the node must not be drained yet.
    fn postponement(&self) -> Option<&'static str> {
        let nodes = || self.state.nodes.values();
        let repairs = || nodes().filter_map(|node| node.repair.as_deref());
        let applied = repairs().flat_map(|repair| &repair.remedy_times);
        let today = applied.filter(|at| is_within(at, DAY_S, self.now)).count()
            + repairs()
                .filter(|repair| repair.phase() == Phase::Draining)
                .count();
        let out =
            nodes().filter(|node| has_own_drain(node) || repair::is_active(repair::phase(node)));
        if self.has_long_job() {
            Some(LONG_JOBS)
        } else if out.count() >= self.policy.max_at_once {
            Some(
                "running or failed repairs keep as many nodes drained as max_at_once in [repair] allows",
            )
        } else {
            // The budget limits the loss of working capacity.
            (today >= self.policy.max_per_day && scaling::is_usable(self.node))
                .then_some("the site had as many repairs in the last 24 hours as max_per_day in [repair] allows")
        }
    }

    /// Whether a job has outlasted this repair's last drain.
    fn has_long_job(&self) -> bool {
        let repair = (self.node.repair.as_ref()).filter(|repair| repair.phase() == Phase::Waiting);
        let drained = repair.map_or(0, |repair| repair.drain_revision);
        let holdings = self.state.indexes.holdings.get(&self.node.name);
        let names = holdings.into_iter().flat_map(BTreeMap::keys);
        let mut attempts = names.filter_map(|job| self.state.jobs.open(job)?.attempts.last());
        self.state.delays_reboot(self.node) && attempts.any(|attempt| attempt.epoch < drained)
    }

    fn after_drain(&self) -> Option<AdvanceRepair> {
        let is_late = self.phase_s > self.policy.max_drain_s;
        if let Some(obstacle) = self.obstacle() {
            Some(self.step(Phase::Waiting, &obstacle))
        } else if self.was_busy {
            is_late.then(|| self.step(Phase::Waiting, LONG_JOBS))
        } else if self.findings.agent.is_none() {
            is_late.then(|| self.step(Phase::Waiting, "the agent does not respond"))
        } else if self.needs_reboot() {
            self.reboot("rebooting the host")
        } else {
            let gpus: Vec<&str> = self.faults.iter().map(|fault| fault.gpu.as_str()).collect();
            Some(self.step(Phase::Resetting, &format!("resetting {}", gpus.join(", "))))
        }
    }

    fn reboot(&self, message: &str) -> Option<AdvanceRepair> {
        let (_, plan) = self.findings.agent.as_ref()?;
        Some(AdvanceRepair {
            schedulers: plan.schedulers.clone(),
            // No job runs elsewhere.
            allow_outage: self.state.node_count() == 1,
            ..self.step(Phase::Rebooting, message)
        })
    }

    fn after_reset(&self) -> Option<AdvanceRepair> {
        let agent = self.findings.agent.as_ref();
        let Some((found, _)) = agent.filter(|(found, _)| found.reset_finished) else {
            let is_late = self.phase_s > REMEDY_TIMEOUT_S;
            return is_late.then(|| self.fail_drained("the GPU reset did not finish in time"));
        };
        let problem = match self.faults.first() {
            _ if !found.problem.is_empty() => cut(&found.problem, TEXT_MAX).into_owned(),
            Some(fault) => format!("the reset did not help: {}", fault.description),
            None => return Some(self.step(Phase::Testing, "testing the node after the GPU reset")),
        };
        if let Some(interference) = self.interference() {
            return Some(self.step(Phase::Waiting, &format!("{problem}; {interference}")));
        }
        match self.reboot_obstacle() {
            None => self.reboot(&format!("rebooting the host, because {problem}")),
            Some(obstacle) => {
                let message = format!("{problem}; the host needs a reboot, but {obstacle}");
                Some(self.step(Phase::Failed, &message))
            }
        }
    }

    fn after_reboot(&self) -> Option<AdvanceRepair> {
        let pending = reboot::is_pending(self.node);
        let reboot = self.node.reboot.as_ref().filter(|_| !pending)?;
        let message = &reboot.message;
        Some(match reboot.phase() {
            NodeRebootPhase::Cancelled => {
                self.step(Phase::Cancelled, &format!("the reboot was {message}"))
            }
            NodeRebootPhase::Failed => self.fail_drained(&format!("the reboot failed: {message}")),
            _ if reboot.boot_id == self.node.boot_id => self.step(
                Phase::Failed,
                &format!("the host was not rebooted: {message}"),
            ),
            _ => self.step(Phase::Testing, "testing the node after the reboot"),
        })
    }

    fn after_test(&self) -> Option<AdvanceRepair> {
        match (&self.findings.test, remaining_fault(self.node)) {
            (Some((NodeTestResult::Pending, _)), _) => None,
            (Some((NodeTestResult::Failed, reason)), _) => {
                Some(self.fail_drained(&format!("the node failed its test: {reason}")))
            }
            (_, Some(reason)) => (self.phase_s > CHECK_GRACE_S).then(|| {
                self.step(
                    Phase::Failed,
                    &format!("the GPU is still out of service: {reason}"),
                )
            }),
            (Some((NodeTestResult::Passed, _)), None) => {
                Some(self.step(Phase::Done, "the node passed its test"))
            }
            (Some((_, reason)), None) => {
                let message = format!(
                    "no check of the node test failed, but the test was incomplete: {reason}"
                );
                Some(self.step(Phase::Done, &message))
            }
            (None, None) => (self.phase_s > REMEDY_TIMEOUT_S).then(|| {
                self.fail_drained("the node test could not start; try `trainyard node test`")
            }),
        }
    }
}

const LONG_JOBS: &str = "jobs have outlasted the drain, so the node's other GPUs stay in use until those jobs have finished";
