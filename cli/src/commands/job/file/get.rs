//! `trainyard job file get`: downloads a job's files by name, directory or pattern. A file gets its
//! final name only when it is complete.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::{Value, json};
use trainyard_proto::v1::Job;
use trainyard_shared::job::accessors::{array_number, array_of, split_number};
use trainyard_shared::text::file_name::decode;

use super::directory::{JobDirectoryArgs, below, members, result_directories};
use crate::api::errors::is_not_found;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::note;
use crate::output::ordered;
use crate::output::text::last_segment;
use crate::storage::download::download;
use crate::storage::pattern;
use crate::storage::selection::Selection;
use crate::storage::source::{JobDirectory, argument, join};
use crate::wait::interruptible;

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    place: JobDirectoryArgs,
    /// Files, directories, or quoted patterns such as `checkpoints/*/model.pt` [default: all]
    #[arg(value_name = "FILE")]
    files: Vec<OsString>,
    /// Local directory to download to; each job of an array gets a subdirectory [default: the
    /// current directory]
    #[arg(
        long,
        value_name = "DIR",
        default_value = ".",
        hide_default_value = true
    )]
    to: PathBuf,
    /// Download files even if their size and modification time are unchanged
    #[arg(long)]
    ignore_times: bool,
}

pub(crate) async fn run(context: &Context, args: GetArgs) -> Result<(), Error> {
    let mut asked: Vec<String> = args
        .files
        .into_iter()
        .map(|it| below(&argument(it)))
        .collect();
    let may_search = !asked.is_empty() && args.place.directory_id.is_none();
    if asked.is_empty() {
        asked.push(String::new());
    }
    let job = args.place.select(context).await?;
    let members = members(&job.api, &job.top.name).await?;
    let Some(first) = members
        .iter()
        .find(|member| !member.attempts.is_empty())
        .or(members.first())
    else {
        let (directory, selection) = find(&job, &asked, may_search).await?;
        mention_directory(&job.top.name, &job, &directory);
        let files = download(&directory, selection, &args.to, args.ignore_times).await?;
        return context
            .output()
            .only_value(&copied(&job.top.name, &args.to, files));
    };
    let of_member = |directory: &JobDirectory, member: &Job| {
        let mut directory = directory.clone();
        directory.top.name.clone_from(&member.name);
        directory
    };
    // The jobs of a sweep have their results in the same directory, so that is tried first.
    let mut usual = None;
    if may_search && let Ok((directory, _)) = find(&of_member(&job, first), &asked, true).await {
        mention_directory(&job.top.name, &job, &directory);
        usual = Some(directory);
    }
    let visit = async |member: &Job| {
        let likely = usual.as_ref().map(|usual| of_member(usual, member));
        let (directory, selection) = if let Some(likely) = likely
            && let Ok(Ok(selection)) = select(&likely, &asked).await
        {
            (likely, selection)
        } else {
            let found = find(&of_member(&job, member), &asked, may_search).await?;
            mention_directory(&member.name, &job, &found.0);
            found
        };
        let (id, to) = (
            last_segment(&member.name),
            args.to.join(subdirectory(member)),
        );
        let files = download(&directory, selection.of_job(id), &to, args.ignore_times).await?;
        Ok(copied(&member.name, &to, files))
    };
    let (mut failed, mut copies) = (0, Vec::new());
    let conclude = |member: &Job, result| {
        match result {
            Ok(copy) => copies.push(copy),
            Err(Error::Interrupted) => return Err(Error::Interrupted),
            Err(error) => {
                note(&format!("{}: {error}", last_segment(&member.name)));
                failed += 1;
            }
        }
        Ok(())
    };
    interruptible(ordered::each(&members, visit, conclude)).await?;
    context.output().only_value(&copies.into())?;
    match failed {
        0 => Ok(()),
        _ => Err(Error::failure(format!(
            "the files of {failed} of the array's {} jobs were not downloaded",
            members.len()
        ))),
    }
}

/// `lr-7` for that job of a sweep. Without the numbers that `--new` and `--continue` add, a script
/// finds the results of each round in the same place.
fn subdirectory(member: &Job) -> String {
    let id = last_segment(&member.name);
    let id = split_number(id).map_or(id, |(first, _)| first);
    let array = last_segment(array_of(member).unwrap_or_default());
    let number = (member.array.as_ref()).map(|array| array_number(member.number, array));
    match split_number(array) {
        Some((plain, added)) if Some(added) == number => id.replacen(array, plain, 1),
        _ => id.to_owned(),
    }
}

fn copied(job: &str, to: &Path, files: usize) -> Value {
    json!({"job": job, "directory": to.to_string_lossy(), "files": files})
}

fn mention_directory(name: &str, asked: &JobDirectory, found: &JobDirectory) {
    let id = &found.top.output_directory_id;
    if *id != asked.top.output_directory_id {
        note(&format!(
            "{}: downloading from the directory {id}",
            last_segment(name)
        ));
    }
}

/// Selects the files of one job. With `may_search`, files that are not among the logs come from the
/// one directory that has them.
async fn find(
    job: &JobDirectory,
    asked: &[String],
    may_search: bool,
) -> Result<(JobDirectory, Selection), Error> {
    let (name, own) = (&job.top.name, &job.top.output_directory_id);
    let problem = match select(job, asked).await {
        Ok(Ok(selection)) => return Ok((job.clone(), selection)),
        Ok(Err(missing)) => format!(
            "{name} has no {missing} in the directory {}",
            join(own, &job.top.directory)
        ),
        Err(Error::Remote(status)) if may_search && is_not_found(&status) => {
            Error::Remote(status).to_string()
        }
        Err(error) => return Err(error),
    };
    let mut ids = result_directories(&job.api.get_job(name).await?);
    ids.retain(|id| id != own);
    let mut found = Vec::new();
    for id in &ids {
        let mut other = job.clone();
        other.top.output_directory_id.clone_from(id);
        // A directory that cannot be read is named below, and `-d` then shows why.
        if let Ok(Ok(selection)) = select(&other, asked).await {
            found.push((id, other, selection));
        }
    }
    if may_search
        && found.len() == 1
        && let Some((_, other, selection)) = found.pop()
    {
        return Ok((other, selection));
    }
    let flags: Vec<String> = found.iter().map(|(id, ..)| format!("-d {id}")).collect();
    let remedy = if flags.is_empty() {
        format!(
            "`trainyard job file list -d ID` lists a directory: {}",
            [vec![own.clone()], ids.clone()].concat().join(", ")
        )
    } else {
        format!("pass {}", flags.join(" or "))
    };
    Err(Error::failure(format!("{problem}; {remedy}")))
}

/// The entries that the arguments select, or the words for what is missing.
async fn select(job: &JobDirectory, asked: &[String]) -> Result<Result<Selection, String>, Error> {
    let mut selection = Selection::default();
    let mut found = false;
    for wanted in asked {
        let (base, rest) = pattern::split(if wanted.is_empty() { "*" } else { wanted });
        let local = decode(&base);
        found |= match rest {
            Some(rest) => selection.add_matches(job, &base, &rest, &local).await?,
            None if selection.add_path(job, &base, &local).await? => true,
            None => return Ok(Err(format!("file {wanted}"))),
        };
    }
    Ok(found
        .then_some(selection)
        .ok_or_else(|| "matching files".to_owned()))
}
