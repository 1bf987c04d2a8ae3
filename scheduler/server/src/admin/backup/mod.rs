//! Backups: the file format, and the commands that save and restore backups. [`crate::services::backup`] streams the file.

pub mod file;
pub mod keys;
pub mod restore_here;
pub mod restore_new;
pub mod save;
