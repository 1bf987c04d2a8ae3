//! The gRPC services that the agent serves to schedulers and to other agents, with their access checks and concurrency limits.

pub(crate) mod callers;
pub mod exec;
pub mod logs;
pub(crate) mod maintenance;
pub(crate) mod permits;
pub mod remote_run;
pub mod steps;
pub(crate) mod witness;
