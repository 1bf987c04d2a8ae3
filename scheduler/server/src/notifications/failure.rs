//! The error of one attempt to deliver a notification.

use std::time::Duration;

use trainyard_shared::text::escape;

/// Most bytes of an error, which may quote a server.
const MAX_ERROR: usize = 300;

/// Why a message was not delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) reason: String,
    /// The destination works, but refuses this message.
    pub(crate) is_rejection: bool,
    /// The pause that the destination asks for before the next attempt.
    pub(crate) retry_after: Option<Duration>,
}

impl Failure {
    pub(super) fn new(reason: impl ToString) -> Self {
        Self {
            reason: escape::bounded(&reason.to_string(), MAX_ERROR),
            is_rejection: false,
            retry_after: None,
        }
    }
}
