//! TODO

pub mod authority;
pub mod certificates;
pub mod secrets;
