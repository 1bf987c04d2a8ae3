//! The replicated log, tested from outside: whole clusters in one thread, real threads, real disks.
//!
//! One program, so that it is linked once. Only `power_cut` stands beside it: it replaces functions
//! of the C library.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod busy;
mod common;
mod engine;
mod kill;
mod membership;
mod order;
mod owner;
mod rig;
mod snapshots;
mod store;
mod threads;
mod transfer;
