//! A FUSE file system for object stores, in which a closed file is stored.
//!
//! Programs read and write a local copy of each file, so they can seek, append and map it. `close`
//! and `fsync` return when the store has the copy. Only rapid appends and open logs are sent in
//! the background, and no delete or rename overtakes them.
//!
//! Requests name the version that they mean, so a read never mixes two, and an upload never
//! replaces another writer's changes unnoticed.

mod background;
mod bucket;
mod cache;
mod closer;
mod draft;
mod files;
mod fuse;
mod locks;
mod lookup;
mod names;
mod reading;
pub mod record;
mod rename;
mod store;
mod tree;
mod upload;

pub use bucket::Settings;
pub use fuse::serve;
pub use store::{Address, Client, Error, Service};

#[cfg(test)]
mod tests;
