//! Requests for a search for outages, which [`super::outages`] carries out.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A check that takes longer may be about to find an outage.
const SLOW: Duration = Duration::from_secs(2);

/// Requests for a check, and the check that is under way.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    pub(super) requested: Notify,
    pub(super) started: Mutex<Option<Instant>>,
}

impl Checks {
    /// A job stands still.
    pub(crate) fn request(&self) {
        self.requested.notify_one();
    }

    /// Whether a check is waiting for an answer. No job is to blame for standing still until that
    /// is decided.
    pub(crate) fn is_slow(&self) -> bool {
        self.started
            .lock()
            .is_some_and(|started| started.elapsed() >= SLOW)
    }
}
