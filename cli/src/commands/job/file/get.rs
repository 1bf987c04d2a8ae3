//! `trainyard job file get`: downloads a job's files by name, directory or pattern. A file gets its final name only when it is complete.

use std::path::{Path, PathBuf};

use clap::Args;
use trainyard_proto::v1::{FileInfo, ListJobFilesRequest, StreamLogsRequest};

use super::directory::{JobDirectoryArgs, below};
use crate::api::Api;
use crate::context::Context;
use crate::error::Error;
use crate::storage::local_files::check_below;
use crate::storage::pattern;
use crate::storage::progress::Progress;

/// Directories below each other that are looked through: links to directories are followed.
const MAX_DEPTH: usize = 32;

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    place: JobDirectoryArgs,
    /// Files, directories, or quoted patterns such as `checkpoints/*/model.pt` [default: all]
    #[arg(value_name = "FILE")]
    files: Vec<String>,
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
    let api = context.api()?;
    let name = args.place.name(context).await?;
    let job = JobDirectory {
        api: &api,
        directory: ListJobFilesRequest {
            name: name.to_string(),
            output_directory_id: args.place.directory_id.clone(),
            directory: below(&args.place.path),
            attempt: args.place.attempt.unwrap_or(0),
        },
    };
    let asked = match args.files.is_empty() {
        true => vec!["**".to_owned()],
        false => args.files,
    };
    let mut found: Vec<(String, u64)> = Vec::new();
    for wanted in &asked {
        let wanted = wanted.trim_matches('/');
        let before = found.len();
        for (path, size) in job.files(wanted).await? {
            if !found.iter().any(|(known, _)| *known == path) {
                found.push((path, size));
            }
        }
        if found.len() == before && !pattern::is_pattern(wanted) {
            return Err(Error::failure(format!(
                "{name} has no file {wanted} in this directory"
            )));
        }
    }
    if found.is_empty() {
        return Err(Error::failure(format!(
            "{name} has no matching files in this directory"
        )));
    }
    for (path, _) in &found {
        check_below(path)?;
    }
    let progress = Progress::begin("received");
    progress.expect(found.iter().map(|(_, size)| size).sum());
    for (path, _) in &found {
        let to = args.to.join(path);
        let copied = tokio::select! {
            copied = job.copy(path, &to, &progress) => copied,
            _ = tokio::signal::ctrl_c() => Err(Error::Interrupted),
        };
        copied.inspect_err(|_| progress.stop())?;
    }
    progress.finish(found.len());
    Ok(())
}

/// A directory of a job.
struct JobDirectory<'a> {
    api: &'a Api,
    directory: ListJobFilesRequest,
}

impl JobDirectory<'_> {
    fn at(&self, below: &str) -> String {
        let parts = [self.directory.directory.as_str(), below];
        let parts = parts.into_iter().filter(|part| !part.is_empty());
        parts.collect::<Vec<_>>().join("/")
    }

    async fn list(&self, below: &str) -> Result<Vec<FileInfo>, Error> {
        let request = ListJobFilesRequest {
            directory: self.at(below),
            ..self.directory.clone()
        };
        Ok(self.api.list_job_files(request).await?.files)
    }

    /// Paths and sizes of the files that fit, or lie in a directory that does.
    async fn files(&self, wanted: &str) -> Result<Vec<(String, u64)>, Error> {
        let (base, rest) = pattern::split(wanted);
        // A plain name may be one of a file, which its directory knows.
        let above = match rest {
            Some(_) => base,
            None => wanted
                .rsplit_once('/')
                .map_or("", |(above, _)| above)
                .to_owned(),
        };
        let mut found = Vec::new();
        let mut waiting = vec![above];
        while let Some(directory) = waiting.pop() {
            for file in self.list(&directory).await? {
                let path = match directory.is_empty() {
                    true => file.name,
                    false => format!("{directory}/{}", file.name),
                };
                let fits = pattern::matches(wanted, &path);
                if path.matches('/').count() > MAX_DEPTH {
                    let text = format!(
                        "{path} is nested too deeply, possibly because a symbolic link points to a parent directory; name the files that you want"
                    );
                    return Err(Error::failure(text));
                }
                if file.is_directory && (fits || rest.is_some()) {
                    waiting.push(path);
                } else if !file.is_directory && fits {
                    found.push((path, file.size_bytes));
                }
            }
        }
        found.sort();
        Ok(found)
    }

    async fn copy(&self, path: &str, to: &Path, progress: &Progress) -> Result<(), Error> {
        use std::io::Write;
        progress.name(path);
        let named = |error: std::io::Error| Error::failure(format!("{}: {error}", to.display()));
        if let Some(above) = to.parent() {
            std::fs::create_dir_all(above).map_err(named)?;
        }
        let (directory, file) = path.rsplit_once('/').unwrap_or(("", path));
        let request = StreamLogsRequest {
            name: self.directory.name.clone(),
            file: file.to_owned(),
            attempt: self.directory.attempt,
            output_directory_id: self.directory.output_directory_id.clone(),
            directory: self.at(directory),
            ..StreamLogsRequest::default()
        };
        let part = to.with_file_name(format!(".{file}.trainyard-part"));
        let mut out = std::fs::File::create(&part).map_err(named)?;
        let mut chunks = self.api.client().stream_logs(request);
        let copied = async {
            while let Some(chunk) = chunks.message().await? {
                out.write_all(&chunk.data).map_err(named)?;
                progress.add(chunk.data.len());
            }
            std::fs::rename(&part, to).map_err(named)
        };
        let copied: Result<(), Error> = copied.await;
        if copied.is_err() {
            let _ = std::fs::remove_file(&part);
        }
        copied
    }
}
