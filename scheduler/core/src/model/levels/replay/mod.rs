//! Which of the levels up to 19 a field needs. Only a site below that level refuses such a field,
//! and old logs carry these answers, so this module is frozen like `apply::replay`.

mod credentials;
mod features;
pub(super) mod fields;
pub(super) mod inventory;
pub(super) mod new_jobs;
pub(super) mod reports;
mod requests;
pub(super) mod slurm;
mod stalls;
mod steps;
mod storage;
mod usage;
