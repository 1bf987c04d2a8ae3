//! `trainyard file`: put, get, ls, rm: files on the storage of a workspace, without a mount on this machine.
//!
//! `STORAGE:PATH` names them: a share that the workspace binds or one of its file servers, and a path below it.


use std::path::{Path, PathBuf};
use std::str::FromStr;

use clap::{Args, Subcommand};
use trainyard_proto::v1::FileInfo;

use crate::output::console::confirm;
use crate::context::Context;
use crate::error::Error;
use crate::args::{WorkspaceArg, YesArg};
use crate::args::scope::workspace;
use crate::output::table::Table;
use crate::output::text::{bytes, time_of_seconds};
use crate::storage::progress::Progress;
use crate::storage::client::Storage;
use crate::storage::transfer::{Transfer, all};

/// See the head of this file.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Copy files and directories to a storage. What is there already is not sent again
    Put(PutArgs),
    /// Copy files and directories from a storage. Patterns such as `runs/*/model.pt` are taken in quotes
    Get(GetArgs),
    /// List what is in a storage
    Ls(LsArgs),
    /// Delete from a storage
    Rm(RmArgs),
}

#[derive(Debug, Clone, Args)]
pub(crate) struct WhereArgs {
    #[command(flatten)]
    workspace: WorkspaceArg,
    /// Node that does it [default: one that has the storage]
    #[arg(
        long,
        value_name = "NODE",
        default_value = "",
        hide_default_value = true
    )]
    node: String,
}

#[derive(Debug, Args)]
pub(crate) struct PutArgs {
    #[command(flatten)]
    place: WhereArgs,
    /// Files and directories of this machine
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Where to: a new name, or a directory if it ends with `/`
    #[arg(required = true, value_name = "STORAGE:PATH")]
    to: Remote,
}

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    place: WhereArgs,
    /// Files, directories and patterns
    #[arg(required = true, value_name = "STORAGE:PATH")]
    files: Vec<Remote>,
    /// Where to: a directory, or a new name [default: this directory]
    #[arg(
        long,
        value_name = "PATH",
        default_value = ".",
        hide_default_value = true
    )]
    to: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct LsArgs {
    #[command(flatten)]
    place: WhereArgs,
    /// What to list
    #[arg(value_name = "STORAGE:PATH")]
    directory: Remote,
    /// With all that is in directories below
    #[arg(short, long)]
    recursive: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RmArgs {
    #[command(flatten)]
    place: WhereArgs,
    /// Files, and directories with `-r`
    #[arg(required = true, value_name = "STORAGE:PATH")]
    files: Vec<Remote>,
    /// Directories with all that is in them
    #[arg(short, long)]
    recursive: bool,
    #[command(flatten)]
    yes: YesArg,
}

/// Something on a storage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Remote {
    storage: String,
    path: String,
}

impl FromStr for Remote {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (storage, path) = text.split_once(':').unwrap_or((text, ""));
        if storage.is_empty() || storage.starts_with(['.', '/']) {
            return Err("must be STORAGE:PATH, such as datasets:train/part-1".to_owned());
        }
        Ok(Self {
            storage: storage.to_owned(),
            path: path.trim_start_matches('/').to_owned(),
        })
    }
}

impl std::fmt::Display for Remote {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.storage, self.path)
    }
}

impl WhereArgs {
    fn storage(&self, context: &Context, name: &str) -> Result<Storage, Error> {
        let workspace = workspace(&self.workspace)?.to_string();
        Ok(Storage::new(context.api()?, workspace, name, &self.node))
    }
}

/// Does what the command says.
pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    match command {
        Command::Put(args) => put(context, args).await?,
        Command::Get(args) => get(context, args).await?,
        Command::Ls(args) => ls(context, args).await?,
        Command::Rm(args) => rm(context, args).await?,
    }
    Ok(0)
}

async fn put(context: &Context, args: PutArgs) -> Result<(), Error> {
    let storage = args.place.storage(context, &args.to.storage)?;
    let is_directory = args.to.path.is_empty() || args.to.path.ends_with('/');
    if args.files.len() > 1 && !is_directory {
        let text = format!("several files need a directory to go to: {}/", args.to);
        return Err(Error::usage(text));
    }
    let mut transfers = Vec::new();
    for file in &args.files {
        let name = match is_directory {
            true => format!("{}{}", args.to.path, crate::storage::local_files::name(file)?),
            false => args.to.path.clone(),
        };
        transfers.extend(crate::storage::local_files::files(file)?.into_iter().map(|found| Transfer {
            remote: join(&name, &found.below),
            size: found.size,
            local: found.path,
        }));
    }
    all(
        &storage,
        transfers,
        Progress::begin("sent"),
        |storage, transfer, progress| {
            Box::pin(async move {
                storage
                    .put(&transfer.local, &transfer.remote, &progress)
                    .await
            })
        },
    )
    .await
}

async fn get(context: &Context, args: GetArgs) -> Result<(), Error> {
    let into = args.to.is_dir() || args.to.to_string_lossy().ends_with('/');
    for file in &args.files {
        let storage = args.place.storage(context, &file.storage)?;
        let found = find(&storage, file).await?;
        for (_, below) in &found {
            crate::storage::local_files::check_below(below)?;
        }
        if found.len() > 1 && !into && crate::storage::pattern::is_pattern(&file.path) {
            let text =
                format!("{file} stands for several; `--to` must be a directory that is there");
            return Err(Error::usage(text));
        }
        let transfers = found.into_iter().map(|(file, below)| {
            let local = match into {
                true => args.to.join(below),
                // The directory itself, or the file, gets the new name.
                false => match Path::new(&below).components().skip(1).collect::<PathBuf>() {
                    rest if rest.as_os_str().is_empty() => args.to.clone(),
                    rest => args.to.join(rest),
                },
            };
            Transfer {
                remote: file.name,
                size: file.size_bytes,
                local,
            }
        });
        let transfers = transfers.collect();
        all(
            &storage,
            transfers,
            Progress::begin("received"),
            |storage, transfer, progress| {
                Box::pin(async move {
                    storage
                        .get(&transfer.remote, &transfer.local, &progress)
                        .await
                })
            },
        )
        .await?;
    }
    Ok(())
}

/// The files that a name stands for, with whole paths; and where each goes below the place that they are copied to.
async fn find(storage: &Storage, wanted: &Remote) -> Result<Vec<(FileInfo, String)>, Error> {
    let path = wanted.path.trim_end_matches('/');
    let (base, rest) = crate::storage::pattern::split(path);
    let listed = storage.list(&base, true).await?;
    let name = base.rsplit('/').next().unwrap_or_default().to_owned();
    let looks_like_one = matches!(&listed[..], [one] if !one.is_directory && one.name == name);
    // So does a directory whose only file has the name of the directory.
    let is_file = looks_like_one && !storage.has(&join(&base, &name)).await?;
    let files = listed.into_iter().filter(|file| !file.is_directory);
    let found: Vec<_> = files
        .filter_map(|mut file| {
            let below = match &rest {
                // What stands for several keeps the part that tells them apart.
                Some(rest) => crate::storage::pattern::matches(rest, &file.name).then(|| file.name.clone())?,
                None if is_file => name.clone(),
                None => join(&name, &file.name),
            };
            file.name = match is_file {
                true => base.clone(),
                false => join(&base, &file.name),
            };
            Some((file, below))
        })
        .collect();
    if found.is_empty() {
        return Err(Error::failure(format!("{wanted}: no file is there")));
    }
    Ok(found)
}

fn join(above: &str, below: &str) -> String {
    match (above.trim_end_matches('/'), below) {
        ("", below) => below.to_owned(),
        (above, "") => above.to_owned(),
        (above, below) => format!("{above}/{below}"),
    }
}

async fn ls(context: &Context, args: LsArgs) -> Result<(), Error> {
    let storage = args.place.storage(context, &args.directory.storage)?;
    let path = args.directory.path.trim_end_matches('/');
    let files = storage.list(path, args.recursive).await?;
    context.output().list(&files, table)
}

fn table(files: &[FileInfo]) -> String {
    let mut table = Table::new(&["NAME", ">SIZE", "MODIFIED"]);
    for file in files {
        let (name, size) = match file.is_directory {
            true => (format!("{}/", file.name), String::new()),
            false => (file.name.clone(), bytes(file.size_bytes)),
        };
        table.row([name, size, time_of_seconds(file.modified_seconds)]);
    }
    table.render()
}

async fn rm(context: &Context, args: RmArgs) -> Result<(), Error> {
    let names: Vec<String> = args.files.iter().map(ToString::to_string).collect();
    let question = format!("Delete {}?", names.join(", "));
    if args.recursive && !confirm(args.yes.yes, &question)? {
        return Err(Error::failure("nothing was deleted"));
    }
    for file in &args.files {
        let storage = args.place.storage(context, &file.storage)?;
        let path = file.path.trim_end_matches('/');
        storage.delete(path, args.recursive).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_on_a_storage_has_its_name_before_the_colon() {
        let remote = |text: &str| text.parse::<Remote>().map(|r| (r.storage, r.path));
        let found = |storage: &str, path: &str| Ok((storage.to_owned(), path.to_owned()));
        assert_eq!(remote("data:a/b"), found("data", "a/b"));
        assert_eq!(remote("acc/data:/a"), found("acc/data", "a"));
        assert_eq!(remote("data"), found("data", ""));
        for wrong in ["./data", "/data", ":a", ""] {
            assert!(remote(wrong).is_err(), "{wrong}");
        }
    }
}
