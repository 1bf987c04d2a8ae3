//! Common parts of the client, scheduler and agent of Trainyard.
//!
//! Without features the crate is pure: names, validation and the reading and printing of files, with no clock, file
//! system or environment, so that the command refuses exactly what the scheduler would. Behind features: `atomic-file` (files that are
//! replaced as a whole), `tls` (identities), `client` (calls that survive the loss of a scheduler), `coalesce` (connections), `manual`
//! (pages and completion scripts), `settings` (files of the daemons), `status` (refusals), `stop` (signals that end a daemon), `task`
//! (spawning), `telemetry` (logging), `traces` (spans for a collector), `web` (HTTP ports). It must never hold anything that only one program
//! needs.

pub mod daemon;
pub mod file;
pub mod health;
pub mod job;
pub mod names;
pub mod rpc;
pub mod text;
pub mod validate;

#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "tls")]
pub mod tls;
