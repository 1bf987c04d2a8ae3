//! One module for each page of the dashboard.

pub(crate) mod change;
pub(crate) mod clusters;
pub(crate) mod compare;
pub(crate) mod events;
pub(crate) mod gpus;
pub(crate) mod health;
pub(crate) mod job;
pub(crate) mod job_list;
pub(crate) mod nodes;
pub(crate) mod overview;
pub(crate) mod storage;
pub(crate) mod submit;
pub(crate) mod usage;
pub(crate) mod workspaces;

pub use submit::FirstStorage;
