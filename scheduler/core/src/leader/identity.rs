//! Distinguishes two hosts that use one node's identity, for example after the node's directory was
//! copied to a second host.
//!
//! A reboot proves that a host's tasks are dead, so its jobs restart immediately. A copy also has a
//! different boot ID, but proves nothing. So a new agent is accepted only if no other agent
//! responds for the node, and a new boot is accepted only from the same hardware. Any other host
//! waits until the node's lease expires or an administrator marks the node as lost. The functions
//! are pure: what the [`SessionTable`](crate::leader::sessions::SessionTable) has seen is passed as
//! an argument.

use std::fmt;

use trainyard_proto::v1::{GpuSource, Hello, Inventory, Node};
use trainyard_shared::text::duration;

use crate::rules::lease::Silence;
use crate::state::State;
use crate::state::nodes::is_live;

/// Why an agent is not welcomed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Doubt {
    /// The node has a session, whose agent may be dead: it is certain when the newcomer asks again
    /// after so many milliseconds.
    Undecided(u64),
    /// Another agent answers for the node.
    Served(Twin),
    /// The node was served from another host or data directory, whose tasks may still run.
    Unproven(Twin, Silence),
}

/// A host that was refused, and the one that it would have taken the place of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Twin {
    /// Resource name of the node.
    pub node: String,
    /// Where the node's agent listens.
    pub served_at: String,
    /// Where the refused one listens.
    pub refused: String,
}

impl Twin {
    pub(crate) fn new(node: &Node, hello: &Hello) -> Self {
        Self {
            node: node.name.clone(),
            served_at: node.agent_address.clone(),
            refused: hello.agent_address.clone(),
        }
    }
}

impl fmt::Display for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Doubt::Undecided(_) => f.write_str(
                "the node already has a session; the scheduler is checking whether that agent still responds",
            ),
            Doubt::Served(twin) => write!(
                f,
                "{} is already served by the agent at {}, and two hosts cannot share one identity: create a separate certificate for \
                 the host at {} with `trainyard-scheduler issue --node NAME`",
                twin.node, twin.served_at, twin.refused
            ),
            Doubt::Unproven(twin, silence) => write!(
                f,
                "{} was served from other hardware or another data directory, at {}, until {} ago, and its tasks may still be \
                 running: the host at {} is accepted {}if you confirm with `trainyard node lost -n {}` that they are dead; to \
                 use both hosts, create a separate certificate for one of them with `trainyard-scheduler issue --node NAME`",
                twin.node,
                twin.served_at,
                duration::length(silence.for_ms / 1000),
                twin.refused,
                silence.lost_in_ms.map_or_else(
                    || "only ".to_owned(),
                    |ms| format!("after {}, or immediately ", duration::length(ms.div_ceil(1000)))
                ),
                twin.node.trim_start_matches("nodes/"),
            ),
        }
    }
}

/// What tells one start of an agent from another. Agents that do not name theirs are told apart by
/// the boot of their host.
pub fn speaker(hello: &Hello) -> &str {
    match hello.instance.as_str() {
        "" => &hello.boot_id,
        instance => instance,
    }
}

/// Whether the newcomer's view of the node may be believed, although no one else answers for it
/// now.
pub(crate) fn is_believed(state: &State, node: &Node, hello: &Hello) -> bool {
    if has_other_directory(node, hello) {
        return !state.is_busy(&node.name);
    }
    !is_live(node)
        || node.boot_id.is_empty()
        || node.boot_id == hello.boot_id
        || !is_other_hardware(node.inventory.as_ref(), hello.inventory.as_ref())
}

/// Whether the newcomer runs on the kernel of a live node with another data directory, as a copy in
/// a container does. It then has no record of the node's tasks.
pub(crate) fn has_other_directory(node: &Node, hello: &Hello) -> bool {
    let [known, new] = [&node.inventory, &hello.inventory].map(|inventory| {
        let id = &inventory.as_ref()?.data_directory_id;
        (!id.is_empty()).then_some(id)
    });
    is_live(node)
        && node.boot_id == hello.boot_id
        && known.zip(new).is_some_and(|(known, new)| known != new)
}

/// Whether two hosts certainly differ: they have no hardware in common. A host may get another
/// network card, or other GPUs.
fn is_other_hardware(one: Option<&Inventory>, other: Option<&Inventory>) -> bool {
    let (Some(one), Some(other)) = (one, other) else {
        return false;
    };
    let (gpus, others) = (gpus_of(one), gpus_of(other));
    let by_mac = !one.mac.is_empty() && !other.mac.is_empty();
    let by_gpu = !gpus.is_empty() && !others.is_empty();
    let same_mac = by_mac && one.mac == other.mac;
    let same_gpu = gpus.iter().any(|gpu| others.contains(gpu));
    (by_mac || by_gpu) && !same_mac && !same_gpu
}

/// UUIDs of real GPUs: declared ones are called alike on every host.
fn gpus_of(inventory: &Inventory) -> Vec<&str> {
    let real = inventory.gpu_source() == GpuSource::Nvml;
    let gpus = inventory.gpus.iter().filter(|_| real);
    gpus.map(|gpu| gpu.uuid.as_str())
        .filter(|uuid| !uuid.is_empty())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use trainyard_proto::v1::Gpu;

    fn host(mac: &str, gpus: &[&str]) -> Inventory {
        let gpu = |uuid: &&str| Gpu {
            uuid: (*uuid).to_owned(),
            ..Gpu::default()
        };
        Inventory {
            mac: mac.to_owned(),
            gpus: gpus.iter().map(gpu).collect(),
            gpu_source: GpuSource::Nvml.into(),
            ..Inventory::default()
        }
    }

    #[test]
    fn hardware_is_other_only_when_nothing_is_the_same() {
        let differ = |one: &Inventory, other: &Inventory| is_other_hardware(Some(one), Some(other));
        let first = host("aa", &["g1", "g2"]);
        assert!(differ(&first, &host("bb", &["g3"])));
        assert!(differ(&host("aa", &[]), &host("bb", &[])));
        assert!(!differ(&first, &host("bb", &["g2"])), "a new network card");
        assert!(!differ(&first, &host("aa", &["g3"])), "new GPUs");
        assert!(!differ(&first, &host("", &[])), "one that says nothing");
        assert!(!is_other_hardware(None, Some(&first)));
        let mut declared = host("bb", &["g1"]);
        declared.gpu_source = GpuSource::Declared.into();
        assert!(differ(&first, &declared), "declared GPUs prove nothing");
    }
}
