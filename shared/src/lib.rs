//! Code that the Trainyard CLI, scheduler and agent share. Code that only one program needs does not belong here.
//!
//! | Module | Contents |
//! |---|---|
//! | [`file`](mod@file) | Reading job, cluster and other resource files (JSON or YAML) |
//! | [`validate`] | Validation of resources |
//! | [`job`] | Rules for job specifications: sweeps, hardware, images, mount options, toolkits |
//! | [`names`] | Typed resource names |
//! | [`health`] | The problems of nodes and schedulers, with remedies |
//! | [`text`] | Parsing and formatting of durations, times, sizes, tokens and JSON |
//! | [`rpc`] | gRPC conventions: error reasons, overload, backoff, connection settings |
//! | [`daemon`] | Settings, logging, signals, metrics, traces and the HTTP port |
//! | `copy` | Checks that the copy of a file is whole |
//! | `tls` | Certificates, the certificate authority and join tokens |
//! | `client` | A gRPC client that survives the loss of a scheduler |
//!
//! Without features the crate is pure: it uses no clock, file system or environment, so the CLI rejects exactly what the scheduler would.
//! Everything else is behind a feature; `Cargo.toml` lists them.

pub mod daemon;
pub mod file;
pub mod health;
pub mod job;
pub mod limits;
pub mod names;
pub mod rpc;
pub mod text;
pub mod validate;
mod violation;

#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "copy")]
pub mod copy;
#[cfg(feature = "tls")]
pub mod tls;
