//! Rolling reboots: requests, cancellations, and the steps of each node. [`crate::leader::reboots`]
//! decides on the steps.
//!
//! A host must never be ordered to reboot while a job can still run on it, and the node stays
//! drained until its checks have passed. A reboot removes only the drain that it created.

use prost_types::Timestamp;
use trainyard_proto::v1::{
    CancelRebootsRequest, Node, NodeReboot, NodeRebootPhase as Phase, NodeReservation,
};
use trainyard_shared::health::reboot::{is_before_order, is_pending, phase};
use trainyard_shared::names::last_segment;
use trainyard_shared::text::shorten::cut;
use trainyard_store::v1::{AdvanceReboot, RebootNodes};

use crate::apply::context::{Applied, Context, incomplete};
use crate::model::outcome::{Change, Refusal, Reply};
use crate::rules::node_reservations::is_drain;
use crate::rules::reboots::{has_drain, offered_gpus};
use crate::state::State;
use crate::state::nodes::is_live;

/// The reasons of a reboot's drain start with these words.
const REBOOT: &str = "reboot";
const FAILED: &str = "reboot failed";
/// Most bytes of a message.
const MESSAGE_MAX: usize = 600;

impl State {
    /// Replies with the ID of the rolling reboot.
    pub(in crate::apply) fn reboot_nodes(
        &mut self,
        context: &mut Context,
        command: &RebootNodes,
    ) -> Applied {
        let request = command.request.as_ref();
        let request = request.filter(|it| it.max_at_once > 0 && !it.nodes.is_empty());
        let request = request.ok_or_else(|| incomplete("request"))?;
        for name in &request.nodes {
            let node = Refusal::if_missing(self.nodes.get(name), name)?;
            let Some(earlier) = &node.reboot else {
                continue;
            };
            if !request.request_id.is_empty() && earlier.request_id == request.request_id {
                return Ok(Reply::Count(earlier.id));
            }
            if is_pending(node) {
                let text = format!(
                    "{name} is already part of a rolling reboot; see `trainyard node reboot --status`"
                );
                return Err(Refusal::precondition(name, text));
            }
        }
        for name in &request.nodes {
            let Some(node) = self.nodes.get_mut(name) else {
                continue;
            };
            let hosted = command.scheduler_hosts.iter().filter(|(_, it)| *it == name);
            node.reboot = Some(Box::new(NodeReboot {
                id: context.index,
                max_at_once: request.max_at_once,
                timeout: request.timeout,
                reason: request.reason.clone(),
                allow_outage: request.allow_outage,
                request_id: request.request_id.clone(),
                user: context.user.clone(),
                boot_id: node.boot_id.clone(),
                schedulers: hosted.map(|(id, _)| *id).collect(),
                // The drain that a failed reboot left ends when this one succeeds.
                drain_time: node.reboot.as_ref().and_then(|it| it.drain_time),
                ..NodeReboot::default()
            }));
            let (first, message) = if is_live(node) {
                (Phase::Waiting, "")
            } else {
                (Phase::Skipped, "the node is lost or powered off")
            };
            self.set_reboot_phase(context, name, first, message);
        }
        Ok(Reply::Count(context.index))
    }

    /// Replies with the number of cancelled reboots.
    pub(in crate::apply) fn cancel_reboots(
        &mut self,
        context: &mut Context,
        command: &CancelRebootsRequest,
    ) -> Applied {
        if let Some(unknown) = command
            .nodes
            .iter()
            .find(|it| !self.nodes.contains_key(*it))
        {
            return Err(Refusal::not_found(unknown));
        }
        let message = match context.user.as_str() {
            "" => "cancelled".to_owned(),
            user => format!("cancelled by {user}"),
        };
        let mut count = 0;
        for name in &command.nodes {
            if self.nodes.get(name).is_some_and(is_before_order) {
                self.set_reboot_phase(context, name, Phase::Cancelled, &message);
                count += 1;
            }
        }
        Ok(Reply::Count(count))
    }

    pub(in crate::apply) fn advance_reboot(
        &mut self,
        context: &mut Context,
        command: &AdvanceReboot,
    ) -> Applied {
        let name = &command.node;
        let node = Refusal::if_missing(self.nodes.get(name), name)?;
        let reboot = node.reboot.as_ref().filter(|it| it.id == command.id);
        let is_allowed = reboot.is_some_and(|reboot| match (reboot.phase(), command.phase()) {
            (Phase::Waiting, Phase::Draining) => self.has_reboot_slot(reboot),
            (Phase::Draining, Phase::Rebooting) => {
                !self.delays_reboot(node) && has_drain(&node.reservations, &context.now)
            }
            (Phase::Rebooting | Phase::Checking, Phase::Checking | Phase::Done) => {
                node.boot_id != reboot.boot_id
            }
            (Phase::Waiting, Phase::Skipped)
            | (Phase::Draining, Phase::Draining)
            | (Phase::Rebooting | Phase::Checking, Phase::Failed) => true,
            _ => false,
        });
        if !is_allowed {
            let text = format!("this step of the reboot of {name} is outdated");
            return Err(Refusal::precondition(name, text));
        }
        self.set_reboot_phase(context, name, command.phase(), &command.message);
        if command.phase() == Phase::Failed {
            self.stop_rolling_reboot(context, command.id, name);
        }
        Ok(Reply::None)
    }

    fn stop_rolling_reboot(&mut self, context: &mut Context, id: u64, failed: &str) {
        let is_left = |node: &&Node| {
            is_before_order(node) && node.reboot.as_ref().is_some_and(|it| it.id == id)
        };
        let left = self.nodes.values().filter(is_left);
        let left: Vec<String> = left.map(|it| it.name.clone()).collect();
        let message = format!("stopped because {} failed", last_segment(failed));
        for name in left {
            self.set_reboot_phase(context, &name, Phase::Cancelled, &message);
        }
    }

    fn set_reboot_phase(&mut self, context: &mut Context, name: &str, to: Phase, message: &str) {
        let Some(node) = self.nodes.get_mut(name) else {
            return;
        };
        let from = phase(node);
        let Some(mut reboot) = node.reboot.take() else {
            return;
        };
        reboot.message = cut(message, MESSAGE_MAX).into_owned();
        if from != to {
            reboot.set_phase(to);
            reboot.phase_time = Some(context.now);
            enter(node, &mut reboot, &context.now);
        }
        node.reboot = Some(reboot);
        context.changed(Change::Node(name.to_owned()));
        context.changed(Change::Placement);
    }
}

/// Changes the node's drain for the phase that its reboot has entered.
fn enter(node: &mut Node, reboot: &mut NodeReboot, now: &Timestamp) {
    let own = node.reservations.iter().position(|it| {
        is_drain(it) && it.start_time == reboot.drain_time && it.reason.starts_with(REBOOT)
    });
    let has_failed = own.is_some_and(|at| node.reservations[at].reason.starts_with(FAILED));
    match (reboot.phase(), own) {
        (Phase::Draining, _) if !has_drain(&node.reservations, now) => {
            reboot.drain_time = Some(*now);
            node.reservations.push(NodeReservation {
                start_time: Some(*now),
                immediate: true,
                reason: match reboot.reason.as_str() {
                    "" => REBOOT.to_owned(),
                    reason => format!("{REBOOT}: {reason}"),
                },
                user: reboot.user.clone(),
                ..NodeReservation::default()
            });
            node.reservations
                .sort_by_key(|it| it.start_time.map(|time| (time.seconds, time.nanos)));
        }
        (Phase::Rebooting, _) => reboot.gpus = offered_gpus(node),
        (Phase::Failed, Some(at)) => {
            node.reservations[at].reason = format!("{FAILED}: {}", reboot.message);
        }
        (Phase::Cancelled, _) if has_failed => {}
        // A deletion relies on the drain that it found.
        (Phase::Done | Phase::Cancelled, Some(at)) if node.deletion_time.is_none() => {
            node.reservations.remove(at);
        }
        _ => {}
    }
}
