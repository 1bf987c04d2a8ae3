//! The error that an overloaded server returns, and how a caller recognises it.
//!
//! Schedulers and agents use the same form: RESOURCE_EXHAUSTED with the reason [`OVERLOADED`] and a
//! retry delay. The same code with another reason (a quota) must never be treated as overload,
//! because the retries would never end.

use std::collections::HashMap;
use std::time::Duration;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use trainyard_shared::rpc::reason::{DOMAIN, OVERLOADED};

/// Rejects a call that had no effect. The caller may retry after `delay`.
#[must_use]
pub fn refusal(message: impl Into<String>, delay: Duration) -> Status {
    let mut details =
        ErrorDetails::with_error_info(OVERLOADED, DOMAIN, HashMap::<String, String>::new());
    details.set_retry_info(Some(delay));
    Status::with_error_details(Code::ResourceExhausted, message, details)
}

/// The retry delay, if the status came from [`refusal`].
#[must_use]
pub fn delay(status: &Status) -> Option<Duration> {
    if status.code() != Code::ResourceExhausted {
        return None;
    }
    let details = status.get_error_details();
    let info = details.error_info()?;
    let overloaded = info.domain == DOMAIN && info.reason == OVERLOADED;
    overloaded.then(|| {
        let retry = details.retry_info().and_then(|info| info.retry_delay);
        retry.unwrap_or_default()
    })
}

/// An UNAVAILABLE status for which [`is_refused_for`] holds.
#[must_use]
pub fn unavailable_for(reason: &str, message: impl Into<String>) -> Status {
    let details = ErrorDetails::with_error_info(reason, DOMAIN, HashMap::<String, String>::new());
    Status::with_error_details(Code::Unavailable, message, details)
}

/// Whether a call was refused for this reason, one of [`trainyard_shared::rpc::reason`].
#[must_use]
pub fn is_refused_for(status: &Status, reason: &str) -> bool {
    let details = status.get_error_details();
    let info = details.error_info();
    info.is_some_and(|info| info.domain == DOMAIN && info.reason == reason)
}

#[cfg(test)]
mod tests {
    use super::*;
    use trainyard_shared::rpc::reason::QUOTA_EXCEEDED;

    #[test]
    fn only_overload_has_a_retry_delay() {
        let second = Duration::from_secs(1);
        assert_eq!(delay(&refusal("too many", second)), Some(second));
        assert_eq!(delay(&Status::resource_exhausted("too large")), None);
        let none = HashMap::<String, String>::new();
        let mut quota = ErrorDetails::with_error_info(QUOTA_EXCEEDED, DOMAIN, none);
        quota.set_retry_info(Some(second));
        let quota = Status::with_error_details(Code::ResourceExhausted, "full", quota);
        assert_eq!(delay(&quota), None);
    }
}
