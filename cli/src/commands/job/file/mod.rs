//! `trainyard job file`: list, stream, get, rm. Also copies one file to stdout for
//! `job logs --file` and `job show --env`.

pub(crate) mod directory;
pub(crate) mod get;
mod rm;

use std::time::Duration;

use clap::{Args, Subcommand};
use trainyard_proto::v1::{FileInfo, StreamLogsRequest};
use trainyard_shared::job::accessors::has_ended;

use super::state::shown_state;
use crate::api::Api;
use crate::api::errors::is_not_found;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::Console;
use crate::output::table::Table;
use crate::output::text::{bytes, copy_notice, time_of_seconds};
use crate::storage::source::Source;
use directory::{JobDirectoryArgs, below};

/// How often to check for a file that does not exist yet. Its creation causes no event.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the files in one of a job's directories
    List(JobDirectoryArgs),
    /// Download files and directories of a job
    Get(get::GetArgs),
    /// Delete files of a job from its storage, such as a damaged checkpoint
    Rm(rm::RmArgs),
    /// Print a file and follow it until the job finishes
    Stream(StreamArgs),
}

#[derive(Debug, Args)]
pub(crate) struct StreamArgs {
    #[command(flatten)]
    place: JobDirectoryArgs,
    /// Name of the file
    #[arg(short, long = "file-name", alias = "file", value_name = "NAME")]
    file: String,
}

pub(super) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    match command {
        Command::List(args) => list(context, args).await?,
        Command::Get(args) => get::run(context, args).await?,
        Command::Rm(args) => rm::run(context, args).await?,
        Command::Stream(args) => {
            let place = args.place;
            let request = StreamLogsRequest {
                name: place.name(context).await?.to_string(),
                file: args.file,
                offset: 0,
                follow: true,
                attempt: place.attempt.unwrap_or(0),
                output_directory_id: place.id(),
                directory: below(&place.path),
                ..StreamLogsRequest::default()
            };
            stream(&context.api()?, request, &mut Console::standard()).await?;
        }
    }
    Ok(0)
}

async fn list(context: &Context, place: JobDirectoryArgs) -> Result<(), Error> {
    let listing = place.directory(context).await?.entries("").await?;
    let files = listing.into_readable();
    context.output().list(&files, table)
}

fn table(files: &[FileInfo]) -> String {
    let mut table = Table::new(&["NAME", "TYPE", ">SIZE", "MODIFIED", "NODE"]);
    for file in files {
        let (kind, size) = if file.is_directory {
            ("directory", String::new())
        } else {
            ("file", bytes(file.size_bytes))
        };
        table.row([
            file.name.clone(),
            kind.to_owned(),
            size,
            time_of_seconds(file.modified_seconds),
            file.node
                .strip_prefix("nodes/")
                .unwrap_or(&file.node)
                .to_owned(),
        ]);
    }
    table.render()
}

/// Copies one file to stdout; with `follow` also waits for it to appear while the job has not
/// ended.
pub(super) async fn stream(
    api: &Api,
    request: StreamLogsRequest,
    console: &mut Console,
) -> Result<(), Error> {
    // If the job had ended before the last attempt, a missing file will not appear.
    let mut ended = false;
    loop {
        let mut chunks = api.client().stream_logs(request.clone());
        let (mut any, mut copy) = (false, None);
        loop {
            match chunks.message().await {
                Ok(Some(chunk)) => {
                    console.done_waiting();
                    console.out(&chunk.data)?;
                    any = true;
                    copy = chunk.may_be_incomplete.then_some(chunk.file);
                }
                Ok(None) => {
                    if let Some(file) = copy {
                        console.line(&copy_notice(&file));
                    }
                    return Ok(());
                }
                Err(status) if is_not_found(&status) && request.follow && !any && !ended => break,
                Err(status) => return Err(status.into()),
            }
        }
        let job = api.get_job(&request.name).await?;
        ended = has_ended(&job);
        if !ended {
            console.waiting(&format!(
                "{} does not exist yet; the job is {}",
                file_text(&request),
                shown_state(&job)
            ));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn file_text(request: &StreamLogsRequest) -> &str {
    if request.file.is_empty() {
        "the file"
    } else {
        &request.file
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dot_is_the_directory_itself() {
        for (path, directory) in [(".", ""), ("./a", "a"), ("a/b/", "a/b"), ("/", "")] {
            assert_eq!(below(path), directory, "{path}");
        }
    }

    #[test]
    fn files_and_directories() {
        let files = [
            FileInfo {
                name: "models".into(),
                is_directory: true,
                node: "nodes/n1".into(),
                ..FileInfo::default()
            },
            FileInfo {
                name: "stdout.txt".into(),
                size_bytes: 2048,
                modified_seconds: 60,
                ..FileInfo::default()
            },
        ];
        assert_eq!(
            table(&files),
            "NAME        TYPE         SIZE  MODIFIED              NODE\n\
             models      directory       -  1970-01-01T00:00:00Z  n1\n\
             stdout.txt  file       2.0 kB  1970-01-01T00:01:00Z  -\n"
        );
    }
}
