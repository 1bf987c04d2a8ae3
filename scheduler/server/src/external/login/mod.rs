//! What a scheduler needs to sign in users who have no credentials: the identity provider, and a
//! rate limit.
//!
//! Nothing about a sign-in is kept in memory between two requests. Neither the scheduler's start
//! nor the check of a certificate or a token waits for the provider, so its failure affects only
//! new single sign-ons.
//!
//! Only schedulers contact the OpenID Connect provider, and they keep nothing between requests.
//! `StartSingleSignOn` returns the PKCE verifier, state and nonce encrypted. `FinishSingleSignOn`
//! exchanges the code on any scheduler for an encrypted proof, with which `Login` can be retried.
//!
//! The flows use no OpenID Connect library, because a device flow must be able to continue on
//! another scheduler. `ring` verifies the signature of an ID token. Only the needed claims are
//! read, so the types of other claims do not matter.

mod claims;
mod client;
mod discovery;
mod gaps;
mod provider;
mod rate_limit;
mod signature;

pub use claims::is_subject;
pub use gaps::Gaps;
pub use provider::{Progress, Provider, refused};
pub use rate_limit::RateLimit;

use crate::config::login::LoginConfig;

/// The identity provider, and the rate limit of sign-ins.
#[derive(Debug)]
pub struct Logins {
    /// `None`: single sign-on is not configured.
    pub provider: Option<Provider>,
    /// Limits the requests that need no credentials.
    pub limit: RateLimit,
}

impl Logins {
    /// Reads the files that the settings name.
    ///
    /// # Errors
    /// The setting whose file cannot be used.
    pub fn new(config: &LoginConfig) -> Result<Self, String> {
        Ok(Self {
            provider: config.oidc.as_ref().map(Provider::new).transpose()?,
            limit: RateLimit::default(),
        })
    }
}
