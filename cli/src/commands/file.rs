//! `trainyard file`: put, get, ls, rm. Accesses files on a workspace's storage without a local
//! mount.
//!
//! In `STORAGE:PATH`, the storage is a share that the workspace binds or one of its file servers,
//! and the path is relative to it.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Args, Subcommand};
use tonic::Code;
use trainyard_proto::v1::FileInfo;
use trainyard_shared::text::file_name::decode;

use crate::api::errors::describe;
use crate::args::scope::{or_only_workspace, workspace};
use crate::args::{WorkspaceArg, YesArg};
use crate::context::Context;
use crate::error::Error;
use crate::output::console::confirm;
use crate::output::table::Table;
use crate::output::text::{bytes, time_of_seconds};
use crate::storage::client::Storage;
use crate::storage::download::download;
use crate::storage::selection::Selection;
use crate::storage::source::argument;
use crate::storage::tree::failed;
use crate::storage::{origin, pattern, upload};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Upload files and directories to a storage; files that are already there are skipped
    Put(PutArgs),
    /// Download files and directories from a storage. Put patterns such as `runs/*/model.pt` in
    /// quotes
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
    #[arg(required = true, value_name = "STORAGE:PATH", value_parser = remote_path())]
    to: RemotePath,
    /// Compare the contents of files even if their size and modification time are unchanged
    #[arg(long)]
    ignore_times: bool,
}

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    place: StorageArgs,
    /// Files, directories or patterns to download
    #[arg(required = true, value_name = "STORAGE:PATH", value_parser = remote_path())]
    files: Vec<RemotePath>,
    /// Destination: a directory, or a new name for one file or directory that is not a pattern
    /// [default: the current directory]
    #[arg(
        long,
        value_name = "PATH",
        default_value = ".",
        hide_default_value = true
    )]
    to: PathBuf,
    /// Download files even if their size and modification time are unchanged
    #[arg(long)]
    ignore_times: bool,
}

#[derive(Debug, Args)]
pub(crate) struct LsArgs {
    #[command(flatten)]
    place: StorageArgs,
    /// Directory or file to list
    #[arg(value_name = "STORAGE:PATH", value_parser = remote_path())]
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
    #[arg(required = true, value_name = "STORAGE:PATH", value_parser = remote_path())]
    files: Vec<RemotePath>,
    /// Delete directories and their contents
    #[arg(short, long)]
    recursive: bool,
    #[command(flatten)]
    yes: YesArg,
}

/// A parsed `STORAGE:PATH`.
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

/// Also accepts a path that is not UTF-8.
fn remote_path() -> impl TypedValueParser<Value = RemotePath> {
    OsStringValueParser::new().try_map(|word| argument(word).parse::<RemotePath>())
}

impl std::fmt::Display for RemotePath {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.storage, self.path)
    }
}

impl StorageArgs {
    async fn storage(&self, context: &Context, name: &str) -> Result<Storage, Error> {
        let workspace = workspace(&or_only_workspace(context, &self.workspace).await?)?.to_string();
        Ok(Storage::new(context.api()?, workspace, name, &self.node))
    }
}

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
    let storage = args.place.storage(context, &args.to.storage).await?;
    let is_directory = args.to.path.is_empty() || args.to.path.ends_with('/');
    if args.files.len() > 1 && !is_directory {
        let text = format!(
            "the destination of several files must be a directory: {}/",
            args.to
        );
        return Err(Error::usage(text));
    }
    refuse_equal_names(args.files.iter().filter_map(|file| name_of(file).ok()))?;
    let mut entries = upload::Entries::default();
    for file in &args.files {
        let mut remote = decode(&args.to.path);
        if is_directory {
            remote.push(name_of(file)?);
        }
        entries.add(file, &remote)?;
    }
    let files =
        upload::upload(&storage, &decode(&args.to.path), entries, args.ignore_times).await?;
    context
        .output()
        .only_value(&serde_json::json!({"files": files}))
}

/// Refuses sources of which one would replace another.
fn refuse_equal_names(names: impl Iterator<Item = PathBuf>) -> Result<(), Error> {
    let mut seen = std::collections::BTreeSet::new();
    let mut repeated = names.filter_map(|name| seen.replace(name));
    repeated.next().map_or(Ok(()), |name| {
        Err(Error::usage(format!(
            "two sources are named {}, so one would replace the other; copy them to different directories",
            name.display()
        )))
    })
}

/// The last component of a local path. For `.` and `..`, that is the name of the directory.
fn name_of(path: &Path) -> Result<PathBuf, Error> {
    if let Some(name) = path.file_name() {
        return Ok(name.into());
    }
    let whole = path.canonicalize().map_err(|error| failed(path, &error))?;
    let unnamed = || {
        Error::usage(format!(
            "{} has no name; give a destination name",
            path.display()
        ))
    };
    whole.file_name().map(PathBuf::from).ok_or_else(unnamed)
}

async fn get(context: &Context, args: GetArgs) -> Result<(), Error> {
    refuse_local_destination(context, &args).await?;
    let paths = args
        .files
        .iter()
        .map(|file| file.path.trim_end_matches('/'));
    let plain = paths.filter(|path| pattern::split(path).1.is_none());
    refuse_equal_names(plain.filter_map(|path| Some(decode(path).file_name()?.into())))?;
    let mut result = Ok(());
    for file in &args.files {
        match get_one(context, &args, file).await {
            Ok(()) => {}
            Err(Error::Interrupted) => return Err(Error::Interrupted),
            Err(error) => {
                if let Err(earlier) = std::mem::replace(&mut result, Err(error)) {
                    crate::output::console::note(&earlier.to_string());
                }
            }
        }
    }
    result
}

async fn get_one(context: &Context, args: &GetArgs, file: &RemotePath) -> Result<(), Error> {
    let is_directory = args.files.len() > 1 || args.to.to_string_lossy().ends_with('/');
    let storage = args.place.storage(context, &file.storage).await?;
    let path = file.path.trim_end_matches('/');
    let (base, rest) = pattern::split(path);
    let name = decode(path).file_name().map(PathBuf::from);
    let mut selection = Selection::default();
    let mut to = args.to.as_path();
    let found = match (rest, name) {
        (None, Some(mut name)) => {
            let origin = format!("{}/{}", storage.name(), path);
            let is_copy = !is_directory && (!to.is_dir() || origin::is_copy_of(to, &origin));
            if let (true, Some(parent), Some(new)) = (is_copy, to.parent(), to.file_name()) {
                (to, name) = (parent, new.into());
            }
            let found = selection.add_path(&storage, path, &name).await?;
            let copies_directory = selection.has_directory(&name);
            if is_copy && copies_directory && args.to.symlink_metadata().is_err() {
                let recorded = origin::create_copy_of(&args.to, &origin);
                if !recorded.map_err(|error| failed(&args.to, &error))? {
                    let text = format!(
                        "is on a file system without extended attributes, so the same command would copy into it next time; to \
                             update it, download '{}:{path}/*'",
                        file.storage
                    );
                    selection.warnings().add(&args.to, &text);
                }
            }
            found
        }
        // The matches keep their paths from the first wildcard on. The top of the storage has
        // no name, and stands for its contents.
        (rest, _) => {
            let rest = rest.as_deref().unwrap_or("*");
            selection
                .add_matches(&storage, &base, rest, Path::new(""))
                .await?
        }
    };
    if !found {
        return Err(Error::failure(format!("{file}: no such file")));
    }
    let files = download(&storage, selection, to, args.ignore_times).await?;
    context
        .output()
        .only_value(&serde_json::json!({"files": files}))
}

/// Refuses `file get SOURCE DESTINATION` before anything is downloaded: the destination would be
/// read as the name of a storage.
async fn refuse_local_destination(context: &Context, args: &GetArgs) -> Result<(), Error> {
    let [_, .., last] = &args.files[..] else {
        return Ok(());
    };
    if !last.path.is_empty() {
        return Ok(());
    }
    let storage = args.place.storage(context, &last.storage).await?;
    match storage.list("", false).await {
        Err(Error::Remote(status)) if status.code() == Code::FailedPrecondition => {
            Err(Error::failure(format!(
                "{}\nif {1} is the local destination, pass `--to {1}`",
                describe(&status),
                last.storage
            )))
        }
        _ => Ok(()),
    }
}

async fn ls(context: &Context, args: LsArgs) -> Result<(), Error> {
    let storage = args.place.storage(context, &args.directory.storage).await?;
    let path = args.directory.path.trim_end_matches('/');
    let files = storage.list(path, args.recursive).await?.into_readable();
    context.output().list(&files, table)
}

fn table(files: &[FileInfo]) -> String {
    let mut table = Table::new(&["NAME", ">SIZE", "MODIFIED"]);
    for file in files {
        let (name, size) = if file.is_directory {
            (format!("{}/", file.name), String::new())
        } else {
            (file.name.clone(), bytes(file.size_bytes))
        };
        table.row([name, size, time_of_seconds(file.modified_seconds)]);
    }
    table.render()
}

async fn rm(context: &Context, args: RmArgs) -> Result<(), Error> {
    let names: Vec<String> = args.files.iter().map(ToString::to_string).collect();
    let question = format!("Delete {}?", names.join(", "));
    if args.recursive {
        confirm(args.yes.yes, &question, "nothing was deleted")?;
    }
    for file in &args.files {
        let storage = args.place.storage(context, &file.storage).await?;
        let path = file.path.trim_end_matches('/');
        storage.delete(path, args.recursive).await?;
        context.output().deleted(&file.to_string())?;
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
