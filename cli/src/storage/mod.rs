//! Copies files to and from a workspace's storage, for `trainyard file`, `job file get` and `--context`.

pub(crate) mod client;
pub(crate) mod local_files;
pub(crate) mod pattern;
pub(crate) mod progress;
pub(crate) mod transfer;
