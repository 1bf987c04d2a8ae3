//! TODO

pub(crate) mod job_file;
pub(crate) mod placeholders;
pub(crate) mod text_file;
