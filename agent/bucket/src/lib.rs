//! A FUSE file system for object stores, in which a closed file is stored.
//!
//! Programs read and write a local copy of each file, so they can seek, append and map it. `close`
//! and `fsync` return when the store has the copy. Only open logs and TensorBoard's event files
//! are sent in the background. `open` asks the store for the current version.
//!
//! Requests name the version that they mean, so a read never mixes two, and an upload never
//! replaces another writer's changes unnoticed.

mod background;
mod bucket;
mod cache;
mod closer;
mod copies;
mod draft;
mod files;
mod fuse;
mod kept;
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
pub use cache::{Cache, FREE_PART};
pub use fuse::serve;
pub use store::{Address, Client, Error, Service};

#[cfg(test)]
mod tests;
