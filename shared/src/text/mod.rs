//! Parsing and formatting of text.
//!
//! Each kind of value that users write has one parser here, so that every flag, file and API
//! accepts the same forms: [`duration`], [`time`], [`size`], [`token`], [`hex`], and whole text
//! files in [`mod@file`].

pub mod duration;
pub mod env_file;
pub mod escape;
pub mod file;
pub mod file_name;
pub mod json;
pub mod lookalikes;
pub mod plural;
pub(crate) mod reflect;
pub mod search;
pub mod short_names;
pub mod shorten;
pub mod signals;
pub mod size;
pub mod time;
pub mod token;
pub mod yaml;
