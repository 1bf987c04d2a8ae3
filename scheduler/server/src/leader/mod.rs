//! TODO

pub mod export;
pub mod loops;
pub mod power_hooks;
pub mod sessions;
pub mod term;
