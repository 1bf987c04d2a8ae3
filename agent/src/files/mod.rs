//! Reads and writes the files of users: the directories of a [`job`], the storage of a
//! [`workspace`], and the logs that a [`reader`] sends to clients.
//!
//! Only helper processes with the user's rights touch these files. The daemon itself reads nothing
//! but its spool.

mod channel;
pub mod context;
pub(crate) mod execution_log;
pub mod job;
pub mod listing;
pub mod reader;
pub mod tail;
mod tree;
pub mod workspace;
