//! Steps: sets of tasks that a client starts on the nodes of a running job, as `srun` does. See
//! `docs/dev/steps.md`.
//!
//! ```text
//! client ─ socket, or a scheduler ─► first node: session ─┬─ link ─────────► part ─► shims
//!                                          │              └─ link ─ mTLS ──► part ─► shims
//!                                        ledger
//! ```
//!
//! The first node numbers and places a step and records that. Everything else is in the files of
//! the tasks, so a client can resume after any daemon has restarted. A failed step never fails its
//! job, but may explain why the job failed: see `attempt::runner::ends`.
//!
//! These bounds apply:
//!
//! - Output is stored until the client confirms it. The task blocks at 64 MiB of unconfirmed
//!   output, or while the disk is full.
//! - Input is stored once on each node, and confirmed as fast as the fastest task reads. A task
//!   that is 64 MiB behind holds the others back, and loses its stdin after ten seconds without a
//!   read.
//! - Requests on one job's socket hold at most 256 MiB. Shims are outside the job's cgroup, so a
//!   node runs at most 1,024 tasks of a job.
//! - Closed steps leave only totals and the latest 64 entries, which are reported at most once a
//!   second.
//!
//! A step prefers nodes on which it need not wait, then those with the fewest CPUs in other steps.
//! Its CPU limit is the whole job's, so `srun -N1` can keep the job's number of tasks. A waiting
//! step has no record or position, and is placed again whenever the steps change (`claims`). It
//! waits only for steps with the same parent, so nested steps cannot deadlock. `knows_claims` and
//! `knows_mpi` are always true: `srun` and the agents of release 0.2.0 read them.
//!
//! Shims record CPU time and the largest process. The agent samples the memory of whole tasks every
//! five seconds (`usage`), and loses the samples when it restarts.

mod attempt;
mod binding;
mod claims;
mod client_state;
mod context;
mod control;
mod exits;
mod gather;
mod idle;
mod input;
mod ledger;
mod lifetime;
mod link;
mod mpi_missing;
mod mpi_plan;
mod mpi_server;
mod output;
mod part;
mod parts;
mod placement;
mod requests;
mod session;
pub(crate) mod socket;
mod spread;
mod task_names;
mod usage;

pub(crate) use attempt::Steps;
pub use attempt::Table;
pub(crate) use binding::task_gpus;
pub(crate) use context::{Context, DIRECTORY};
pub(crate) use idle::note_script;
pub(crate) use mpi_plan::plan_mpi;
pub(crate) use part::Order;
pub(crate) use task_names::task_name;
