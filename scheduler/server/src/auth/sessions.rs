//! Encodes and checks the sessions of the dashboard, which only the dashboard accepts.
//!
//! Browsers send a cookie to every port of a host, so the cookie must not be an API token. A
//! session has the form `tys_ID_END_TAG`: the ID of the API token that started it, its end in
//! nanoseconds, and a keyed hash of that and of the token's hash. Every scheduler can check a
//! session, and it stops working with its token. Only a sign-out is stored, by the session's end.

use std::sync::OnceLock;

use ring::hmac;
use ring::rand::SystemRandom;

use crate::context::Context;

const PREFIX: &str = "tys_";
/// Keeps sessions apart from everything else that is derived from the secrets key.
const PURPOSE: &str = "sessions of the dashboard, in nanoseconds";
/// How long a session lasts.
const LIFETIME_NS: i64 = 8 * 3_600 * 1_000_000_000;

/// A value that has the form of a session.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) token_id: String,
    pub(super) end_ns: i64,
    tag: Vec<u8>,
}

/// The keys, the newest first. Without a secrets key, a session is valid only in this process.
pub(super) fn keys(context: &Context) -> Vec<hmac::Key> {
    static OWN: OnceLock<Option<hmac::Key>> = OnceLock::new();
    let shared = context.secrets.derive(PURPOSE);
    if shared.is_empty() {
        let generate = || hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new()).ok();
        return OWN.get_or_init(generate).iter().cloned().collect();
    }
    let key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
    shared.iter().map(|bytes| key(bytes)).collect()
}

/// The time as sessions count it.
pub(super) fn now_ns(context: &Context) -> i64 {
    let now = context.clock.now();
    (now.seconds.saturating_mul(1_000_000_000)).saturating_add(now.nanos.into())
}

fn signed(end_ns: i64, token_hash: &[u8]) -> Vec<u8> {
    [&end_ns.to_be_bytes(), token_hash].concat()
}

/// The value of a session that starts now.
pub(super) fn start(key: &hmac::Key, token_id: &str, token_hash: &[u8], now_ns: i64) -> String {
    let end_ns = now_ns.saturating_add(LIFETIME_NS);
    let tag = hex::encode(hmac::sign(key, &signed(end_ns, token_hash)).as_ref());
    format!("{PREFIX}{token_id}_{end_ns}_{tag}")
}

/// Whether a value is meant as a session.
pub(super) fn is_session(value: &str) -> bool {
    value.starts_with(PREFIX)
}

impl Session {
    pub(super) fn parse(value: &str) -> Option<Self> {
        let (token_id, rest) = value.strip_prefix(PREFIX)?.split_once('_')?;
        let (end_ns, tag) = rest.split_once('_')?;
        Some(Self {
            token_id: token_id.to_owned(),
            end_ns: end_ns.parse().ok()?,
            tag: hex::decode(tag).ok()?,
        })
    }

    /// Whether a scheduler started this session for the token with this hash, and it has not ended.
    pub(super) fn is_valid(&self, keys: &[hmac::Key], token_hash: &[u8], now_ns: i64) -> bool {
        let signed = signed(self.end_ns, token_hash);
        let verifies = |key| hmac::verify(key, &signed, &self.tag).is_ok();
        now_ns < self.end_ns && keys.iter().any(verifies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_is_bound_to_its_key_its_token_and_its_end() {
        let keys = [b"new", b"old"].map(|bytes| hmac::Key::new(hmac::HMAC_SHA256, bytes));
        let value = start(&keys[1], "id", b"hash", 100);
        let session = Session::parse(&value).unwrap();
        assert!(session.is_valid(&keys, b"hash", 99 + LIFETIME_NS));
        assert!(!session.is_valid(&keys, b"hash", 100 + LIFETIME_NS));
        assert!(!session.is_valid(&keys, b"other", 100));
        assert!(!session.is_valid(&keys[..1], b"hash", 100));
        let longer = Session {
            end_ns: session.end_ns + 1,
            ..session
        };
        assert!(!longer.is_valid(&keys, b"hash", 100));
        for damaged in [
            "tys_",
            "tys_id_1",
            "tys_id_x_00",
            "tys_id_1_é",
            "ty_id_1_00",
        ] {
            assert!(Session::parse(damaged).is_none(), "{damaged}");
        }
    }
}
