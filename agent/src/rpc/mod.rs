//! The gRPC services that the agent serves to schedulers and to other agents.
//!
//! A service checks its caller, takes a permit and calls a lower layer.

pub(crate) mod budget;
pub(crate) mod callers;
pub mod files;
pub(crate) mod inside;
pub(crate) mod maintenance;
pub(crate) mod metrics;
pub(crate) mod steps;
pub(crate) mod tasks;
pub(crate) mod witness;
