//! Creates and releases node reservations: drains, maintenance windows, and nodes for one
//! workspace. [`crate::rules::node_reservations`] defines their effect on jobs.

use trainyard_proto::v1::{Node, NodeRepairPhase, NodeReservation};
use trainyard_shared::health::{reboot, repair};
use trainyard_store::v1::{ReserveNode, UnreserveNode};

use crate::apply::context::{Applied, Context, required};
use crate::model::levels::Feature;
use crate::model::outcome::{Refusal, Reply};
use crate::model::time;
use crate::rules::node_reservations::{self, is_drain};
use crate::rules::reboots::has_drain;
use crate::state::State;

/// Most reservations of a node.
const MAX_RESERVATIONS: usize = 100;

/// The drain of a node that gets a `later` one.
fn continued(node: &Node, earlier: NodeReservation, later: NodeReservation) -> NodeReservation {
    let of_reboot = node.reboot.as_ref().and_then(|reboot| reboot.drain_time);
    let is_automatic = repair::owns(node, &earlier) || of_reboot == earlier.start_time;
    if is_automatic && (reboot::is_active(node) || repair::is_active(repair::phase(node))) {
        return later;
    }
    NodeReservation {
        reason: node_reservations::both_reasons(&earlier.reason, &later.reason),
        deadline: later.deadline.or(earlier.deadline),
        // Repairs and reboots know their drains by the start time, and remove them when they end.
        ..if is_automatic { later } else { earlier }
    }
}

impl State {
    /// Adds a reservation. Without a start time, it starts now.
    pub(in crate::apply) fn reserve_node(
        &mut self,
        context: &mut Context,
        command: &ReserveNode,
    ) -> Applied {
        let name = &command.node;
        let node = Refusal::if_missing(self.nodes.get(name), name)?;
        let wanted = required(&command.reservation, "reservation")?;
        let start = wanted.start_time.unwrap_or(context.now);
        let mut kept = NodeReservation {
            start_time: Some(start),
            immediate: wanted.start_time.is_none()
                && self.level.has(Feature::IMMEDIATE_RESERVATIONS),
            ..wanted.clone()
        };
        let wrong =
            |field: &str, message: String| Err(Refusal::invalid_field(name, field, message));
        if !kept.workspace.is_empty() && !self.workspaces.contains_key(&kept.workspace) {
            return wrong(
                "reservation.workspace",
                format!(
                    "{} does not exist; check the name with `trainyard workspace list`",
                    kept.workspace
                ),
            );
        }
        let past = |at: &prost_types::Timestamp| time::passed(at, &context.now);
        if wanted
            .start_time
            .as_ref()
            .is_some_and(|start| start.seconds < context.now.seconds)
        {
            return wrong(
                "reservation.start_time",
                "is in the past; omit it to start immediately".to_owned(),
            );
        }
        if kept
            .end_time
            .as_ref()
            .is_some_and(|end| past(end) || time::passed(end, &start))
        {
            return wrong(
                "reservation.end_time",
                "must be after the start time; choose a later time, or omit it to reserve the node until it is released".to_owned(),
            );
        }
        let mut all: Vec<NodeReservation> = node.reservations.clone();
        // Each change removes the expired reservations.
        all.retain(|other| other.end_time.as_ref().is_none_or(|end| !past(end)));
        let apart = self.level.has(Feature::DRAINS_APART);
        let is_lasting = self.level.has(Feature::LASTING_DRAINS);
        if apart && is_drain(&kept) {
            let is_replaced = |other: &mut NodeReservation| {
                is_drain(other)
                    && other.ends_on_release == kept.ends_on_release
                    && match wanted.start_time {
                        None => node_reservations::has_begun(other, &context.now),
                        Some(_) => is_lasting && other.start_time == wanted.start_time,
                    }
            };
            let earlier: Vec<NodeReservation> = all.extract_if(.., is_replaced).collect();
            for mut earlier in earlier.into_iter().rev().filter(|_| is_lasting) {
                earlier.deadline.take_if(|_| command.clear_deadline);
                kept = continued(node, earlier, kept);
            }
        }
        let in_the_way = |other: &&NodeReservation| {
            let beside = apart && (is_drain(other) || is_drain(&kept));
            !beside && node_reservations::overlap(other, &kept)
        };
        if let Some(other) = all.iter().find(in_the_way) {
            let whose = match other.workspace.as_str() {
                "" => "nobody's jobs",
                workspace => workspace,
            };
            let text = format!(
                "{name} is already reserved for {whose} at that time ({}); release it first",
                other.reason
            );
            return Err(Refusal::precondition(name, text));
        }
        if all.len() >= MAX_RESERVATIONS {
            let text = format!(
                "{name} has {MAX_RESERVATIONS} reservations, which is the maximum; release some first"
            );
            return Err(Refusal::precondition(name, text));
        }
        all.push(kept);
        all.sort_by_key(|kept| kept.start_time.as_ref().map(time::key));
        Ok(self.set_reservations(context, name, all))
    }

    /// Removes the reservation with the given start time, or all of them.
    pub(in crate::apply) fn unreserve_node(
        &mut self,
        context: &mut Context,
        command: &UnreserveNode,
    ) -> Applied {
        let name = &command.node;
        let node = Refusal::if_missing(self.nodes.get(name), name)?;
        let goes = |kept: &NodeReservation| {
            command.start_time.is_none() || command.start_time == kept.start_time
        };
        let left: Vec<NodeReservation> = node
            .reservations
            .iter()
            .filter(|kept| !goes(kept))
            .cloned()
            .collect();
        if left.len() == node.reservations.len() {
            let text = format!(
                "{name} has no such reservation; run `trainyard node show` to list its reservations"
            );
            return Err(Refusal::precondition(name, text));
        }
        if reboot::is_active(node) && !has_drain(&left, &context.now) {
            let remedy = if reboot::is_ordered(node) {
                "wait until `trainyard node reboot --status` shows that it has finished"
            } else {
                "cancel that with `trainyard node reboot --cancel`"
            };
            let text = format!("{name} must stay drained while it is being rebooted; {remedy}");
            return Err(Refusal::precondition(name, text));
        }
        if repair::phase(node) == NodeRepairPhase::Resetting && !has_drain(&left, &context.now) {
            let text = format!(
                "{name} must stay drained while its GPUs are being reset; `trainyard node show` shows the progress"
            );
            return Err(Refusal::precondition(name, text));
        }
        Ok(self.set_reservations(context, name, left))
    }

    fn set_reservations(
        &mut self,
        context: &mut Context,
        name: &str,
        reservations: Vec<NodeReservation>,
    ) -> Reply {
        if let Some(node) = self.nodes.get_mut(name) {
            // Removing the drain of a deletion cancels the deletion.
            if !reservations.iter().any(is_drain) {
                node.deletion_time = None;
            }
            node.reservations = reservations;
        }
        context.node_changed(name);
        self.node_reply(name)
    }
}
