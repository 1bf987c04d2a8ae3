//! TODO

pub mod backup;
pub mod init;
pub mod settings_transfer;
pub mod setup;
