//! The part of `apply::replay` that lower layers need. It is frozen too.

pub(crate) mod agents;
mod features;
pub(crate) mod tables;
pub(crate) mod wording;
