//! Test rigs for whole Trainyard clusters: real daemons on hosts that the kernel isolates from each
//! other.
//!
//! - [`hosts`] creates the hosts: network namespaces on one bridge, user-mode-linux machines, an
//!   NFS server.
//! - [`cluster`] starts schedulers and agents on them.
//! - [`browser`] uses a cluster's dashboard as a user would.
//! - [`robustness`] injects faults into schedulers and checks what clients observed.
//!
//! Everything that a rig starts runs in PID namespaces that end with the rig, even if the test is
//! killed: no process, mount or network link outlives its test. A rig must never touch the
//! machine's network namespace or kill a process by name. The rigs need root and the packages that
//! `tests/setup/packages` installs.

pub mod browser;
pub mod cluster;
mod error;
pub mod hosts;
mod process;
pub mod robustness;

pub use error::{Result, RigError};
pub use process::{Daemon, output, wait_until};
