//! Conventions of the gRPC protocol that need no runtime: error reasons, backoff and redaction.

pub mod backoff;
pub mod fair_limit;
pub mod field_mask;
pub mod leader_term;
pub mod reason;
pub mod redact;
pub mod session;
pub mod unknown_fields;
pub mod wire_field;

/// The feature level of this release's schedulers and agents.
pub const FEATURE_LEVEL: u32 = 22;
