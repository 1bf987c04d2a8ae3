//! Trainyard's centre: the whole state of workspaces, clusters, jobs and nodes, and every decision about it.
//!
//! ```text
//! Command ──► State::apply ──► Outcome { reply, changes }          one entry of the replicated log
//! State   ──► placement::plan ──► ApplyPlan ──► (proposed, then verified again by apply)
//! State   ──► State::desired ──► Desired                           what a node's agent shall hold
//! State   ──► State::explain ──► JobExplanation                    why a job waits, where it runs
//! LeaseTable + time ──► lost nodes                                 who may not run tasks any more
//! ```
//!
//! Everything here is deterministic: time, UUIDs and random numbers come in as arguments, and the same log gives
//! the same bytes on every member. This crate must never read a clock, open a file or socket, spawn anything or
//! depend on a runtime; CI checks its dependencies.

pub mod access;
mod admission;
mod apply;
mod attempt;
mod blocks;
mod bulk;
mod capacity;
mod cause;
pub mod census;
mod certificates;
mod checks;
mod class;
pub mod clocks;
mod counts;
pub mod deadlines;
mod desired;
mod events;
mod explain;
mod exports;
mod facts;
pub mod fence;
mod fields;
pub mod filter;
mod gpus;
mod groups;
mod hardware;
pub mod identity;
pub mod job_limits;
mod jobs;
mod kept;
pub mod lease;
mod ledger;
pub mod levels;
mod lists;
pub mod load;
mod location;
mod nodes;
mod ordered;
mod outcome;
mod own;
pub mod placement;
pub mod power;
pub mod problems;
mod query;
mod queues;
mod quota;
pub mod remarks;
mod requests;
mod resolve;
mod retry;
mod runs;
mod scale;
mod sealed;
mod selection;
pub mod sessions;
mod similar;
pub mod site_settings;
mod snapshot;
mod state;
mod storage;
mod teams;
mod time;
mod usage;
pub mod user_limits;
mod variables;
mod windows;

pub use apply::wrong_state;
pub use certificates::Revocations;
pub use lists::{ClustersQuery, JobsQuery, ListCursor, Listed, NodesQuery};
pub use outcome::{AttemptTurn, Change, Event, EventKind, Outcome, Refusal, RefusalKind, Reply};
pub use queues::MOST_QUEUED_JOBS;
pub use selection::{SelectedJob, Selection};
pub use snapshot::SnapshotError;
pub use state::State;
pub use storage::StoragePlace;
