//! Conventions of the gRPC protocol that both sides follow: error reasons, overload, backoff and connection settings.

#[cfg(feature = "coalesce")]
pub mod addresses;
pub mod backoff;
#[cfg(feature = "coalesce")]
pub mod coalesce;
pub mod fair_limit;
#[cfg(feature = "client")]
pub mod frame;
#[cfg(feature = "tls")]
pub mod http2;
pub mod leader_term;
#[cfg(feature = "status")]
pub mod overload;
pub mod reason;
pub mod redact;
#[cfg(feature = "client")]
pub mod replay;
#[cfg(feature = "status")]
pub mod status_size;
pub mod unknown_fields;
pub mod wire_field;
