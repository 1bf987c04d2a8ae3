//! Finds newer fields in the statuses of attempts that nodes report.

use trainyard_proto::v1::AttemptNodeStatus;
use trainyard_store::v1::command::Kind;

/// Whether the command has the status of an attempt for which `has_field` holds.
pub(super) fn reports(kind: &Kind, has_field: fn(&AttemptNodeStatus) -> bool) -> bool {
    let attempts = match kind {
        Kind::ReportAttempts(report) => Some(&report.attempts),
        Kind::RegisterNode(register) => {
            let observed = register
                .hello
                .as_ref()
                .and_then(|hello| hello.observed.as_ref());
            observed.map(|observed| &observed.attempts)
        }
        _ => None,
    };
    let mut statuses = attempts
        .into_iter()
        .flatten()
        .flat_map(|attempt| &attempt.status);
    statuses.any(has_field)
}

pub(super) fn is_partly_idle(status: &AttemptNodeStatus) -> bool {
    status.idle_gpu_count > 0
}

pub(super) fn may_have_saved(status: &AttemptNodeStatus) -> bool {
    let usage = status.usage.as_ref();
    usage.is_some_and(|usage| usage.possible_checkpoint_seconds > 0)
}
