//! Requests that a scheduler sends to agents, for both the services and the leader's loops.

pub(crate) mod context_removal;
mod deleted_jobs;
pub mod fanout;
pub(crate) mod file_removal;
pub(crate) mod images;
pub mod logs;
pub mod stacks;
pub mod storage;
