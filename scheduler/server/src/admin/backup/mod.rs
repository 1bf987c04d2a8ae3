//! Backups: the file and the keys in it, the service that streams it, and the commands that keep and restore backups.

pub mod file;
pub mod keys;
pub mod restore_here;
pub mod restore_new;
pub mod save;
