//! TODO

pub(crate) mod error;
pub mod join;
pub mod reload;
pub mod run;
