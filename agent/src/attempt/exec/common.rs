//! What all streams of this service share: their bounds, and the attempt that a request names.

use tonic::Status;
use trainyard_proto::v1::InsideTarget;

use crate::layout::AttemptKey;

/// Most messages that are queued for a client.
pub(crate) const QUEUED: usize = 4;
/// Maximum size of a message.
pub(crate) const PIECE: usize = 64 * 1024;

pub(crate) fn key(target: &InsideTarget) -> AttemptKey {
    AttemptKey::new(&target.uid, target.attempt)
}

/// The error for an attempt that has not launched here, or has finished.
pub(crate) fn not_running(target: &InsideTarget) -> Status {
    Status::failed_precondition(format!(
        "{} is not running on this node: it is being prepared or has finished",
        target.job
    ))
}
