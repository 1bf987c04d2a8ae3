//! The node as a whole: its inventory, health, hooks, metrics and cluster setup. [`host::Host`] holds the parts that all attempts share.

pub mod binding;
pub(crate) mod condition;
pub mod health;
pub mod hooks;
pub mod host;
pub mod inventory;
mod link_capacity;
pub mod metrics;
pub(crate) mod progress;
pub(crate) mod ranks;
pub(crate) mod rdma_ports;
pub(crate) mod reboot;
pub(crate) mod repair;
pub mod setup;
