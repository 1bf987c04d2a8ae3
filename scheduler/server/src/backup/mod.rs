//! What a scheduler needs to start on another host: the state, the keys and the settings.
//!
//! [`crate::services::backup`] streams a backup, and [`crate::admin::backup`] saves and restores
//! it.

pub(crate) mod capture;
pub mod file;
pub mod keys;
pub mod settings_transfer;
