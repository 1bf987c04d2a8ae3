//! Access to the operating system: clocks, users, processes, cgroups, mounts, network, files and
//! the service manager.
//!
//! Knows nothing about jobs and attempts.

pub mod allocation;
mod bpf;
pub mod clock;
pub mod confinement;
pub mod controllers;
pub mod delegation;
pub mod device_filter;
pub mod driver_libraries;
pub(crate) mod file;
pub mod image;
pub mod inotify;
pub(crate) mod libcuda;
pub mod machine;
pub(crate) mod mountinfo;
pub mod network;
pub mod numa;
pub mod processes;
pub mod removal;
pub(crate) mod sys;
pub mod systemd;
pub(crate) mod terminal;
pub mod user;
