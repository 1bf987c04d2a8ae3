//! The default workspace, experiment and cluster that `trainyard config set` stores.
//!
//! They are in `defaults.toml`, next to the client configuration that `trainyard-scheduler init`
//! writes and other clients read. Flags and `TRAINYARD_*` environment variables override them. The
//! file is read only when a command needs a default, so a damaged file does not break other
//! commands.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use clap::ValueEnum;
use toml::{Table, Value};
use trainyard_runtime::client::discovery::{self, DEFAULTS_FILE};
use trainyard_runtime::client::site_file;

use crate::args::GlobalArgs;
use crate::error::Error;

/// The file's path, set once the flags are parsed. Unset in unit tests.
static PATH: OnceLock<PathBuf> = OnceLock::new();

/// What can have a default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Key {
    // Of all commands. (Not doc comments: clap would print a line for each value.)
    Workspace,
    // Of all commands, in the workspace above.
    Experiment,
    // Of new jobs.
    Cluster,
    // The directory on the nodes for the logs of `trainyard run`.
    Logs,
    // Whether `trainyard run` implies `--here`.
    Here,
}

/// In display order.
pub(crate) const KEYS: [Key; 5] = [
    Key::Workspace,
    Key::Experiment,
    Key::Cluster,
    Key::Logs,
    Key::Here,
];

impl Key {
    /// The key's name in the file.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Workspace => "workspace",
            Self::Experiment => "experiment",
            Self::Cluster => "cluster",
            Self::Logs => "logs",
            Self::Here => "here",
        }
    }

    /// The environment variable that overrides the file.
    pub(crate) fn variable(self) -> String {
        format!("TRAINYARD_{}", self.name().to_ascii_uppercase())
    }

    /// The environment variable's value, unless it is empty.
    pub(crate) fn of_environment(self) -> Option<String> {
        let value = std::env::var(self.variable()).ok();
        value.filter(|value| !value.is_empty())
    }
}

/// To be called once, with the flags of this run.
pub(crate) fn begin(global: &GlobalArgs) {
    let configuration = global.config.clone().or_else(discovery::config_path);
    if let Some(path) = configuration {
        let _ = PATH.set(path.with_file_name(DEFAULTS_FILE));
    }
}

pub(crate) fn path() -> Option<&'static Path> {
    PATH.get().map(PathBuf::as_path)
}

/// Reads the file. A missing file is empty.
pub(crate) fn table() -> Result<Table, Error> {
    path().map_or_else(|| Ok(Table::new()), read)
}

fn read(path: &Path) -> Result<Table, Error> {
    discovery::read_defaults(path).map_err(Error::failure)
}

/// The key's value from the environment, or else from the user's file, or else from the host's.
pub(crate) fn get(key: Key) -> Result<Option<String>, Error> {
    Ok(find(key)?.map(|(value, _)| value))
}

/// The key's value, and where it is set.
pub(crate) fn find(key: Key) -> Result<Option<(String, String)>, Error> {
    if let Some(value) = key.of_environment() {
        return Ok(Some((value, key.variable())));
    }
    // Whether the nodes see its directories is a property of the host.
    let of_host = path()
        .filter(|_| key == Key::Here)
        .map(|_| Path::new(site_file::DIR).join(DEFAULTS_FILE));
    for file in path()
        .into_iter()
        .chain(of_host.as_deref().filter(|file| file.exists()))
    {
        if let Some(value) = text(&read(file)?, key) {
            return Ok(Some((value, file.display().to_string())));
        }
    }
    Ok(None)
}

/// Parses the value of [`Key::Here`].
pub(crate) fn switch(value: &str) -> Result<bool, Error> {
    match value {
        "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        _ => Err(Error::usage(format!(
            "the setting `here` must be true or false, not {value:?}"
        ))),
    }
}

/// The default experiment. The stored one is ignored if `workspace` differs from the default
/// workspace.
pub(crate) fn experiment(workspace: Option<&str>) -> Result<Option<String>, Error> {
    let table = table()?;
    let fits = match (workspace, text(&table, Key::Workspace)) {
        (Some(named), Some(usual)) => named == usual,
        _ => true,
    };
    Ok(text(&table, Key::Experiment).filter(|_| fits))
}

/// The key's value in `table`, unless it is empty.
pub(crate) fn text(table: &Table, key: Key) -> Option<String> {
    match table.get(key.name())? {
        Value::String(text) if !text.is_empty() => Some(text.clone()),
        Value::Boolean(is_on) => Some(is_on.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_file_is_empty_and_a_damaged_one_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(DEFAULTS_FILE);
        assert_eq!(read(&path).unwrap(), Table::new());
        std::fs::write(&path, "workspace = 'w'\ncluster = ''\n").unwrap();
        let table = read(&path).unwrap();
        assert_eq!(text(&table, Key::Workspace).as_deref(), Some("w"));
        assert_eq!(text(&table, Key::Cluster), None);
        std::fs::write(&path, "workspace = ").unwrap();
        let error = read(&path).unwrap_err().to_string();
        assert!(
            error.contains("defaults.toml: ") && error.contains("line 1"),
            "{error}"
        );
    }
}
