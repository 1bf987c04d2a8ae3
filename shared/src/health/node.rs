//! The problems of one node. Conditions are handled only by their severity, so a new condition
//! needs no change here.
//!
//! Condition `JobsFailOnGpu` (warning): One GPU is still quarantined or on probation from before an
//! upgrade. Fix: Check the GPU. Drain it with `trainyard node drain --gpu` until it is repaired.

use std::cmp::Reverse;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    GpuSource, Node, NodeCondition, NodeConditionSeverity, NodeReboot, NodeRebootPhase,
    NodeRepairPhase, NodeReservation, NodeState, NodeTestResult, PowerState, WithheldGpuCause,
};

use super::finding::Severity;
use super::repair;
use crate::job::gpu_sharing::card_of;
use crate::names::last_segment;
use crate::text::duration;
use crate::text::time::ms_between;

/// The condition that a node has once for each GPU that it withholds.
const GPU_WITHHELD: &str = "GpuNotOffered";
/// The condition that a node has once for each GPU that is quarantined or on probation.
pub const JOBS_FAIL_ON_GPU: &str = "JobsFailOnGpu";
/// The one error that `trainyard node retry` clears.
const JOBS_FAIL: &str = "JobsFail";
/// The condition of a node that must pass a node test before it accepts jobs.
pub const NODE_TEST_FAILS: &str = "NodeTestFails";
/// Most problems in the one-line [`reason`].
const MAX_IN_LINE: usize = 3;

const TOLERATED: &str = "the node still accepts jobs, because checks fail on half of the cluster's nodes; verify that the checks are correct";
const FIX: &str = "fix the cause; the node then recovers automatically";
const RETRY: &str =
    "fix the cause; if the node does not recover, run `trainyard node retry -n NODE`";

/// What a problem is about. Problems of equal severity are listed in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The node is drained, or in a maintenance window.
    Drained,
    /// It did not return from a rolling reboot, or could not be rebooted.
    RebootFailed,
    /// Its lease has expired.
    Lost,
    /// Its agent misses heartbeats.
    Silent,
    /// Its setup or its power hook failed.
    Unusable,
    /// A condition that keeps new jobs away.
    Blocking,
    /// The condition of a withheld GPU.
    BrokenGpu,
    /// Any other condition; the node accepts jobs.
    Degraded,
    /// Jobs of different users share something on the node.
    Isolation,
}

/// A problem of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// Whether an administrator needs to act.
    pub severity: Severity,
    /// Orders problems of equal severity.
    pub kind: Kind,
    /// Name of the condition; empty if it is none.
    pub condition: String,
    /// What is wrong.
    pub message: String,
    /// Since when, if known.
    pub since: Option<Timestamp>,
    /// With `NODE` for the name of the node.
    pub(super) remedy: String,
}

impl Problem {
    fn new(severity: Severity, kind: Kind, message: &str, remedy: &str) -> Self {
        Self {
            severity,
            kind,
            condition: String::new(),
            message: message.to_owned(),
            since: None,
            remedy: remedy.to_owned(),
        }
    }

    fn since(self, since: Option<Timestamp>) -> Self {
        Self { since, ..self }
    }

    /// The message with its consequence and the name of its condition. Equal for nodes that have
    /// the same problem.
    #[must_use]
    pub fn headline(&self) -> String {
        let label = match self.kind {
            // The message counts seconds, which differ from node to node.
            Kind::Silent => return "not responding".to_owned(),
            Kind::Lost => "lost",
            Kind::RebootFailed => "reboot failed",
            Kind::Unusable | Kind::Blocking => "accepts no jobs",
            Kind::Drained | Kind::BrokenGpu | Kind::Degraded | Kind::Isolation => "",
        };
        let mut parts = vec![label, self.condition.as_str(), self.message.as_str()];
        parts.retain(|part| !part.is_empty());
        parts.join(": ")
    }

    /// What to do about it on this node; empty if the message says it.
    #[must_use]
    pub fn remedy(&self, node: &str) -> String {
        remedy_for(&self.remedy, last_segment(node))
    }
}

pub(super) fn remedy_for(remedy: &str, node: &str) -> String {
    remedy.replace("-n NODE", &format!("-n {node}"))
}

/// All problems of a node, worst first; of equal ones the newest first.
///
/// The faults of a drained node are only notices, since an administrator has already taken it out
/// of service. The exceptions are a silent node that still holds jobs, and a failed reboot or
/// repair, whose drain no administrator has seen.
#[must_use]
pub fn of_node(node: &Node, now: &Timestamp) -> Vec<Problem> {
    let asleep = matches!(
        node.power_state(),
        PowerState::Off | PowerState::Waking | PowerState::Stopping
    );
    let mut problems = isolation(node);
    problems.extend(drained_gpus(node));
    problems.extend(failed_test(node));
    if !asleep {
        problems.extend(of_state(node, now));
        problems.extend(of_conditions(&node.conditions));
    }
    let drain = drain(node, now);
    let is_repairs = drain.is_some_and(|drain| repair::owns(node, drain));
    let repair = of_repair(node, is_repairs);
    problems.extend(repair.clone().filter(|_| !is_repairs));
    if let Some(drain) = drain {
        for problem in &mut problems {
            if problem.kind != Kind::Silent || node.attempts.is_empty() {
                problem.severity = Severity::Notice;
            }
        }
        let failure = repair
            .filter(|_| is_repairs)
            .or_else(|| failed_reboot(node, now).map(of_reboot));
        problems.push(failure.unwrap_or_else(|| drained(drain)));
    }
    sort(&mut problems);
    problems
}

/// A failed node test that has not taken the node out of service.
fn failed_test(node: &Node) -> Option<Problem> {
    let test = node.last_test.as_ref()?;
    let is_held = node.conditions.iter().any(|it| it.name == NODE_TEST_FAILS);
    let has_failed = test.result() == NodeTestResult::Failed;
    if is_held || !has_failed && test.unresolved_checks.is_empty() {
        return None;
    }
    let (message, remedy) = if has_failed {
        (
            format!("it failed its last node test: {}", test.reason),
            "drain the node or fix the cause, then run `trainyard node test -n NODE`",
        )
    } else {
        let checks = test.unresolved_checks.join(", ");
        (
            format!(
                "it failed checks of an earlier node test that have not passed since: {checks}"
            ),
            "repeat that test with the same nodes and options, or dismiss this with `trainyard node retry -n NODE`",
        )
    };
    Some(Problem::new(Severity::Warning, Kind::Degraded, &message, remedy).since(test.time))
}

fn drained(drain: &NodeReservation) -> Problem {
    let mut message = match drain.reason.as_str() {
        "" => "drained".to_owned(),
        reason => format!("drained: {reason}"),
    };
    if let Some(Timestamp { seconds, .. }) = drain.deadline {
        let deadline = crate::text::time::readable_seconds(seconds);
        message.push_str(&format!(", deadline {deadline}"));
    }
    Problem::new(Severity::Notice, Kind::Drained, &message, "").since(drain.start_time)
}

/// The node's failed reboot, until an administrator undrains the node or drains it again.
#[must_use]
pub fn failed_reboot<'a>(node: &'a Node, now: &Timestamp) -> Option<&'a NodeReboot> {
    let reboot = node.reboot.as_deref()?;
    let order = |time: Option<Timestamp>| time.map(|time| (time.seconds, time.nanos));
    let drained = drain(node, now)?.start_time;
    let is_open = drained == reboot.drain_time || order(drained) <= order(reboot.phase_time);
    (reboot.phase() == NodeRebootPhase::Failed && is_open).then_some(reboot)
}

/// A repair that waits or has given up. The drain of a running repair describes its progress.
fn of_repair(node: &Node, keeps_drain: bool) -> Option<Problem> {
    let repair = node.repair.as_ref()?;
    let (severity, kind, remedy) = match repair.phase() {
        NodeRepairPhase::Waiting => (Severity::Warning, Kind::Degraded, ""),
        NodeRepairPhase::Failed if keeps_drain => (
            Severity::Error,
            Kind::Blocking,
            "fix the host and run `trainyard node undrain -n NODE`, or acknowledge the failure with `trainyard node drain -n NODE`",
        ),
        NodeRepairPhase::Failed => (
            Severity::Warning,
            Kind::Degraded,
            "repair the GPU by hand, or continue without it with `trainyard node accept -n NODE`",
        ),
        _ => return None,
    };
    Some(Problem {
        condition: repair::condition(repair.phase()),
        since: repair.steps.last().and_then(|step| step.time),
        ..Problem::new(severity, kind, &repair.message, remedy)
    })
}

fn of_reboot(failed: &NodeReboot) -> Problem {
    let message = format!(
        "{}; the node stays drained, and its rolling reboot was stopped",
        failed.message
    );
    let remedy = "fix the host and run `trainyard node undrain -n NODE`, or acknowledge the failure with `trainyard node drain -n NODE`";
    Problem::new(Severity::Error, Kind::RebootFailed, &message, remedy).since(failed.phase_time)
}

fn sort(problems: &mut [Problem]) {
    problems.sort_by_key(|it| {
        let since = it.since.map(|time| (time.seconds, time.nanos));
        (it.severity, it.kind, Reverse(since))
    });
}

/// The problems that these conditions stand for, worst first.
#[must_use]
pub fn of_conditions(conditions: &[NodeCondition]) -> Vec<Problem> {
    let problem = |condition: &NodeCondition| {
        let (severity, kind, remedy) = match condition.name.as_str() {
            JOBS_FAIL if blocks(condition) => (Severity::Error, Kind::Blocking, RETRY),
            _ if blocks(condition) => (Severity::Error, Kind::Blocking, FIX),
            GPU_WITHHELD | JOBS_FAIL_ON_GPU => (Severity::Warning, Kind::BrokenGpu, ""),
            _ => (Severity::Warning, Kind::Degraded, ""),
        };
        let message = if condition.tolerated {
            format!("{}; {TOLERATED}", condition.message)
        } else {
            condition.message.clone()
        };
        Problem {
            condition: condition.name.clone(),
            ..Problem::new(severity, kind, &message, remedy).since(condition.time)
        }
    };
    let mut problems: Vec<Problem> = conditions.iter().map(problem).collect();
    sort(&mut problems);
    problems
}

fn blocks(condition: &NodeCondition) -> bool {
    condition.severity() == NodeConditionSeverity::Error && !condition.tolerated
}

/// The problem that follows from the node's state rather than from a condition.
fn of_state(node: &Node, now: &Timestamp) -> Option<Problem> {
    let is_absent = node.silent_since.is_some() || node.state() == NodeState::Lost;
    if let Some(end) = node
        .certificate_expire_time
        .filter(|end| is_absent && end.seconds < now.seconds)
    {
        let message = format!(
            "it does not respond, and its certificate expired at {}",
            crate::text::time::readable(&end)
        );
        let remedy = "run `trainyard node token create`, and then the `trainyard-agent join` command that it prints on the host";
        return Some(Problem::new(Severity::Error, Kind::Lost, &message, remedy).since(Some(end)));
    }
    if let Some(message) = silence(node, now) {
        let remedy =
            "check the host and its network; if the host is off, run `trainyard node lost -n NODE`";
        let problem = Problem::new(Severity::Error, Kind::Silent, &message, remedy);
        return Some(problem.since(node.silent_since));
    }
    let (severity, kind, remedy) = match node.state() {
        NodeState::Lost => (
            Severity::Error,
            Kind::Lost,
            "start the node's agent again; if the host is permanently gone, run `trainyard node delete -n NODE`",
        ),
        NodeState::Unusable if !node.conditions.iter().any(blocks) => {
            (Severity::Error, Kind::Unusable, RETRY)
        }
        // The power hook could not switch it off.
        NodeState::Ready if node.power_state() == PowerState::Failed => {
            (Severity::Warning, Kind::Degraded, RETRY)
        }
        _ => return None,
    };
    let problem = Problem::new(severity, kind, &node.state_reason, remedy);
    Some(problem.since(node.state_transition_time))
}

/// For how long the agent has not answered and what follows from that; `None` while it answers.
#[must_use]
pub fn silence(node: &Node, now: &Timestamp) -> Option<String> {
    let silence = duration::length(ms_between(node.silent_since.as_ref()?, now) / 1_000);
    let jobs = match node.lost_time {
        _ if node.attempts.is_empty() => String::new(),
        Some(lost) => format!(
            ", and its jobs are queued again in {} unless the agent responds",
            duration::length(ms_between(now, &lost).div_ceil(1_000))
        ),
        None => ", and its jobs are not queued again automatically, because too few witnesses can confirm that they have stopped".to_owned(),
    };
    Some(format!(
        "the agent has not responded for {silence}: the node accepts no new jobs{jobs}"
    ))
}

fn drained_gpus(node: &Node) -> impl Iterator<Item = Problem> {
    node.gpu_drains.iter().filter_map(|drain| {
        let withheld = node.inventory.iter().flat_map(|it| &it.withheld_gpus);
        let drained = withheld.filter(|it| it.cause() == WithheldGpuCause::Drained);
        let mut gpus = drained.filter_map(|it| it.gpu.as_ref());
        let card = card_of(gpus.find(|it| it.uuid == drain.uuid)?.index);
        let message = match drain.reason.as_str() {
            "" => format!("GPU {card} is drained"),
            reason => format!("GPU {card} is drained: {reason}"),
        };
        let remedy = format!("run `trainyard node undrain -n NODE --gpu {card}`");
        let problem = Problem::new(Severity::Notice, Kind::Degraded, &message, &remedy);
        Some(problem.since(drain.time))
    })
}

fn isolation(node: &Node) -> Vec<Problem> {
    let Some(inventory) = &node.inventory else {
        return Vec::new();
    };
    let notice = |message: &str, fix| Problem::new(Severity::Notice, Kind::Isolation, message, fix);
    let gaps = inventory.isolation_gaps.iter();
    let mut problems: Vec<Problem> = gaps.map(|gap| notice(&gap.problem, &gap.fix)).collect();
    if let Some(filter) = &inventory.gpu_filter
        && matches!(inventory.gpu_source(), GpuSource::Nvml | GpuSource::Kfd)
        && !filter.active()
    {
        problems.push(notice(
            &format!("jobs can open each other's GPUs: {}", filter.reason),
            "the GPU filter needs cgroups, an agent that runs as root, and an agent.toml without gpu_filter = false",
        ));
    }
    problems
}

/// The time from which a reservation holds. For one that was made without a start time this is
/// 1970, so that no clock can postpone it.
#[must_use]
pub fn effective_start(reservation: &NodeReservation) -> Timestamp {
    let scheduled = reservation.start_time.filter(|_| !reservation.immediate);
    scheduled.unwrap_or_default()
}

/// The reservation that keeps all jobs off the node now: a drain, or a maintenance window. Of
/// several, the latest.
#[must_use]
pub fn drain<'a>(node: &'a Node, now: &Timestamp) -> Option<&'a NodeReservation> {
    let is_past = |time: Timestamp| time.seconds <= now.seconds;
    node.reservations.iter().rfind(|it| {
        it.workspace.is_empty() && is_past(effective_start(it)) && !it.end_time.is_some_and(is_past)
    })
}

/// Whether the reservation excludes all jobs until it is removed. A drain can coexist with other
/// reservations.
#[must_use]
pub fn is_drain(kept: &NodeReservation) -> bool {
    kept.workspace.is_empty() && kept.end_time.is_none()
}

/// What an undrain removes: a drain that has begun, and never one that is planned for later.
#[must_use]
pub fn drain_to_end<'a>(node: &'a Node, now: &Timestamp) -> Option<&'a NodeReservation> {
    let start = |kept: &NodeReservation| effective_start(kept).seconds;
    let drains = node.reservations.iter();
    let begun = drains.filter(|kept| is_drain(kept) && start(kept) <= now.seconds);
    begun.min_by_key(|kept| (kept.ends_on_release, start(kept)))
}

/// Whether new jobs can start on the node.
#[must_use]
pub fn takes_jobs(node: &Node, now: &Timestamp) -> bool {
    node.state() == NodeState::Ready
        && node.silent_since.is_none()
        && !node.leaving
        && drain(node, now).is_none()
}

/// How many GPUs the node withholds. They are not in its inventory.
#[must_use]
pub fn broken_gpus(node: &Node) -> u64 {
    let conditions = node.conditions.iter();
    let quarantined = node.gpu_quarantines.iter().filter(|gpu| !gpu.on_probation);
    (conditions.filter(|it| it.name == GPU_WITHHELD).count() + quarantined.count()) as u64
}

/// One line for lists of nodes: the worst problems, without those of isolation. Empty if all is
/// well.
#[must_use]
pub fn reason(node: &Node, now: &Timestamp) -> String {
    let problems = of_node(node, now);
    let problems = problems.iter().filter(|it| it.kind != Kind::Isolation);
    let mut parts: Vec<&str> = problems.map(|it| it.message.as_str()).collect();
    // States that are no problem have a reason too: being set up, cleaning up, switched off.
    let is_in_transit = matches!(node.state(), NodeState::Preparing | NodeState::Cleaning);
    let is_off = node.state() == NodeState::Lost && !parts.contains(&node.state_reason.as_str());
    if parts.is_empty() || node.silent_since.is_none() && (is_in_transit || is_off) {
        parts.push(&node.state_reason);
    }
    let line = parts[..parts.len().min(MAX_IN_LINE)].join("; ");
    match parts.len().saturating_sub(MAX_IN_LINE) {
        0 => line,
        more => format!("{line}; and {more} more"),
    }
}
