//! What other commands know about `trainyard dev`: where its client configuration and its storage are.

use std::path::{Path, PathBuf};

use trainyard_shared::client::ConfigFile;

/// The client configuration, relative to the data directory.
const CLIENT_CONFIG: &str = "clients/admin/config.toml";
/// A link next to that configuration, which points to a directory that all nodes share.
pub(crate) const STORAGE_LINK: &str = "dev-storage";

/// The default data directory. For root it is one that other users may pass through, since tasks do not run as root.
pub(crate) fn default_data() -> Option<PathBuf> {
    if nix::unistd::geteuid().is_root() {
        return Some(PathBuf::from("/var/lib/trainyard-dev"));
    }
    let base = variable("XDG_DATA_HOME").or_else(|| Some(variable("HOME")?.join(".local/share")));
    Some(base?.join("trainyard/dev"))
}

fn variable(name: &str) -> Option<PathBuf> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty());
    value.map(PathBuf::from)
}

/// The client configuration to use without `--config`: the user's own or, if they have none, that of `trainyard dev`.
pub(crate) fn config_path() -> Option<PathBuf> {
    let own = ConfigFile::default_path();
    let is_missing = |path: &PathBuf| matches!(path.try_exists(), Ok(false));
    if variable("TRAINYARD_CONFIG").is_some() || !own.as_ref().is_none_or(is_missing) {
        return own;
    }
    // Users who name their schedulers in the environment keep their defaults next to the missing file.
    if variable("TRAINYARD_SERVERS").is_some() {
        return own;
    }
    let dev = default_data().map(|data| data.join(CLIENT_CONFIG));
    dev.filter(|path| path.exists()).or(own)
}

/// The shared directory of `trainyard dev`, if this file is in its client directory.
pub(crate) fn storage(client_file: &Path) -> Option<String> {
    let link = client_file.with_file_name(STORAGE_LINK);
    let directory = std::fs::canonicalize(link).ok()?;
    directory.into_os_string().into_string().ok()
}
