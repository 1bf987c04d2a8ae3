//! This scheduler's copy of the replicated state: applying commands, notifying readers, and comparing itself with the other schedulers.

pub mod changes;
pub mod clock;
pub mod clock_trust;
pub mod events;
pub mod feature_level;
pub mod peers;
pub mod site_settings;
pub mod state_machine;
