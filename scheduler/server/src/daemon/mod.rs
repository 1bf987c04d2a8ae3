//! The life cycle of the daemon: joining, startup, reload and shutdown.

pub(crate) mod error;
pub mod join;
mod lost_data;
pub mod old_exports;
mod peer_runtime;
pub mod reload;
pub mod run;
