//! Common parts of the client, scheduler and agent of Trainyard.
//!
//! Without features the crate is pure: names, validation and the reading and printing of files, with no clock, file
//! system or environment, so that the command refuses exactly what the scheduler would. Behind features: `atomic-file` (files that are
//! replaced as a whole), `tls` (identities), `client` (calls that survive the loss of a scheduler), `coalesce` (connections), `manual`
//! (pages and completion scripts), `settings` (files of the daemons), `status` (refusals), `stop` (signals that end a daemon), `task`
//! (spawning), `telemetry` (logging), `traces` (spans for a collector), `web` (HTTP ports). It must never hold anything that only one program
//! needs.

pub mod backoff;
pub mod brief;
pub mod duration;
pub mod escape;
pub mod exposition;
pub mod facts;
pub mod field;
pub mod file;
pub mod gpus;
pub mod hardware;
pub mod health;
pub mod hidden;
pub mod ids;
pub mod image;
pub mod json;
pub mod mount_options;
pub mod names;
pub mod newer;
pub mod printed;
pub mod reason;
pub mod room;
pub mod shares;
pub mod signals;
pub mod sweep;
pub mod term;
pub mod time;
pub mod toolkit;
pub mod validate;
pub mod variables;

mod reflect;

#[cfg(feature = "atomic-file")]
pub mod atomic_file;
#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "coalesce")]
pub mod coalesce;
#[cfg(feature = "status")]
pub mod fit;
#[cfg(feature = "tls")]
pub mod http2;
#[cfg(feature = "client")]
pub mod join;
#[cfg(feature = "manual")]
pub mod manual;
#[cfg(feature = "status")]
pub mod overload;
#[cfg(feature = "client")]
pub mod renewal;
#[cfg(feature = "settings")]
pub mod settings;
#[cfg(feature = "stop")]
pub mod stop;
#[cfg(feature = "task")]
pub mod task;
#[cfg(feature = "telemetry")]
pub mod telemetry;
#[cfg(feature = "tls")]
pub mod tls;
#[cfg(feature = "traces")]
pub mod traces;
#[cfg(feature = "web")]
pub mod web;
