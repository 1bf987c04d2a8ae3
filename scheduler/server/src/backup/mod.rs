//! Backups: the file and the keys in it, the service that streams it, and the commands that keep and restore backups.

pub mod file;
pub mod keep;
pub mod keys;
pub mod recover;
pub mod restore;
pub mod service;
