//! The state of a node's automatic repair, as the schedulers and clients read it.

use trainyard_proto::v1::{Node, NodeRepairPhase as Phase, NodeReservation};

/// The reason of a repair's drain starts with this text.
pub const DRAIN_REASON: &str = "automatic repair";

/// The phase of the node's latest repair.
#[must_use]
pub fn phase(node: &Node) -> Phase {
    let repair = node.repair.as_ref();
    repair.map(|repair| repair.phase()).unwrap_or_default()
}

/// Whether a repair in this phase is draining, treating or testing its node.
#[must_use]
pub fn is_active(phase: Phase) -> bool {
    matches!(
        phase,
        Phase::Draining | Phase::Resetting | Phase::Rebooting | Phase::Testing
    )
}

/// Whether a repair in this phase still concerns its node.
#[must_use]
pub fn is_open(phase: Phase) -> bool {
    !matches!(phase, Phase::Unspecified | Phase::Done | Phase::Closed)
}

/// Whether the node's repair created this reservation.
#[must_use]
pub fn owns(node: &Node, reservation: &NodeReservation) -> bool {
    let start = node.repair.as_ref().and_then(|repair| repair.drain_time);
    reservation.start_time == start && reservation.reason.starts_with(DRAIN_REASON)
}

/// The name of a phase in notifications and metrics, such as `RepairFailed`.
#[must_use]
pub fn condition(phase: Phase) -> String {
    format!("Repair{phase:?}")
}

/// The phase that [`condition`] gives this name.
#[must_use]
pub fn phase_named(condition: &str) -> Option<Phase> {
    let word = condition.strip_prefix("Repair")?.to_uppercase();
    Phase::from_str_name(&format!("NODE_REPAIR_PHASE_{word}"))
}

/// The name of a phase in sentences, such as `failed`.
#[must_use]
pub fn word(phase: Phase) -> String {
    format!("{phase:?}").to_lowercase()
}
