//! TODO

pub(crate) mod attempt;
pub(crate) mod capacity;
pub(crate) mod cause;
pub(crate) mod file_server;
pub(crate) mod gpu_choice;
pub(crate) mod iterators;
pub(crate) mod job;
pub mod levels;
pub(crate) mod outcome;
pub(crate) mod retry;
pub(crate) mod run_time;
pub(crate) mod time;
pub(crate) mod wire_fields;
pub(crate) mod wording;
