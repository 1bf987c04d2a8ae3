//! Trainyard's core: the state of all workspaces, clusters, jobs and nodes, and every decision
//! about them.
//!
//! ```text
//! Command ──► State::apply ──► Outcome { reply, changes }          one entry of the replicated log
//! State   ──► placement::plan ──► ApplyPlan ──► (proposed, then verified again by apply)
//! State   ──► State::desired ──► Desired                           what a node's agent must run
//! State   ──► State::explain ──► JobExplanation                    why a job waits, where it runs
//! LeaseTable + time ──► lost nodes                                 nodes that may no longer run tasks
//! ```
//!
//! # Layers
//!
//! From the bottom to the top. A layer may use only the layers with a lower number, whether through
//! imports or through methods of [`State`]. `tests/rules/layers` checks this.
//!
//! | | layer | contents |
//! |---|---|---|
//! | 1 | `model` | logic on single messages: attempts, capacity, feature levels, refusals |
//! | 2 | `state` | the tables, their indexes, and snapshots |
//! | 3 | `rules` | what is allowed and what fits: quotas, roles, node classes, leases |
//! | 4 | `apply` | the commands of the log, which are the only way to change the state |
//! | 5 | `query` | reads: lists, filters and usage reports |
//! | 5 | `verdicts` | what follows from a failed attempt, for its job and its nodes |
//! | 6 | `placement` | which nodes a cluster gets, and which job starts where |
//! | 7 | `leader` | what the leader keeps in memory for one term: sessions, deadlines, fencing |
//! | 8 | `explain` | why a job is waiting, and totals for monitoring |
//!
//! The re-exports in this file, together with [`placement`], are the crate's public API. Their
//! paths stay the same when code moves between layers.
//!
//! # Determinism
//!
//! Time, UUIDs and random numbers are passed in as arguments, and the same log produces the same
//! bytes on every scheduler. This crate must never read a clock, open a file or socket, spawn
//! anything or depend on a runtime; CI checks its dependencies.

mod apply;
mod explain;
mod leader;
mod model;
pub mod placement;
mod query;
mod rules;
mod state;
mod verdicts;

pub use apply::wrong_state;
pub use explain::queues::MOST_QUEUED_JOBS;
pub use explain::{census, problems};
pub use leader::node_tests;
pub use leader::reboots;
pub use leader::repairs;
pub use leader::witnesses;
pub use leader::{clocks, deadlines, fence, identity, load, power, remarks, sessions, unstarted};
pub use leader::{stacks, stalls};
pub use model::goodput;
pub use model::levels;
pub use model::outcome::{
    AttemptTurn, Change, Event, EventKind, Outcome, Refusal, RefusalKind, Reply,
};
pub use model::samples::Samples;
pub use model::sealed_parts;
pub use query::filter;
pub use query::housekeeping;
pub use query::job_selection::{SelectedJob, Selection};
pub use query::lists::{ClustersQuery, JobsQuery, ListCursor, Listed, NodesQuery};
pub use query::partitions::WithNodes;
pub use query::search::{Search, SearchOrder, SearchQuery};
pub use query::storage::StoragePlace;
pub use query::summaries::SummaryPage;
pub use query::usage::Accounts;
pub use rules::access::certificates::Revocations;
pub use rules::succession::Predecessor;
pub use rules::{access, idle_gpus, job_limits, lease, site_settings, user_limits};
pub use state::State;
pub use state::history::History;
pub use state::notifications::summarized_count;
pub use state::scripts::KEPT_DAYS as SCRIPT_KEPT_DAYS;
pub use state::snapshot::SnapshotError;
