//! `trainyard config`: sets, shows and takes away what commands need not be told each time. Must never write the client's configuration
//! itself.

use clap::{Args, Subcommand};
use serde_json::{Map, Value};
use toml::Table as Toml;
use trainyard_shared::daemon::atomic_file;
use trainyard_shared::names::check_id;

use crate::context::Context;
use crate::args::defaults::{self, KEYS, Key};
use crate::error::{Error, FAILURE};
use crate::args::Format;
use crate::output::write;
use crate::output::table::Table;

/// See the head of this file.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Set a default, such as `workspace demo`
    Set(SetArgs),
    /// Print a default
    Get(KeyArg),
    /// Take a default away
    Unset(KeyArg),
    /// List the defaults, and where each comes from
    List,
}

#[derive(Debug, Args)]
pub(crate) struct KeyArg {
    /// Which one
    #[arg(value_enum)]
    key: Key,
}

#[derive(Debug, Args)]
#[command(
    after_help = "workspace   of all commands\nexperiment  of all commands; `trainyard run` makes it if need be\ncluster     of new \
                  jobs\nlogs        directory of the nodes below which `trainyard run` keeps what jobs print\n\nFlags and the \
                  variables TRAINYARD_WORKSPACE, TRAINYARD_EXPERIMENT, TRAINYARD_CLUSTER and TRAINYARD_LOGS go before these."
)]
pub(crate) struct SetArgs {
    #[command(flatten)]
    key: KeyArg,
    /// Its value
    value: String,
}

/// Does what the command says.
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
                "{value:?} is no directory that every node would find; begin with `/` or with a variable"
            )
        }),
    };
    wrong.map_or(Ok(()), |wrong| Err(Error::usage(wrong)))
}

fn store(table: &Toml) -> Result<(), Error> {
    let Some(path) = defaults::path() else {
        return Err(Error::failure(
            "there is no home directory to keep defaults in; pass `--config FILE`, beside which they go",
        ));
    };
    let failed = |error: std::io::Error| {
        Error::failure(format!(
            "cannot write {}: {error}; variables such as TRAINYARD_WORKSPACE do the same",
            path.display()
        ))
    };
    if let Some(folder) = path.parent() {
        std::fs::create_dir_all(folder).map_err(failed)?;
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
