//! `trainyard node drain --gpu`, `undrain --gpu` and `accept`, and how withheld GPUs are shown.

use std::time::Duration;

use trainyard_proto::v1::{
    ChangeNodeHardwareRequest, GetNodeRequest, HardwareAction, Node, WithheldGpu, WithheldGpuCause,
};

use crate::args::scope::node_name;
use crate::context::Context;
use crate::error::Error;
use crate::output::text::short;

/// How often, and at what pace, `accept` looks whether the agent has obeyed.
const ACCEPT_LOOKS: u32 = 50;
const ACCEPT_PACE: Duration = Duration::from_millis(200);
/// The conditions that accepting the hardware clears.
const ACCEPTABLE: [&str; 3] = ["GpuNotOffered", "GpuReplaced", "InfinibandPortDown"];

/// Drains or undrains GPUs.
pub(super) async fn change_gpus(
    context: &Context,
    name: &str,
    action: HardwareAction,
    gpus: &[String],
    reason: &str,
) -> Result<(), Error> {
    let request = ChangeNodeHardwareRequest {
        name: node_name(name)?.to_string(),
        action: action.into(),
        gpus: gpus.to_vec(),
        reason: reason.to_owned(),
    };
    let node = context.api()?.change_node_hardware(request).await?;
    let done = match action {
        HardwareAction::DrainGpus => "draining",
        _ => "undrained",
    };
    let text = |node: &Node| format!("{done} GPU {} of {}\n", gpus.join(", "), node.name);
    context.output().one(&node, text)
}

/// Accepts the node's hardware, and waits briefly for the agent.
pub(super) async fn accept(context: &Context, name: &str) -> Result<(), Error> {
    let (api, name) = (context.api()?, node_name(name)?.to_string());
    let request = ChangeNodeHardwareRequest {
        name: name.clone(),
        action: HardwareAction::Accept.into(),
        ..ChangeNodeHardwareRequest::default()
    };
    let mut node = api.change_node_hardware(request).await?;
    let class = node.node_class.clone();
    for _ in 0..ACCEPT_LOOKS {
        if !is_pending(&node) {
            break;
        }
        tokio::time::sleep(ACCEPT_PACE).await;
        node = api.get_node(GetNodeRequest { name: name.clone() }).await?;
    }
    let note = if is_pending(&node) {
        "; its agent has not confirmed that yet, see `trainyard node show`".to_owned()
    } else if node.node_class == class {
        String::new()
    } else {
        format!(
            "; its class is now {}, so clusters of class {class} no longer take it from the pool",
            node.node_class
        )
    };
    context.output().one(&node, |_| {
        format!("accepted the hardware of {name}{note}\n")
    })
}

fn withheld(node: &Node) -> impl Iterator<Item = &WithheldGpu> {
    node.inventory.iter().flat_map(|it| &it.withheld_gpus)
}

fn is_pending(node: &Node) -> bool {
    use WithheldGpuCause::{Drained, Occupied};
    withheld(node).any(|it| it.expected && !matches!(it.cause(), Drained | Occupied))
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
