//! Layer 1: logic on single messages and values, such as an attempt's state machine, a node's
//! capacity and feature levels.
//!
//! This layer uses no other layer and never sees the state.

pub(crate) mod allocation_periods;
pub(crate) mod architecture;
pub(crate) mod attempt;
pub(crate) mod capacity;
pub(crate) mod cause;
pub(crate) mod digest;
pub(crate) mod file_server;
pub(crate) mod gang;
pub mod goodput;
pub(crate) mod gpu_choice;
pub(crate) mod iterators;
pub(crate) mod job;
pub(crate) mod joins;
pub mod levels;
pub(crate) mod maps;
pub(crate) mod memory;
pub(crate) mod new_jobs;
pub(crate) mod outcome;
pub(crate) mod output_reset;
pub(crate) mod removal;
pub(crate) mod replay;
pub(crate) mod restarts;
pub(crate) mod retry;
pub(crate) mod run_time;
pub(crate) mod samples;
pub mod sealed_parts;
pub(crate) mod sets;
pub(crate) mod stops;
pub(crate) mod subtasks;
pub(crate) mod time;
pub(crate) mod uploads;
pub(crate) mod wire_fields;
