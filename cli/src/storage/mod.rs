//! TODO

pub(crate) mod client;
pub(crate) mod local_files;
pub(crate) mod pattern;
pub(crate) mod progress;
pub(crate) mod transfer;
