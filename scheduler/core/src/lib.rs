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

mod apply;
mod explain;
mod leader;
mod model;
pub mod placement;
mod query;
mod rules;
mod state;

pub use apply::wrong_state;
pub use explain::queues::MOST_QUEUED_JOBS;
pub use explain::{census, problems};
pub use leader::{clocks, deadlines, fence, identity, load, power, remarks, sessions};
pub use model::levels;
pub use model::outcome::{
    AttemptTurn, Change, Event, EventKind, Outcome, Refusal, RefusalKind, Reply,
};
pub use query::filter;
pub use query::job_selection::{SelectedJob, Selection};
pub use query::lists::{ClustersQuery, JobsQuery, ListCursor, Listed, NodesQuery};
pub use query::storage::StoragePlace;
pub use rules::access::certificates::Revocations;
pub use rules::{access, job_limits, lease, site_settings, user_limits};
pub use state::State;
pub use state::snapshot::SnapshotError;
