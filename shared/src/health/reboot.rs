//! The phases of a node's reboot, as the schedulers and clients group them.
//!
//! Condition `ShuttingDown` (error): The host is [shutting
//! down](docs/admin/systemd.md#host-shutdown-and-reboot) and is waiting for its tasks. Fix: None.
//! The node becomes `lost` within a minute.
//!
//! Condition `ProcessesStuck` (warning): The reason for `CleanupStuck` is that killed processes do
//! not exit. Fix: Unless they wait for a file server, run `trainyard node reboot`, which does not
//! wait for this job. [Automatic repair](docs/admin/faults.md) does so itself.

use trainyard_proto::v1::{Node, NodeCondition, NodeRebootPhase};

/// A node has this condition once for each attempt whose killed processes do not exit.
pub const PROCESSES_STUCK: &str = "ProcessesStuck";

/// The number of attempts that a reboot does not wait for, because only a reboot ends them.
#[must_use]
pub fn stuck_attempts(conditions: &[NodeCondition]) -> usize {
    conditions
        .iter()
        .filter(|it| it.name == PROCESSES_STUCK)
        .count()
}

/// The phase of the node's latest reboot.
#[must_use]
pub fn phase(node: &Node) -> NodeRebootPhase {
    node.reboot
        .as_ref()
        .map(|it| it.phase())
        .unwrap_or_default()
}

/// Whether the reboot can still be cancelled.
#[must_use]
pub fn is_before_order(node: &Node) -> bool {
    use NodeRebootPhase::{Draining, Waiting};
    matches!(phase(node), Waiting | Draining)
}

/// Whether the host was ordered to reboot and has not passed or failed its checks yet.
#[must_use]
pub fn is_ordered(node: &Node) -> bool {
    use NodeRebootPhase::{Checking, Rebooting};
    matches!(phase(node), Rebooting | Checking)
}

/// Whether the reboot keeps the node out of service now.
#[must_use]
pub fn is_active(node: &Node) -> bool {
    is_ordered(node) || phase(node) == NodeRebootPhase::Draining
}

/// Whether the node's reboot has not finished.
#[must_use]
pub fn is_pending(node: &Node) -> bool {
    is_before_order(node) || is_ordered(node)
}

/// The condition of a node whose host shuts down while it has attempts.
pub const SHUTTING_DOWN: &str = "ShuttingDown";
