//! Join tokens, which admit a host that has no certificate yet and let it authenticate the
//! schedulers.
//!
//! A token contains an ID, a secret and the fingerprint of the installation's CA, so the host need
//! not trust the first server that responds. The schedulers store only the token's hash. A token
//! must never be logged.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom as _, SystemRandom};

use trainyard_shared::text::token;

pub(super) const PREFIX: &str = "tyj_";
const ID_LEN: usize = 6;
const SECRET_LEN: usize = 16;
/// Length of a SHA-256.
const HASH_LEN: usize = 32;

/// SHA-256 of some bytes: the fingerprint of a certificate in DER, or of a public key.
#[must_use]
pub fn fingerprint(bytes: &[u8]) -> [u8; HASH_LEN] {
    let mut hash = [0; HASH_LEN];
    hash.copy_from_slice(digest(&SHA256, bytes).as_ref());
    hash
}

/// An ID, a secret and the CA's fingerprint.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken([u8; ID_LEN + SECRET_LEN + HASH_LEN]);

/// Without the secret.
impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("JoinToken").field(&self.name()).finish()
    }
}

/// The value of a join token is malformed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this is not a valid join token: join tokens begin with {PREFIX} and have 76 characters; copy the whole value"
)]
pub struct NoJoinToken;

impl JoinToken {
    /// Generates a token for the CA with this fingerprint.
    ///
    /// # Errors
    /// The system returns no random bytes.
    pub fn generate(authority: [u8; HASH_LEN]) -> std::io::Result<Self> {
        let mut bytes = [0; ID_LEN + SECRET_LEN + HASH_LEN];
        let (random, fingerprint) = bytes.split_at_mut(ID_LEN + SECRET_LEN);
        SystemRandom::new().fill(random).map_err(|_| {
            std::io::Error::other("cannot get random bytes from the operating system")
        })?;
        fingerprint.copy_from_slice(&authority);
        Ok(Self(bytes))
    }

    /// Its resource name, `joinTokens/ID`, which is no secret.
    #[must_use]
    pub fn name(&self) -> String {
        format!("joinTokens/{}", hex::encode(&self.0[..ID_LEN]))
    }

    /// What the schedulers store in place of the value.
    #[must_use]
    pub fn hash(&self) -> [u8; HASH_LEN] {
        fingerprint(&self.0)
    }

    /// Fingerprint of the authority's certificate.
    pub(super) fn authority(&self) -> &[u8] {
        self.0.get(ID_LEN + SECRET_LEN..).unwrap_or_default()
    }

    /// The secret text to give to the joining host.
    #[must_use]
    pub fn value(&self) -> String {
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(self.0))
    }
}

impl FromStr for JoinToken {
    type Err = NoJoinToken;

    fn from_str(value: &str) -> Result<Self, NoJoinToken> {
        let text = token::trim(value).strip_prefix(PREFIX).ok_or(NoJoinToken)?;
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| NoJoinToken)?;
        bytes.try_into().map(Self).map_err(|_| NoJoinToken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_round_trips_and_debug_hides_its_secret() {
        let token = JoinToken::generate([7; HASH_LEN]).unwrap();
        let value = token.value();
        assert_eq!(value.len(), 76);
        assert_eq!(format!(" {value}\n").parse(), Ok(token.clone()));
        assert_eq!(token.authority(), [7; HASH_LEN]);
        assert!(!value.contains(&token.name()[11..]) && format!("{token:?}").len() < 50);
        for wrong in ["", "tyj_", &value[..75], &value[1..], "ty_abc"] {
            assert_eq!(wrong.parse::<JoinToken>(), Err(NoJoinToken), "{wrong}");
        }
    }
}
