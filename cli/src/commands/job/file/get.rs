//! `trainyard job file get`: downloads a job's files by name, directory or pattern. A file gets its final name only when it is complete.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::Args;
use trainyard_shared::text::file_name::decode;

use super::directory::{JobDirectoryArgs, below, members};
use crate::context::Context;
use crate::error::Error;
use crate::output::console::note;
use crate::output::text::last_segment;
use crate::storage::download::download;
use crate::storage::pattern;
use crate::storage::selection::Selection;
use crate::storage::source::{JobDirectory, argument};

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    place: JobDirectoryArgs,
    /// Files, directories, or quoted patterns such as `checkpoints/*/model.pt` [default: all]
    #[arg(value_name = "FILE")]
    files: Vec<OsString>,
    /// Local directory to download to; each job of an array gets a subdirectory [default: the current directory]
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
    let mut asked: Vec<String> = args
        .files
        .into_iter()
        .map(|it| below(&argument(it)))
        .collect();
    if asked.is_empty() {
        asked.push(String::new());
    }
    let mut job = args.place.select(context).await?;
    let members = members(&job.api, &job.top.name).await?;
    if members.is_empty() {
        return get(&job, &asked, &args.to).await;
    }
    let mut failed = 0;
    for member in &members {
        job.top.name.clone_from(member);
        match get(&job, &asked, &args.to.join(last_segment(member))).await {
            Ok(()) => {}
            Err(Error::Interrupted) => return Err(Error::Interrupted),
            Err(error) => {
                note(&format!("{}: {error}", last_segment(member)));
                failed += 1;
            }
        }
    }
    match failed {
        0 => Ok(()),
        _ => Err(Error::failure(format!(
            "the files of {failed} of the array's {} jobs were not downloaded",
            members.len()
        ))),
    }
}

/// Downloads the files of one job.
async fn get(job: &JobDirectory, asked: &[String], to: &Path) -> Result<(), Error> {
    let name = &job.top.name;
    let mut selection = Selection::default();
    let mut found = false;
    for wanted in asked {
        let (base, rest) = pattern::split(if wanted.is_empty() { "*" } else { wanted });
        let local = decode(&base);
        found |= match rest {
            Some(rest) => selection.add_matches(job, &base, &rest, &local).await?,
            None if selection.add_path(job, &base, &local).await? => true,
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
    download(job, selection, to).await
}
