//! A FUSE file system for object stores, in which a closed file is stored.
//!
//! Programs read and write a local copy of each file, so they can seek, append and map it. `close`
//! and `fsync` return when the store has the copy. Every other change reaches the store before its
//! call returns.
//!
//! rclone speaks the stores' protocols. Its own mount cannot give these guarantees: with a cache it
//! uploads after `close` has returned and ignores `fsync`, and without one programs cannot seek.

mod bucket;
mod content;
mod files;
mod fuse;
mod locks;
pub mod messages;
mod names;
mod rclone;
pub mod record;
mod store;
mod tree;

pub use bucket::Settings;
pub use fuse::serve;
pub use rclone::{Rclone, SERVER_ARGUMENTS};

#[cfg(test)]
mod tests;
