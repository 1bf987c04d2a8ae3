//! The agent's child processes. Each one is this same program, started with a hidden subcommand.
//!
//! | module | subcommand | runs as | purpose | lifetime |
//! |---|---|---|---|---|
//! | [`shim`] | `shim` | the agent's user | supervises one task | outlives the agent |
//! | [`helper`] | `mount` | the agent's user | one request that can hang, such as a mount | one request |
//! | [`job_files`] | `share` | the job's user | reads and writes the directories of jobs | reused for many requests |
//! | [`workspace_files`] | `store` | the client's user | one operation on a workspace's storage | one operation |
//!
//! [`program`] starts the first three; [`crate::rpc::exec`] starts the last one. The agent kills a helper that misses its deadline and
//! never waits for it. [`tools`] installs this program where jobs can run it.

pub mod helper;
pub mod job_files;
pub(crate) mod log_gaps;
pub mod mpi;
pub mod program;
pub mod shim;
pub mod tools;
pub mod workspace_files;
