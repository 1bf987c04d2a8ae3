//! The flags that select a job and one of its directories for `trainyard job file`.

use clap::Args;
use trainyard_proto::v1::ListJobFilesRequest;
use trainyard_shared::names::JobName;

use crate::args::job_name::NameArg;
use crate::context::Context;
use crate::error::Error;
use crate::storage::source::JobDirectory;

#[derive(Debug, Args)]
pub(crate) struct JobDirectoryArgs {
    #[command(flatten)]
    name: NameArg,
    /// `stdouterr` for the logs, or the ID of an output directory
    #[arg(
        short = 'd',
        long = "output-directory-id",
        value_name = "ID",
        default_value = "stdouterr"
    )]
    pub(crate) directory_id: String,
    /// Subdirectory within that directory
    #[arg(short, long, value_name = "DIR", default_value = ".")]
    pub(crate) path: String,
    /// Attempt number, starting at 1 [default: the latest]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) attempt: Option<u32>,
}

impl JobDirectoryArgs {
    /// Resource name of the job.
    pub(crate) async fn name(&self, context: &Context) -> Result<JobName, Error> {
        self.name.find(context).await
    }

    /// The directory that the flags select.
    pub(crate) async fn directory(&self, context: &Context) -> Result<JobDirectory, Error> {
        let top = ListJobFilesRequest {
            name: self.name(context).await?.to_string(),
            output_directory_id: self.directory_id.clone(),
            directory: below(&self.path),
            attempt: self.attempt.unwrap_or(0),
            ..ListJobFilesRequest::default()
        };
        let api = context.api()?;
        Ok(JobDirectory { api, top })
    }
}

/// `.` is the directory itself.
pub(crate) fn below(path: &str) -> String {
    let path = path.trim_matches('/');
    if path == "." {
        String::new()
    } else {
        path.strip_prefix("./").unwrap_or(path).to_owned()
    }
}
