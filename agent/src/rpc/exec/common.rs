//! What all streams of this service share: their bounds, and the attempt that a request names.

use tonic::Status;
use trainyard_proto::v1::InsideTarget;

use crate::supervisor::reconcile::AttemptKey;

/// Messages on their way to the one who asked.
pub(super) const QUEUED: usize = 4;
/// Bytes of a message at most.
pub(super) const PIECE: usize = 64 * 1024;

pub(super) fn key(target: &InsideTarget) -> AttemptKey {
    AttemptKey {
        uid: target.uid.clone(),
        attempt: target.attempt,
    }
}

/// The attempt has not begun here, or is over.
pub(super) fn not_running(target: &InsideTarget) -> Status {
    Status::failed_precondition(format!(
        "{} is not running on this node: it is being prepared or has finished",
        target.job
    ))
}
