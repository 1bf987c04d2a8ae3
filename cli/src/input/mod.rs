//! Reads the files that users write: job, cluster and file server definitions.

pub(crate) mod job_file;
pub(crate) mod placeholders;

use std::path::Path;

/// Reads a settings file that a user may have saved as UTF-8 or UTF-16, with or without a byte order mark.
pub(crate) fn read_text(path: &Path) -> std::io::Result<String> {
    trainyard_shared::text::file::read(std::fs::File::open(path)?, usize::MAX)
}
