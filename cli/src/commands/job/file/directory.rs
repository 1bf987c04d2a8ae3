//! The flags that select a job and one of its directories for `trainyard job file`.

use clap::Args;
use trainyard_proto::v1::{Job, ListJobFilesRequest};
use trainyard_shared::job::files::WORKDIR;
use trainyard_shared::job::set;
use trainyard_shared::job::storage::{directory, expanded, is_on_node};
use trainyard_shared::names::JobName;

use crate::api::Api;
use crate::args::job_name::NameArg;
use crate::commands::job::selection::as_array;
use crate::context::Context;
use crate::error::Error;
use crate::output::text::last_segment;
use crate::storage::source::JobDirectory;

#[derive(Debug, Args)]
pub(crate) struct JobDirectoryArgs {
    #[command(flatten)]
    name: NameArg,
    /// `stdouterr` for the logs, `workdir`, or the ID of an output directory [default: stdouterr;
    /// for `get FILE` and `rm`, the directory that has the file]
    #[arg(short = 'd', long = "output-directory-id", value_name = "ID")]
    pub(crate) directory_id: Option<String>,
    /// Subdirectory within that directory
    #[arg(short, long, value_name = "DIR", default_value = ".")]
    pub(crate) path: String,
    /// Attempt number, starting at 1 [default: the latest]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) attempt: Option<u32>,
}

impl JobDirectoryArgs {
    /// The ID of the directory.
    pub(super) fn id(&self) -> String {
        self.directory_id
            .as_deref()
            .unwrap_or("stdouterr")
            .to_owned()
    }

    /// Resource name of the job.
    pub(crate) async fn name(&self, context: &Context) -> Result<JobName, Error> {
        let name = self.name.find(context).await?;
        refuse_array(&context.api()?, name.as_ref()).await?;
        Ok(name)
    }

    /// The directory that the flags select, of one job.
    pub(crate) async fn directory(&self, context: &Context) -> Result<JobDirectory, Error> {
        let directory = self.select(context).await?;
        refuse_array(&directory.api, &directory.top.name).await?;
        Ok(directory)
    }

    /// The same, but the name may be that of an array.
    pub(super) async fn select(&self, context: &Context) -> Result<JobDirectory, Error> {
        let name = self.name.find(context).await?;
        let api = context.api()?;
        let top = ListJobFilesRequest {
            name: self
                .job_of_set(&api, &name)
                .await?
                .unwrap_or(name.to_string()),
            output_directory_id: self.id(),
            directory: below(&self.path),
            attempt: self.attempt.unwrap_or(0),
            ..ListJobFilesRequest::default()
        };
        Ok(JobDirectory { api, top })
    }

    /// If the name is that of a set, and the directory belongs to the set: a job that has it.
    async fn job_of_set(&self, api: &Api, name: &JobName) -> Result<Option<String>, Error> {
        let Some(id) = self.directory_id.as_deref().filter(|id| *id != WORKDIR) else {
            return Ok(None);
        };
        let is_shared = |job: &Job| {
            set::name(job).is_some()
                && directory(&expanded(job), id).is_some_and(|own| !is_on_node(&own.path_prefix))
        };
        let mut jobs = as_array(api, name).await?.into_iter();
        Ok(jobs.find(is_shared).map(|job| job.name))
    }
}

/// The jobs of the array `name`. Empty if that is not an array.
pub(super) async fn members(api: &Api, name: &str) -> Result<Vec<Job>, Error> {
    Ok(as_array(api, &name.parse()?).await?)
}

/// The IDs of the directories in which a job's results may be.
pub(super) fn result_directories(job: &Job) -> Vec<String> {
    let spec = expanded(job);
    let outputs = spec.output_directories.iter();
    let ids = outputs
        .map(|output| output.id.as_str())
        .filter(|id| *id != WORKDIR);
    ids.chain([WORKDIR]).map(str::to_owned).collect()
}

async fn refuse_array(api: &Api, name: &str) -> Result<(), Error> {
    match members(api, name).await?.first() {
        None => Ok(()),
        Some(first) => Err(Error::failure(format!(
            "{name} is an array or a set; name one of its jobs, such as {}, or download the files of all with `trainyard job file get`",
            last_segment(&first.name)
        ))),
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
