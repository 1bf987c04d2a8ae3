//! `trainyard node drain --gpu`, `undrain --gpu` and `accept`, and how withheld GPUs and their
//! repair are shown.

use std::time::Duration;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    ChangeNodeHardwareRequest, HardwareAction, Node, WithheldGpu, WithheldGpuCause,
};
use trainyard_shared::health::repair;

use crate::api::Api;
use crate::error::Error;
use crate::output::text::{age, short};

/// How many times, and how often, `accept` checks whether the agent has applied the change.
const ACCEPT_LOOKS: u32 = 50;
const ACCEPT_PACE: Duration = Duration::from_millis(200);
/// The conditions that accepting the hardware clears.
const ACCEPTABLE: [&str; 6] = [
    "GpuNotOffered",
    "GpuNvlinkDegraded",
    "GpuPcieDegraded",
    "InfinibandPortDegraded",
    "GpuReplaced",
    "InfinibandPortDown",
];

/// Drains or undrains GPUs.
pub(super) async fn change_gpus(
    api: &Api,
    name: String,
    action: HardwareAction,
    gpus: &[String],
    reason: &str,
) -> Result<(Node, String), Error> {
    let request = ChangeNodeHardwareRequest {
        name,
        action: action.into(),
        gpus: gpus.to_vec(),
        reason: reason.to_owned(),
    };
    let node = api.change_node_hardware(request).await?;
    let done = match action {
        HardwareAction::DrainGpus => "draining",
        _ => "undrained",
    };
    let text = format!("{done} GPU {} of {}\n", gpus.join(", "), node.name);
    Ok((node, text))
}

/// Accepts the node's hardware, and waits briefly for the agent.
pub(super) async fn accept(api: &Api, name: String) -> Result<(Node, String), Error> {
    let request = ChangeNodeHardwareRequest {
        name: name.clone(),
        action: HardwareAction::Accept.into(),
        ..ChangeNodeHardwareRequest::default()
    };
    let mut node = api.change_node_hardware(request).await?;
    let before = node.clone();
    for _ in 0..ACCEPT_LOOKS {
        if !is_pending(&node) {
            break;
        }
        tokio::time::sleep(ACCEPT_PACE).await;
        node = api.get_node(&name).await?;
    }
    let note = if is_pending(&node) {
        "; its agent has not confirmed that yet, see `trainyard node show`".to_owned()
    } else {
        changes(&before, &node)
    };
    Ok((node, format!("accepted the hardware of {name}{note}\n")))
}

/// What accepting the hardware has changed for jobs and clusters, one line for each.
fn changes(before: &Node, after: &Node) -> String {
    let count = |node: &Node| {
        let offered = node.inventory.iter().flat_map(|it| it.gpus.clone());
        let lacking = withheld(node).filter(|it| it.expected);
        let lacking = lacking.map(|it| it.gpu.clone().unwrap_or_default());
        trainyard_shared::job::gpu_sharing::cards(&offered.chain(lacking).collect::<Vec<_>>())
    };
    let (had, has) = (count(before), count(after));
    let mut lines = Vec::new();
    if has < had {
        lines.push(format!(
            "Jobs that take whole nodes start on it again, with {has} of the former {had} GPUs and a warning in their execution log."
        ));
    }
    let (old, new) = (&before.node_class, &after.node_class);
    if old != new {
        lines.push(format!(
            "Its class is now {new}, so clusters of class {old} no longer take it from the pool. To keep the class, set node_class = \
             \"{old}\" in its agent.toml."
        ));
        if !after.cluster.is_empty() {
            lines.push(format!(
                "It stays in {} until that cluster releases it.",
                after.cluster
            ));
        }
    }
    lines
        .iter()
        .flat_map(|line| ["\n", line.as_str()])
        .collect()
}

fn withheld(node: &Node) -> impl Iterator<Item = &WithheldGpu> {
    node.inventory.iter().flat_map(|it| &it.withheld_gpus)
}

fn is_pending(node: &Node) -> bool {
    use WithheldGpuCause::{Drained, Occupied, Quarantined};
    withheld(node).any(|it| it.expected && !matches!(it.cause(), Drained | Occupied | Quarantined))
        || node
            .conditions
            .iter()
            .any(|it| ACCEPTABLE.contains(&it.name.as_str()))
}

/// GPUs that are out of service without a fault.
pub(crate) fn set_aside(node: &Node) -> usize {
    use WithheldGpuCause::{Drained, Excluded, Occupied};
    withheld(node)
        .filter(|it| it.expected && matches!(it.cause(), Drained | Occupied | Excluded))
        .count()
}

/// One line for each GPU that jobs do not get.
pub(super) fn lines(node: &Node) -> impl Iterator<Item = String> {
    withheld(node).map(|it| {
        let cause = short(it.cause().as_str_name(), "WITHHELD_GPU_CAUSE_");
        let gpu = match &it.gpu {
            Some(gpu) if gpu.uuid.is_empty() => format!("{}: ", gpu.index),
            Some(gpu) => format!("{}: {} ({}), ", gpu.index, gpu.model, gpu.uuid),
            None => String::new(),
        };
        format!("{gpu}{cause}: {}", it.reason)
    })
}

/// One line for each step of the node's latest automatic repair.
pub(super) fn repair_steps(node: &Node, now: &Timestamp) -> Vec<String> {
    let steps = node.repair.iter().flat_map(|repair| &repair.steps);
    let lines = steps.map(|step| {
        let (age, phase) = (age(step.time.as_ref(), now), repair::word(step.phase()));
        format!("{age} ago, {phase}: {}", step.message)
    });
    lines.collect()
}
