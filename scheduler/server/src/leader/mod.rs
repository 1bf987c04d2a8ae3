//! Work that only the leader does, for the length of one [`term`]: agent [`sessions`] and background [`loops`].

pub mod export;
pub mod loops;
pub mod power_hooks;
pub mod sessions;
pub mod term;
pub mod usage;
