//! The agent with real shims, helpers, files and sockets, in temporary directories.
//!
//! One binary, so that it is linked once. Nothing here needs root, a network or another machine.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
#![allow(clippy::disallowed_methods)] // These tests start shims directly.

mod attempts;
mod attended;
mod bounds;
mod copier;
mod daemon;
mod device_filter;
mod disks;
mod exports;
mod faults;
mod files;
mod forks;
mod gangs;
mod guard;
mod hooks;
mod metrics;
mod node;
mod node_guard;
mod ownership;
mod scheduler;
mod seclusion;
mod sessions;
mod setup;
mod shim;
mod shim_logs;
mod shim_signals;
mod slurm_shim;
mod stop;
mod stop_scripts;
mod survival;
mod timing;
mod torch;
mod volumes;
