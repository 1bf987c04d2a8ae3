//! This scheduler's copy of the replicated state: it applies commands and notifies readers.

pub mod changes;
pub mod clock;
pub mod clock_trust;
pub mod digest;
pub mod events;
pub mod feature_level;
pub mod state_machine;
