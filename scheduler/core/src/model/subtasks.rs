//! Reports of subtasks: the tasks of steps, and the commands of `trainyard-run`.

use trainyard_proto::v1::{AttemptNodePhase, AttemptNodeStatus};

/// Most failures, and most warnings, that are kept of one node's report.
const REPORTED_MAX: usize = 8;

/// Brings an agent's report into the form that is stored.
pub(crate) fn prepare_report(status: &mut AttemptNodeStatus) {
    // Agents report a node without a task of its own as exited.
    if status.phase() == AttemptNodePhase::Exited
        && status.exit_code.is_none()
        && status.errors.is_empty()
    {
        status.set_phase(AttemptNodePhase::Running);
        status.standby = true;
    }
    if let Some(subtasks) = &mut status.subtasks {
        subtasks.failures.truncate(REPORTED_MAX);
        subtasks.unreachable.truncate(REPORTED_MAX);
    }
}
