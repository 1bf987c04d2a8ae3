//! The agent: the daemon on each host that receives assignments from the schedulers and runs them.
//!
//! The modules are layers, each of which uses only those below it. `ARCHITECTURE.md` lists them,
//! and `tests/rules/layers` checks them.
//!
//! Everything that can hang (mounts, job directories, drivers, the user database) is accessed by a
//! helper process with a deadline, never by the agent itself.
//!
//! The agent never decides the outcome of a job, never keeps a task running without a valid lease,
//! and never depends on the scheduler's crates.

pub mod accounts;
pub mod attempt;
pub mod config;
pub mod container;
pub mod daemon;
pub mod files;
pub mod isolation;
pub mod launch;
pub mod layout;
pub mod node;
pub mod observed;
pub mod os;
mod permits;
pub mod process;
pub mod rpc;
pub mod session;
mod sign_in;
pub mod storage;
pub mod supervisor;
