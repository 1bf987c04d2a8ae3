//! Records the steps of automatic repairs, and keeps their drains. [`crate::leader::repairs`]
//! decides on the steps.
//!
//! A remedy must never start while a job can still run on the node, or while the node accepts jobs.
//! A repair removes only its own drain.

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Node, NodeRepair, NodeRepairPhase as Phase, NodeRepairStep, NodeReservation, RebootNodesRequest,
};
use trainyard_shared::health::repair::{self, DRAIN_REASON};
use trainyard_shared::text::duration;
use trainyard_store::v1::{AdvanceRepair, RebootNodes};

use crate::apply::context::{Applied, Context};
use crate::model::outcome::{Change, Refusal, Reply};
use crate::model::time;
use crate::rules::reboots::has_drain;
use crate::rules::repairs::{DAY_S, REMEDY_TIMEOUT_S, has_own_drain, is_within, revision};
use crate::state::State;

/// Most steps that a node keeps.
const STEPS_MAX: usize = 16;

impl State {
    pub(in crate::apply) fn advance_repair(
        &mut self,
        context: &mut Context,
        command: &AdvanceRepair,
    ) -> Applied {
        let name = &command.node;
        let node = Refusal::if_missing(self.nodes.get(name), name)?;
        let (from, to) = (repair::phase(node), command.phase());
        let is_allowed = match (from, to) {
            (_, Phase::Unspecified) => false,
            (_, Phase::Draining) => {
                !repair::is_active(from) && !has_drain(&node.reservations, &context.now)
            }
            (Phase::Draining, Phase::Resetting) => !self.is_busy(name) && has_own_drain(node),
            (Phase::Draining | Phase::Resetting, Phase::Rebooting) => {
                !self.delays_reboot(node) && has_own_drain(node)
            }
            (Phase::Resetting | Phase::Rebooting, Phase::Testing)
            | (Phase::Testing, Phase::Done) => true,
            (_, Phase::Resetting | Phase::Rebooting | Phase::Testing | Phase::Done) => false,
            (_, Phase::Waiting | Phase::Failed | Phase::Cancelled | Phase::Closed) => true,
        };
        if !is_allowed || command.revision != revision(node) {
            let text = format!("this step of the repair of {name} is outdated");
            return Err(Refusal::precondition(name, text));
        }
        if to == Phase::Rebooting {
            self.reboot_nodes(context, &reboot(command))?;
        }
        if let Some(node) = self.nodes.get_mut(name) {
            record(node, command, context.index, &context.now);
            update_drain(node, command, &context.now);
        }
        context.changed(Change::Node(name.clone()));
        context.changed(Change::Placement);
        Ok(Reply::None)
    }
}

fn reboot(command: &AdvanceRepair) -> RebootNodes {
    let hosted = command.schedulers.iter();
    RebootNodes {
        request: Some(RebootNodesRequest {
            nodes: vec![command.node.clone()],
            max_at_once: 1,
            timeout: Some(duration::from_seconds(REMEDY_TIMEOUT_S.cast_signed())),
            reason: DRAIN_REASON.to_owned(),
            allow_outage: command.allow_outage,
            ..RebootNodesRequest::default()
        }),
        scheduler_hosts: hosted.map(|id| (*id, command.node.clone())).collect(),
    }
}

fn record(node: &mut Node, command: &AdvanceRepair, index: u64, now: &Timestamp) {
    let repair = node.repair.get_or_insert_default();
    let (from, to) = (repair.phase(), command.phase());
    if !repair::is_open(from) {
        let remedy_times = std::mem::take(&mut repair.remedy_times);
        **repair = NodeRepair {
            remedy_times,
            ..NodeRepair::default()
        };
    }
    match (from, to) {
        (_, Phase::Draining) => (repair.drain_time, repair.drain_revision) = (Some(*now), index),
        (Phase::Draining, Phase::Resetting | Phase::Rebooting) => {
            repair.remedy_times.retain(|at| is_within(at, DAY_S, now));
            repair.remedy_times.push(*now);
        }
        _ => {}
    }
    if from != to {
        repair.revision = index;
    }
    if !command.faults.is_empty() {
        repair.faults.clone_from(&command.faults);
    }
    repair.set_phase(to);
    repair.message.clone_from(&command.message);
    if repair.steps.len() >= STEPS_MAX {
        repair.steps.remove(0);
    }
    repair.steps.push(NodeRepairStep {
        time: Some(*now),
        phase: command.phase,
        message: command.message.clone(),
    });
}

fn update_drain(node: &mut Node, command: &AdvanceRepair, now: &Timestamp) {
    let reason = format!("{DRAIN_REASON}: {}", command.message);
    let own = (node.reservations.iter()).position(|drain| repair::owns(node, drain));
    // A deletion relies on the drain that it found.
    let stays =
        repair::is_active(command.phase()) || command.stays_drained || node.deletion_time.is_some();
    match own {
        Some(at) if stays => node.reservations[at].reason = reason,
        Some(at) => drop(node.reservations.remove(at)),
        None if command.phase() == Phase::Draining => {
            node.reservations.push(NodeReservation {
                start_time: Some(*now),
                immediate: true,
                reason,
                ..NodeReservation::default()
            });
            (node.reservations).sort_by_key(|kept| kept.start_time.as_ref().map(time::key));
        }
        None => {}
    }
}
