//! TODO

pub mod clocks;
pub mod deadlines;
pub(crate) mod desired;
pub mod fence;
pub mod identity;
pub mod load;
pub mod power;
pub mod remarks;
pub mod sessions;
