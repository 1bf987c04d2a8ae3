//! Join tokens and certificates as the state keeps them, and looks at them. Commands that change them are in `apply::certificates`.
//!
//! The state knows the value of a token by its hash alone, and never a private key.

use imbl::OrdMap;
use trainyard_proto::store::v1::{KeptAuthority, KeptJoinToken};
use trainyard_proto::v1::Certificate;

/// Who may join, and who got which certificate.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Certificates {
    /// By resource name.
    pub(crate) tokens: OrdMap<String, KeptJoinToken>,
    /// The newest of each holder, by name.
    pub(crate) issued: OrdMap<String, Certificate>,
    /// What was revoked, by name of the holder or `serial/NUMBER`.
    pub(crate) revoked: OrdMap<String, Certificate>,
    /// Authorities that count, the one that issues first. None: that with which the group began.
    pub(crate) authorities: Vec<KeptAuthority>,
}

impl Certificates {
    /// As a snapshot has them.
    pub(crate) fn new(
        tokens: Vec<KeptJoinToken>,
        issued: Vec<Certificate>,
        revoked: Vec<Certificate>,
    ) -> Self {
        let named = |kept: KeptJoinToken| Some((kept.token.as_ref()?.name.clone(), kept));
        Self {
            tokens: tokens.into_iter().filter_map(named).collect(),
            issued: issued.into_iter().map(|c| (c.name.clone(), c)).collect(),
            revoked: revoked.into_iter().map(|c| (c.name.clone(), c)).collect(),
            authorities: Vec::new(),
        }
    }
}
