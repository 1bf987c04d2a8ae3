//! What other commands know about `trainyard dev`: where its storage is.

use std::path::Path;

/// A link next to its client configuration, which points to a directory that all nodes share.
pub(crate) const STORAGE_LINK: &str = "dev-storage";

/// The shared directory of `trainyard dev`, if this file is in its client directory.
pub(crate) fn storage(client_file: &Path) -> Option<String> {
    let link = client_file.with_file_name(STORAGE_LINK);
    let directory = std::fs::canonicalize(link).ok()?;
    directory.into_os_string().into_string().ok()
}
