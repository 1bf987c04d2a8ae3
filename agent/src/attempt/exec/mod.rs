//! Interactive access: commands in a job or on the node itself, and connections to a job's ports.
//!
//! ```text
//! trainyard job exec ─► a scheduler ─►  rpc::inside ─► the attempt's runner ─► shim ─► command
//!                   ◄── stdout, stderr, exit status ──── pipes or a terminal ───────────┘
//! ```
//!
//! Nothing is persisted: a command stops with its job, with the agent, and with its stream unless
//! it is [`resumable`]. What a command in a job has detached stops only with the job.

pub(crate) mod command;
pub(crate) mod common;
mod listener;
pub(crate) mod node;
mod output;
pub(crate) mod port_forward;
pub(crate) mod resumable;
pub(crate) mod session;
pub(crate) mod streams;
