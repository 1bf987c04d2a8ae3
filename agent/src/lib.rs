//! The agent: the daemon on each host that receives assignments from the schedulers and runs them.
//!
//! | directory | contents |
//! |---|---|
//! | [`daemon`] | startup, recovery, reload and shutdown; the `join` and `check-config` commands |
//! | [`config`] | `agent.toml` |
//! | [`session`] | the connection to the schedulers: the lease, and the desired and observed state |
//! | [`supervisor`] | decides which attempts to start and stop, and owns their runners |
//! | [`attempt`] | the steps of one attempt, from mounts to cleanup, and its record on disk |
//! | [`layout`] | the paths and environment variables of an attempt |
//! | [`launch`] | the command lines of each toolkit |
//! | [`storage`] | mounting volumes, the NFS server, working directories and disk space |
//! | [`container`] | podman, docker, apptainer and enroot |
//! | [`isolation`] | the users of jobs, their sandboxes, and safe access to paths that users supply |
//! | [`node`] | inventory, health checks, prolog and epilog, metrics and cluster setup |
//! | [`rpc`] | the gRPC services: logs, `job exec`, workspace storage and `trainyard-run` |
//! | `sign_in` | credentials for the users and jobs of this host |
//! | [`process`] | the agent's child processes: shims and helpers |
//! | [`os`] | system calls, cgroups, clocks, users and the mount table |
//!
//! Everything that can hang (mounts, job directories, drivers, the user database) is accessed by a helper process with a deadline, never
//! by the agent itself.
//!
//! The agent never decides the outcome of a job, never keeps a task running without a valid lease, and never depends on the scheduler's
//! crates.

pub mod attempt;
pub mod config;
pub mod container;
pub mod daemon;
pub mod isolation;
pub mod launch;
pub mod layout;
pub mod node;
pub mod os;
pub mod process;
pub mod rpc;
pub mod session;
mod sign_in;
pub mod storage;
pub mod supervisor;
