//! Saves the offer of this boot.
//!
//! A driver may need seconds per GPU, which can be longer than a lease. A restarted agent therefore
//! offers the saved GPUs immediately while its tasks keep running. After a boot there are no tasks,
//! and the agent waits for the first response.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Offer;

/// Longest that the first session after a boot waits for the driver: sixteen GPUs without
/// persistence mode need a minute.
pub const FIRST_ANSWER_MAX: Duration = Duration::from_secs(120);

/// The last answer, as it is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastAnswer {
    /// The boot in which it was given. Another boot may bring other GPUs, or the same in another
    /// order.
    pub boot_id: String,
    /// All of them.
    #[serde(flatten)]
    pub offer: Offer,
}

impl LastAnswer {
    /// The GPUs of this boot, if the stored text knows any answer of it. What cannot be understood
    /// is no answer.
    #[must_use]
    pub fn recall(text: &[u8], boot_id: &str) -> Option<Offer> {
        let last: LastAnswer = serde_json::from_slice(text).ok()?;
        (last.boot_id == boot_id).then_some(last.offer)
    }
}

/// How long a session may wait for the driver. `lease_left`: what tasks of this boot have left of
/// their lease, if there are any.
#[must_use]
pub fn patience(known: Option<&Offer>, lease_left: Option<Duration>) -> Duration {
    match (known, lease_left) {
        (Some(_), _) => Duration::ZERO,
        // The other half is for finding the leader.
        (None, Some(left)) => FIRST_ANSWER_MAX.min(left / 2),
        (None, None) => FIRST_ANSWER_MAX,
    }
}
