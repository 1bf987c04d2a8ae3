//! `trainyard config`: sets, shows and removes defaults. It must never write the client's configuration file itself.

use clap::{Args, Subcommand};
use serde_json::{Map, Value};
use toml::Table as Toml;
use trainyard_shared::daemon::atomic_file;
use trainyard_shared::names::check_id;

use crate::args::Format;
use crate::args::defaults::{self, KEYS, Key};
use crate::context::Context;
use crate::error::{Error, FAILURE};
use crate::output::table::Table;
use crate::output::write;

/// See the head of this file.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Set a default, for example `trainyard config set workspace demo`
    Set(SetArgs),
    /// Print the value of a default
    Get(KeyArg),
    /// Remove a default
    Unset(KeyArg),
    /// List the defaults and where each one is set
    List,
}

#[derive(Debug, Args)]
pub(crate) struct KeyArg {
    /// Name of the default
    #[arg(value_enum)]
    key: Key,
}

#[derive(Debug, Args)]
#[command(
    after_help = "workspace   workspace for all commands\nexperiment  experiment for all commands; `trainyard run` creates it if \
        needed\ncluster     cluster for new jobs\nlogs        directory on the nodes under which `trainyard run` stores job \
        logs\n\nFlags and the environment variables TRAINYARD_WORKSPACE, TRAINYARD_EXPERIMENT, TRAINYARD_CLUSTER and TRAINYARD_LOGS \
        override these defaults."
)]
pub(crate) struct SetArgs {
    #[command(flatten)]
    key: KeyArg,
    /// New value
    value: String,
}

/// Runs the command.
pub(crate) fn run(context: &Context, command: Command) -> Result<u8, Error> {
    match command {
        Command::Set(args) => {
            check(args.key.key, &args.value)?;
            let mut table = defaults::table()?;
            table.insert(args.key.key.name().to_owned(), args.value.into());
            store(&table)?;
        }
        Command::Unset(args) => {
            let mut table = defaults::table()?;
            if table.remove(args.key.name()).is_some() {
                store(&table)?;
            }
        }
        Command::Get(args) => match defaults::get(args.key)? {
            Some(value) => write(&format!("{value}\n"))?,
            // As `git config` does: a script asks for the status.
            None => return Ok(FAILURE),
        },
        Command::List => list(context)?,
    }
    Ok(0)
}

fn check(key: Key, value: &str) -> Result<(), Error> {
    let wrong = match key {
        // Names as tables show them hold a slash.
        Key::Cluster if value.contains('/') => None,
        Key::Workspace | Key::Experiment | Key::Cluster => check_id(key.name(), value)
            .err()
            .map(|error| error.to_string()),
        Key::Logs => (!value.starts_with(['/', '$'])).then(|| {
            format!(
                "{value:?} is not an absolute path; start it with `/` or with an environment variable"
            )
        }),
    };
    wrong.map_or(Ok(()), |wrong| Err(Error::usage(wrong)))
}

fn store(table: &Toml) -> Result<(), Error> {
    let Some(path) = defaults::path() else {
        return Err(Error::failure(
            "there is no home directory to store defaults in; pass `--config FILE` to store them next to that file",
        ));
    };
    let failed = |error: std::io::Error| {
        Error::failure(format!(
            "cannot write {}: {error}; use environment variables such as TRAINYARD_WORKSPACE instead",
            path.display()
        ))
    };
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).map_err(failed)?;
    }
    atomic_file::replace(path, table.to_string().as_bytes(), 0o644).map_err(failed)
}

fn list(context: &Context) -> Result<(), Error> {
    let table = defaults::table()?;
    let file = defaults::path().map_or_else(String::new, |path| path.display().to_string());
    let found = KEYS.map(|key| {
        let variable = key.of_environment().map(|value| (value, key.variable()));
        let stored = || defaults::text(&table, key).map(|value| (value, file.clone()));
        (key, variable.or_else(stored))
    });
    let output = context.output();
    match output.format() {
        Format::Table => {
            let mut table = Table::new(&["KEY", "VALUE", "FROM"]);
            for (key, value) in found {
                let (value, from) = value.unwrap_or_default();
                table.row([key.name().to_owned(), value, from]);
            }
            write(&table.render())
        }
        Format::Name => write(&KEYS.map(|key| format!("{}\n", key.name())).concat()),
        Format::Json | Format::Yaml => {
            let found = found.into_iter();
            let set = found.filter_map(|(key, value)| Some((key.name().to_owned(), value?.0)));
            let set: Map<String, Value> = set.map(|(key, value)| (key, value.into())).collect();
            output.value(&set.into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_a_value_is_refused_before_it_is_stored() {
        for (key, value, is_good) in [
            (Key::Workspace, "demo", true),
            (Key::Workspace, "two words", false),
            (Key::Cluster, "other/gpu", true),
            (Key::Logs, "/srv/logs", true),
            (Key::Logs, "logs", false),
        ] {
            assert_eq!(check(key, value).is_ok(), is_good, "{value}");
        }
    }
}
