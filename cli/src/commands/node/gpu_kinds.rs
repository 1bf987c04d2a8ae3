//! What `node show` says about MIG instances and replicas.

use trainyard_proto::v1::{Gpu, Inventory};

/// The card that a GPU belongs to, after a comma; empty for a whole card.
pub(super) fn card(gpu: &Gpu) -> String {
    match gpu.card {
        Some(card) if gpu.mig_profile.is_empty() => format!(", replica of card {card}"),
        Some(card) => format!(", instance of card {card}"),
        None => String::new(),
    }
}

/// `None` for a node without replicas.
pub(super) fn sharing(inventory: &Inventory) -> Option<String> {
    let replicas = inventory.gpus.iter().map(|gpu| gpu.replicas).max();
    replicas.filter(|replicas| *replicas > 1).map(|replicas| {
        format!("up to {replicas} jobs share each card (gpu_replicas); GPU memory is not isolated")
    })
}
