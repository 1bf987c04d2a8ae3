//! Layer 3: what is allowed and what fits, such as quotas, roles, node classes and leases. May use
//! `model` and `state`.
//!
//! `apply`, `placement` and `explain` share these rules, so a plan, its verification and its
//! explanation cannot disagree.

pub mod access;
pub(crate) mod admission;
pub(crate) mod exports;
pub mod idle_gpus;
pub(crate) mod job_admission;
pub(crate) mod job_defaults;
pub mod job_limits;
pub(crate) mod job_names;
pub mod lease;
pub(crate) mod node_class;
pub(crate) mod node_reservations;
pub(crate) mod node_tests;
mod node_use;
pub(crate) mod notifications;
pub(crate) mod power;
pub(crate) mod quota;
pub(crate) mod reboots;
pub(crate) mod repairs;
mod replay;
pub(crate) mod resolve;
pub(crate) mod scaling;
pub mod site_settings;
pub(crate) mod status;
pub(crate) mod submission_limits;
pub(crate) mod succession;
pub(crate) mod suspension;
pub(crate) mod teams;
pub mod user_limits;
pub(crate) mod witnesses;
