//! `trainyard job file get`: downloads a job's files by name, directory or pattern. A file gets its final name only when it is complete.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use trainyard_shared::text::file_name::decode;

use super::directory::{JobDirectoryArgs, below};
use crate::context::Context;
use crate::error::Error;
use crate::storage::download::download;
use crate::storage::pattern;
use crate::storage::selection::Selection;
use crate::storage::source::argument;

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    place: JobDirectoryArgs,
    /// Files, directories, or quoted patterns such as `checkpoints/*/model.pt` [default: all]
    #[arg(value_name = "FILE")]
    files: Vec<OsString>,
    /// Local directory to download to [default: the current directory]
    #[arg(
        long,
        value_name = "DIR",
        default_value = ".",
        hide_default_value = true
    )]
    to: PathBuf,
}

/// Runs the command.
pub(crate) async fn run(context: &Context, args: GetArgs) -> Result<(), Error> {
    let job = args.place.directory(context).await?;
    let name = &job.top.name;
    let mut asked: Vec<String> = args
        .files
        .into_iter()
        .map(|it| below(&argument(it)))
        .collect();
    if asked.is_empty() {
        asked.push(String::new());
    }
    let mut selection = Selection::default();
    let mut found = false;
    for wanted in &asked {
        let (base, rest) = pattern::split(if wanted.is_empty() { "*" } else { wanted });
        let local = decode(&base);
        found |= match rest {
            Some(rest) => selection.add_matches(&job, &base, &rest, &local).await?,
            None if selection.add_path(&job, &base, &local).await? => true,
            None => {
                let text = format!("{name} has no file {wanted} in this directory");
                return Err(Error::failure(text));
            }
        };
    }
    if !found {
        let text = format!("{name} has no matching files in this directory");
        return Err(Error::failure(text));
    }
    download(&job, selection, &args.to).await
}
