//! Drains and undrains single GPUs, and passes operators' orders about a node's hardware to its
//! agent.
//!
//! A drain moves a GPU out of the node's inventory in the same command, so that no later plan can
//! allocate it. The agent does not know of drains. What the node remembers of its hardware is the
//! agent's own record.

use std::collections::BTreeSet;

use trainyard_proto::v1::{
    Gpu, GpuDrain, HardwareAction, Inventory, Node, NodeState, WithheldGpu, WithheldGpuCause,
};
use trainyard_shared::job::gpu_links::{closeness, in_order};
use trainyard_shared::job::gpu_sharing::card_of;
use trainyard_store::v1::ChangeNodeHardware;

use crate::apply::context::{Applied, Context, incomplete};
use crate::model::levels::{Feature, Level};
use crate::model::outcome::{Change, Refusal, Reply};
use crate::rules::node_reservations::both_reasons;
use crate::state::State;

/// Most drains of one node. Those of removed GPUs stay until the node's hardware is accepted.
const MAX_DRAINS: usize = 256;

/// Stores the inventory that a node's agent reports. The UUID that stands for a MIG card changes
/// with its instances and when the card fails or recovers, so the drain of such a card follows the
/// card's index.
pub(super) fn replace_inventory(node: &mut Node, inventory: Option<Inventory>) {
    let drained_gpu = |drain: &GpuDrain| listed(node).find(|it| it.uuid == drain.uuid).cloned();
    let before: Vec<Option<Gpu>> = node.gpu_drains.iter().map(drained_gpu).collect();
    node.inventory = inventory;
    let mut drains = std::mem::take(&mut node.gpu_drains);
    for (drain, old) in drains.iter_mut().zip(before) {
        let Some(old) = old else { continue };
        let parts = listed(node).filter(|gpu| card_of(gpu.index) == card_of(old.index));
        if let Some(new) = parts.min_by_key(|gpu| gpu.index)
            && !(old.mig_profile.is_empty() && new.mig_profile.is_empty())
        {
            drain.uuid.clone_from(&new.uuid);
        }
    }
    node.gpu_drains = drains;
    withhold_gpus(node);
}

/// All GPUs of the inventory, also the missing ones.
fn listed(node: &Node) -> impl Iterator<Item = &Gpu> {
    node.inventory.iter().flat_map(|inventory| {
        let withheld = inventory.withheld_gpus.iter();
        let withheld = withheld.filter_map(|it| it.gpu.as_ref());
        inventory.gpus.iter().chain(withheld)
    })
}

/// Moves the drained and the quarantined GPUs out of the inventory, and the others back.
pub(in crate::apply) fn withhold_gpus(node: &mut Node) {
    use WithheldGpuCause::{Drained, Quarantined};
    let Some(inventory) = &mut node.inventory else {
        return;
    };
    let withheld = &mut inventory.withheld_gpus;
    let were_out = withheld.extract_if(.., |it| matches!(it.cause(), Drained | Quarantined));
    let returning: Vec<Gpu> = were_out.filter_map(|it| it.gpu).collect();
    if returning.is_empty() && node.gpu_drains.is_empty() && node.gpu_quarantines.is_empty() {
        return;
    }
    let mut gpus = std::mem::take(&mut inventory.gpus);
    gpus.extend(returning);
    gpus.sort_by_key(|gpu| gpu.index);
    let is_named = |gpu: &&Gpu| node.gpu_drains.iter().any(|drain| drain.uuid == gpu.uuid);
    let cards: BTreeSet<u32> = gpus
        .iter()
        .filter(is_named)
        .map(|gpu| card_of(gpu.index))
        .collect();
    let closed = node.gpu_quarantines.iter().filter(|it| !it.on_probation);
    let closed: BTreeSet<u32> = closed.map(|it| it.index).collect();
    for (cards, cause, reason) in [
        (cards, Drained, "an operator has drained it"),
        (
            closed,
            Quarantined,
            "jobs fail on it, but not on the node's other GPUs",
        ),
    ] {
        let out = gpus.extract_if(.., |gpu| cards.contains(&card_of(gpu.index)));
        withheld.extend(out.map(|gpu| WithheldGpu {
            gpu: Some(gpu),
            cause: cause.into(),
            reason: reason.to_owned(),
            expected: true,
            until_retry: false,
        }));
    }
    inventory.gpus = in_order(gpus, closeness);
}

/// The GPUs that the host has now, offered or not.
fn present(node: &Node) -> impl Iterator<Item = &Gpu> {
    node.inventory.iter().flat_map(|inventory| {
        let withheld = inventory.withheld_gpus.iter();
        let withheld = withheld.filter(|it| it.cause() != WithheldGpuCause::Missing);
        inventory
            .gpus
            .iter()
            .chain(withheld.filter_map(|it| it.gpu.as_ref()))
    })
}

/// The UUID that stands for the card with this index or UUID.
fn uuid_of(node: &Node, name: &str) -> Result<String, Refusal> {
    let is_named = |gpu: &&Gpu| {
        [gpu.index, card_of(gpu.index)]
            .iter()
            .any(|it| name.parse() == Ok(*it))
            || gpu.uuid.eq_ignore_ascii_case(name)
    };
    let card = present(node).find(is_named).map(|gpu| card_of(gpu.index));
    let parts = present(node).filter(|gpu| Some(card_of(gpu.index)) == card);
    let first = parts.min_by_key(|gpu| gpu.index).map(|gpu| &gpu.uuid);
    let mut drained = node.gpu_drains.iter().map(|drain| &drain.uuid);
    let message = match first.or_else(|| drained.find(|uuid| uuid.eq_ignore_ascii_case(name))) {
        Some(uuid) if !uuid.is_empty() => return Ok(uuid.clone()),
        Some(_) => format!(
            "GPU {name} of {} has no known UUID, so it cannot be drained",
            node.name
        ),
        None if name.contains(':') => format!(
            "schedulers do not know PCI addresses; give the UUID that `nvidia-smi -i ADDRESS --query-gpu=uuid --format=csv` prints on {}",
            node.name
        ),
        None => format!(
            "{} has no GPU {name:?}; `trainyard node show` lists the indexes and UUIDs of its GPUs",
            node.name
        ),
    };
    Err(Refusal::precondition(&node.name, message))
}

/// The node's drains after the command.
fn drains_after(
    node: &Node,
    command: &ChangeNodeHardware,
    context: &Context,
    level: Level,
) -> Result<Vec<GpuDrain>, Refusal> {
    let refuse = |why: &str| {
        Err(Refusal::precondition(
            &node.name,
            format!("{} {why}", node.name),
        ))
    };
    let mut drains = node.gpu_drains.clone();
    match command.action() {
        HardwareAction::Unspecified => return Err(incomplete("action")),
        HardwareAction::DrainGpus => {
            for name in &command.gpus {
                let uuid = uuid_of(node, name)?;
                if level.has(Feature::LASTING_DRAINS)
                    && let Some(earlier) = drains.iter_mut().find(|drain| drain.uuid == uuid)
                {
                    earlier.reason = both_reasons(&earlier.reason, &command.reason);
                    continue;
                }
                drains.retain(|drain| drain.uuid != uuid);
                drains.push(GpuDrain {
                    uuid,
                    reason: command.reason.clone(),
                    time: Some(context.now),
                });
            }
            if drains.len() > MAX_DRAINS {
                return refuse(
                    "has too many drained GPUs; `trainyard node accept` forgets those that were removed",
                );
            }
        }
        HardwareAction::UndrainGpus => {
            for name in &command.gpus {
                let uuid = uuid_of(node, name)?;
                if !node.gpu_drains.iter().any(|drain| drain.uuid == uuid) {
                    return refuse(&format!(
                        "has no drain of GPU {name}; run `trainyard node show` to see its GPUs"
                    ));
                }
                drains.retain(|drain| drain.uuid != uuid);
            }
        }
        HardwareAction::Accept if node.state() == NodeState::Lost => {
            return refuse("is lost, so its hardware is unknown; start its agent first");
        }
        HardwareAction::Accept => {
            drains.retain(|drain| present(node).any(|gpu| gpu.uuid == drain.uuid))
        }
    }
    Ok(drains)
}

impl State {
    pub(in crate::apply) fn change_node_hardware(
        &mut self,
        context: &mut Context,
        command: &ChangeNodeHardware,
    ) -> Applied {
        let name = &command.name;
        let node = Refusal::if_missing(self.nodes.get(name), name)?;
        let drains = drains_after(node, command, context, self.level)?;
        if let Some(node) = self.nodes.get_mut(name) {
            node.gpu_drains = drains;
            withhold_gpus(node);
            if command.action() == HardwareAction::Accept {
                node.hardware_orders.get_or_insert_default().accept_epoch = context.index;
            }
        }
        context.node_changed(name);
        let node = self.node(name).ok_or_else(|| incomplete("node"))?;
        Ok(Reply::Node(Box::new(node)))
    }

    /// Tells the agent to offer the GPUs again that wait for a retry. Returns whether there are
    /// any.
    pub(super) fn retry_gpus(&mut self, context: &mut Context, name: &str) -> bool {
        let inventory = self
            .nodes
            .get(name)
            .and_then(|node| node.inventory.as_ref());
        let any = inventory.is_some_and(|it| it.withheld_gpus.iter().any(|gpu| gpu.until_retry));
        if any && let Some(node) = self.nodes.get_mut(name) {
            node.hardware_orders.get_or_insert_default().retry_epoch = context.index;
            context.changed(Change::Node(name.to_owned()));
            context.changed(Change::Desired(name.to_owned()));
        }
        any
    }
}
