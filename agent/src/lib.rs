//! The agent: one daemon per host that takes assignments from the schedulers and carries them out.
//!
//! Shape: [`reconcile`] decides purely what to do from the desired view and what the node holds; [`supervisor`]
//! does it with one [`attempt`] runner per attempt; [`session`] carries both views over the wire and renews the
//! [`lease`]. Everything that can hang (mounts, the directories of a job, drivers, the user database) is touched by
//! helper processes with a deadline, never by the agent itself.
//!
//! The agent never decides the outcome of a job, never keeps a task running without a valid lease, and never
//! depends on the scheduler's crates.

pub mod attempt;
mod callers;
mod condition;
pub mod config;
pub mod container;
pub mod daemon;
pub mod disk;
pub mod environment;
pub mod exports;
pub mod files;
pub mod health;
pub mod helper;
pub mod hooks;
pub mod host;
pub mod inside;
pub mod inventory;
pub mod isolation;
pub mod job_users;
pub mod join;
pub mod launch;
pub mod layout;
pub mod metrics;
pub mod observed;
pub mod os;
pub mod paths;
mod permits;
pub mod program;
pub mod reconcile;
pub mod record;
pub mod reload;
pub mod remote;
pub mod sandbox;
pub mod session;
pub mod setup;
pub mod share;
pub mod shim;
pub mod store;
pub mod subprocess;
pub mod supervisor;
mod task_users;
pub mod tools;
pub mod traces;
pub mod trust;
mod visit;
pub mod volumes;
pub mod workdir;
