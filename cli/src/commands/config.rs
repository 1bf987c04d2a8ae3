//! `trainyard config`: sets, shows and removes defaults. It must never write the client's
//! configuration file itself.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use serde_json::{Map, Value};
use toml::Table as Toml;
use trainyard_proto::v1::{ListExperimentsRequest, ListWorkspacesRequest};
use trainyard_runtime::daemon::atomic_file;
use trainyard_shared::names::check_id;

use crate::args::defaults::{self, KEYS, Key};
use crate::args::scope::{any_workspace, cluster_name};
use crate::args::{Format, WorkspaceArg};
use crate::context::Context;
use crate::error::{Error, FAILURE};
use crate::output::console::note;
use crate::output::table::Table;
use crate::output::text::{abbreviated_list, last_segment};
use crate::output::write;

/// How long `set` waits for the schedulers to confirm a name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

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
        logs\nhere        true if `trainyard run` implies --here\n\nFlags and environment variables such as TRAINYARD_WORKSPACE \
        override these defaults."
)]
pub(crate) struct SetArgs {
    #[command(flatten)]
    key: KeyArg,
    /// New value
    value: String,
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    match command {
        Command::Set(args) => {
            check(args.key.key, &args.value)?;
            let mut table = defaults::table()?;
            table.insert(args.key.key.name().to_owned(), args.value.as_str().into());
            store(&table)?;
            warn(context, args.key.key, &args.value).await;
            context
                .output()
                .only_value(&json!({args.key.key.name(): args.value}))?;
        }
        Command::Unset(args) => {
            let mut table = defaults::table()?;
            if table.remove(args.key.name()).is_some() {
                store(&table)?;
            }
            context
                .output()
                .only_value(&json!({args.key.name(): null}))?;
        }
        Command::Get(args) => match defaults::get(args.key)? {
            Some(value) => context
                .output()
                .text_or_value(&format!("{value}\n"), &json!({args.key.name(): value}))?,
            None if context.output().is_for_programs() => {
                return Err(
                    tonic::Status::not_found(format!("{} is not set", args.key.name())).into(),
                );
            }
            // Like `git config`, report a missing value only through the exit status.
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
        Key::Here => return defaults::switch(value).map(drop),
        Key::Logs => (!value.starts_with(['/', '$'])).then(|| {
            format!(
                "{value:?} is not an absolute path; start it with `/` or with an environment variable"
            )
        }),
    };
    wrong.map_or(Ok(()), |wrong| Err(Error::usage(wrong)))
}

/// Says why a new default may not work. It stays stored, because scripts set defaults offline, or
/// before they create the resources.
async fn warn(context: &Context, key: Key, value: &str) {
    if let Some(other) = key.of_environment().filter(|other| other != value) {
        note(&format!(
            "warning: {}={other} overrides this default; unset the variable",
            key.variable()
        ));
    }
    let lookup = async {
        warn_if_missing(context, key, value).await?;
        // The stored cluster now means a cluster of the new workspace.
        if key == Key::Workspace
            && let Some(cluster) = defaults::text(&defaults::table()?, Key::Cluster)
        {
            let _ = warn_if_missing(context, Key::Cluster, &cluster).await;
        }
        Ok::<(), Error>(())
    };
    let reason = match tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "no scheduler responded".to_owned(),
    };
    note(&format!(
        "warning: the default {} is now {value}, but the name could not be checked: {reason}",
        key.name()
    ));
}

async fn warn_if_missing(context: &Context, key: Key, value: &str) -> Result<(), Error> {
    let within = WorkspaceArg {
        workspace: Key::Workspace.of_environment(),
    };
    let names: Vec<String> = match key {
        Key::Logs | Key::Here => return Ok(()),
        Key::Workspace => {
            let all = context
                .api()?
                .list(ListWorkspacesRequest::default())
                .await?;
            all.into_iter().map(|workspace| workspace.name).collect()
        }
        Key::Experiment => {
            let request = ListExperimentsRequest {
                parent: any_workspace(&within)?,
                ..ListExperimentsRequest::default()
            };
            let all = context.api()?.list(request).await?;
            all.into_iter().map(|experiment| experiment.name).collect()
        }
        Key::Cluster => {
            let all = context
                .api()?
                .all_clusters(&any_workspace(&within)?)
                .await?;
            all.into_iter().map(|cluster| cluster.name).collect()
        }
    };
    let kind = key.name();
    for wanted in value.split(',') {
        let full = cluster_name(&within, wanted)
            .ok()
            .map(|name| name.to_string());
        if names
            .iter()
            .any(|name| last_segment(name) == wanted || Some(name) == full.as_ref())
        {
            continue;
        }
        let known = if names.is_empty() {
            String::new()
        } else {
            format!(" (you can see {})", abbreviated_list(&names, kind))
        };
        note(&if key == Key::Experiment {
            format!(
                "trainyard: the experiment {wanted} does not exist yet{known}; `trainyard run` will create it"
            )
        } else {
            format!(
                "warning: the default {kind} {wanted} does not exist, or you have no access to it{known}; create it, set another, or run \
                 `trainyard config unset {kind}`"
            )
        });
    }
    Ok(())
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
    let mut found = Vec::new();
    for key in KEYS {
        found.push((key, defaults::find(key)?));
    }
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
    fn an_invalid_value_is_refused_before_it_is_stored() {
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
