//! The simulator: a whole cluster in one process and one thread, from one seed.
//!
//! ```text
//! seed ──► conditions ──► faults ─┐
//!                                 ▼
//!            events in order of true time (env) ──► members (member, peers, duties): replication, core
//!                                 ▲                 hosts (host, tasks, session): the agent's decisions
//!                                 └──── messages ── clients
//!                                                        │
//!                                                   witness: what must never be
//! ```
//!
//! The code that decides is the production code: `Engine`, `State`, `placement`, the session table,
//! `Machine`, `reconcile`, `Lease`. Simulated are clocks, disks, the network, processes and tasks.
//! There is no thread, no runtime, no wall clock and no source of chance but the seed, so that a
//! history can be repeated exactly.

// Messages are events here, which live for a moment: a box for each would cost more than it saves.
#![allow(clippy::large_enum_variant)]

pub mod conditions;
pub mod seeds;
pub mod situations;
pub mod world;

mod call;
mod care;
mod client;
mod clock;
mod duties;
mod env;
mod event;
mod group;
mod health;
mod host;
mod job_checks;
mod jobs;
mod lease_witnesses;
mod member;
mod membership;
mod peers;
mod place;
mod questions;
mod repairs;
mod session;
mod setup;
mod stalls;
mod step_checks;
mod steps;
mod streams;
mod tasks;
mod timing;
mod witness;
mod work;
