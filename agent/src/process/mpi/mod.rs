//! The MPI server: one process for each step and node, through which MPI libraries find the step's
//! other tasks.
//!
//! ```text
//! task ── PMI-1, PMI-2 or PMIx ──► server ── stdout: notes ────────► agent
//!                                     └───── socket: all-gather ───► agent ──► first node
//! ```
//!
//! The server runs as the job's user and under a shim, so it outlives the agent, and root never
//! reads an MPI library's messages or loads `libpmix`. The agent trusts nothing that the server
//! sends. See `docs/dev/steps.md`.
//!
//! Without a server, MPICH and Open MPI 5 run each task as rank 0 of 1. `srun` therefore requests
//! one if it [recognises](trainyard_shared::job::mpi_program) the command. Unless the user has
//! passed `--mpi=none`, a step with several tasks and no server fails if its first task recognises
//! the command, or has loaded MPICH after 2, 10, 60 or 300 seconds. [`no_pmix`] covers a server
//! that lacks PMIx.
//!
//! | Between | Through | Carries |
//! |---|---|---|
//! | Task and server | `.mpi-N/pmi.sock` in the scratch directory | The task's variables; then it becomes `PMI_FD` |
//! | Task and `libpmix` | A loopback port | PMIx. Any user can connect, so the namespace contains the step's random ID |
//! | Server and agent | The server's stdout | Which task has started, finalized or aborted. `srun` decides to end the step |
//! | Server and first node | `.mpi-N.sock`, then `GatherHere` | One all-gather for each barrier, of at most 3 MB. The result is stored before the response, so a server can repeat its request |
//!
//! PMIx supports neither partial barriers nor requests for single ranks; Open MPI's defaults need
//! neither. A step without a server gets no `PMI_*` variables, which frameworks take as a sign of
//! MPI.

mod no_pmix;
pub(crate) mod notes;
mod pmi;
mod pmix;
mod server;
pub(crate) mod task;
mod wire;
pub(crate) mod world;

pub use server::main;
