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
//! With `--mpi=none`, MPICH runs each task as rank 0 of 1. A step with several tasks therefore
//! warns if its command, or a shell script in it, names a program that is linked to MPI or a script
//! that imports mpi4py, also through a module beside it. It also warns if its first task has loaded
//! MPICH after 2, 10, 60 or 300 seconds. A shorter program that loads MPI indirectly gets no
//! warning.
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
//! MPI. `detect` and `mpi_missing` warn instead.

pub(crate) mod detect;
pub(crate) mod notes;
mod pmi;
mod pmix;
mod server;
pub(crate) mod task;
mod wire;
pub(crate) mod world;

pub use server::main;
