//! Requests that a scheduler sends to agents, for both the services and the leader's loops.

pub(crate) mod context_removal;
pub mod fanout;
pub mod logs;
pub mod stacks;
pub mod storage;
