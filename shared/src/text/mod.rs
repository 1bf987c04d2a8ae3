//! Parsing and formatting of text: durations, times, names, signals and JSON.

pub mod duration;
pub mod escape;
pub mod json;
pub(crate) mod reflect;
pub mod short_names;
pub mod shorten;
pub mod signals;
pub mod time;
