//! How failures were judged below feature level 20, when `apply` did that itself.
//!
//! **This module is frozen.** Old logs, and sites that have not risen yet, must reach the same
//! state as under their own release. It has its own copy of each rule, so that today's rules, in
//! `verdicts`, can change. Nothing here has an effect from level 20 on.

mod blame;
mod cause;
mod chance;
mod common_node;
mod conclusion;
mod expiry;
mod failed_runs;
mod failures;
mod faults;
mod gpu_quarantine;
mod numbers;
pub(super) mod quarantine;
mod quick_failures;
mod series;
mod similar_failures;
mod subtasks;
