//! `trainyard file`: put, get, ls, rm. Accesses files on a workspace's storage without a local mount.
//!
//! In `STORAGE:PATH`, the storage is a share that the workspace binds or one of its file servers, and the path is relative to it.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use clap::{Args, Subcommand};
use trainyard_proto::v1::FileInfo;

use crate::args::scope::workspace;
use crate::args::{WorkspaceArg, YesArg};
use crate::context::Context;
use crate::error::Error;
use crate::output::console::confirm;
use crate::output::table::Table;
use crate::output::text::{bytes, time_of_seconds};
use crate::storage::client::Storage;
use crate::storage::progress::Progress;
use crate::storage::transfer::{Transfer, all};
use crate::storage::{local_files, pattern};

/// See the head of this file.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Upload files and directories to a storage; files that are already there are skipped
    Put(PutArgs),
    /// Download files and directories from a storage. Put patterns such as `runs/*/model.pt` in quotes
    Get(GetArgs),
    /// List the files in a storage
    Ls(LsArgs),
    /// Delete files from a storage
    Rm(RmArgs),
}

#[derive(Debug, Clone, Args)]
pub(crate) struct StorageArgs {
    #[command(flatten)]
    workspace: WorkspaceArg,
    /// Node through which to access the storage [default: any node that has the storage]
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
    place: StorageArgs,
    /// Local files and directories to upload
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Destination: a new name, or a directory if it ends with `/`
    #[arg(required = true, value_name = "STORAGE:PATH")]
    to: RemotePath,
}

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    place: StorageArgs,
    /// Files, directories or patterns to download
    #[arg(required = true, value_name = "STORAGE:PATH")]
    files: Vec<RemotePath>,
    /// Destination: a directory or a new name [default: the current directory]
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
    place: StorageArgs,
    /// Directory or file to list
    #[arg(value_name = "STORAGE:PATH")]
    directory: RemotePath,
    /// Also list the contents of subdirectories
    #[arg(short, long)]
    recursive: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RmArgs {
    #[command(flatten)]
    place: StorageArgs,
    /// Files to delete, or directories with `-r`
    #[arg(required = true, value_name = "STORAGE:PATH")]
    files: Vec<RemotePath>,
    /// Delete directories and their contents
    #[arg(short, long)]
    recursive: bool,
    #[command(flatten)]
    yes: YesArg,
}

/// Something on a storage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RemotePath {
    storage: String,
    path: String,
}

impl FromStr for RemotePath {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (storage, path) = text.split_once(':').unwrap_or((text, ""));
        if storage.is_empty() || storage.starts_with(['.', '/']) {
            return Err("expected STORAGE:PATH, such as datasets:train/part-1".to_owned());
        }
        Ok(Self {
            storage: storage.to_owned(),
            path: path.trim_start_matches('/').to_owned(),
        })
    }
}

impl std::fmt::Display for RemotePath {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.storage, self.path)
    }
}

impl StorageArgs {
    fn storage(&self, context: &Context, name: &str) -> Result<Storage, Error> {
        let workspace = workspace(&self.workspace)?.to_string();
        Ok(Storage::new(context.api()?, workspace, name, &self.node))
    }
}

/// Runs the command.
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
        let text = format!(
            "the destination of several files must be a directory: {}/",
            args.to
        );
        return Err(Error::usage(text));
    }
    let mut transfers = Vec::new();
    for file in &args.files {
        let name = match is_directory {
            true => format!("{}{}", args.to.path, local_files::name(file)?),
            false => args.to.path.clone(),
        };
        transfers.extend(local_files::files(file)?.into_iter().map(|found| Transfer {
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
            local_files::check_below(below)?;
        }
        if found.len() > 1 && !into && pattern::is_pattern(&file.path) {
            let text =
                format!("{file} matches several files, so `--to` must be an existing directory");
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
async fn find(storage: &Storage, wanted: &RemotePath) -> Result<Vec<(FileInfo, String)>, Error> {
    let path = wanted.path.trim_end_matches('/');
    let (base, rest) = pattern::split(path);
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
                Some(rest) => pattern::matches(rest, &file.name).then(|| file.name.clone())?,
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
        return Err(Error::failure(format!("{wanted}: no such file")));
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
        let remote = |text: &str| text.parse::<RemotePath>().map(|r| (r.storage, r.path));
        let found = |storage: &str, path: &str| Ok((storage.to_owned(), path.to_owned()));
        assert_eq!(remote("data:a/b"), found("data", "a/b"));
        assert_eq!(remote("acc/data:/a"), found("acc/data", "a"));
        assert_eq!(remote("data"), found("data", ""));
        for wrong in ["./data", "/data", ":a", ""] {
            assert!(remote(wrong).is_err(), "{wrong}");
        }
    }
}
