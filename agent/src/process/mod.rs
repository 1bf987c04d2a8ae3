//! The agent's child processes. Except for the sampler, each one is this same program, started with
//! a hidden subcommand.
//!
//! A [`shim`] supervises one task and outlives the agent. A [`helper`] performs one request that
//! can hang, such as a mount; the agent kills a helper that misses its deadline, and never waits
//! for it. [`program`] starts both, and the file helpers of higher layers. [`tools`] installs this
//! program where jobs can run it.

pub mod helper;
pub(crate) mod log_gaps;
pub mod mpi;
pub mod program;
pub(crate) mod sampler;
pub mod shim;
pub mod tools;
