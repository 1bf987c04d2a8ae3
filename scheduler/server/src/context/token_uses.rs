//! Collects when API tokens were last used, for the next report to the leader.
//!
//! A request must never write to the log for this. A token is reported only when its stored time is
//! ten minutes old.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use prost_types::Timestamp;
use trainyard_proto::v1::Token;

/// How far the stored time may lag.
const RESOLUTION_S: i64 = 600;
/// Most tokens in one report. A further one is noted at its next use.
const MAX_PENDING: usize = 2_000;

/// The uses that are not in the log yet, by the resource name of the token.
#[derive(Debug, Default)]
pub struct TokenUses(Mutex<BTreeMap<String, i64>>);

impl TokenUses {
    /// Notes a use. Returns whether it needs a report.
    pub(crate) fn note(&self, token: &Token, now_s: i64) -> bool {
        let is_recent = |last: Timestamp| now_s.saturating_sub(last.seconds) < RESOLUTION_S;
        if token.last_use_time.is_some_and(is_recent) {
            return false;
        }
        let mut pending = self.0.lock();
        pending.len() < MAX_PENDING && pending.insert(token.name.clone(), now_s).is_none()
    }

    pub(crate) fn take(&self) -> Vec<Token> {
        let token = |(name, seconds)| Token {
            name,
            last_use_time: Some(Timestamp { seconds, nanos: 0 }),
            ..Token::default()
        };
        let pending = std::mem::take(&mut *self.0.lock());
        pending.into_iter().map(token).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_uses_make_one_report_in_ten_minutes() {
        let (uses, unused) = (TokenUses::default(), Token::default());
        assert!(uses.note(&unused, 5));
        assert!(!uses.note(&unused, 7));
        let [used] = uses.take().try_into().unwrap();
        assert_eq!(used.last_use_time.unwrap().seconds, 7);
        assert!(!uses.note(&used, 6 + RESOLUTION_S));
        assert_eq!(uses.take(), []);
        assert!(uses.note(&used, 7 + RESOLUTION_S));
    }
}
