//! The job in which a step runs, and how it is reached.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;

use trainyard_proto::v1::Job;
use trainyard_runtime::client::step_socket::STEP_SOCKET_VARIABLE;
use trainyard_shared::job::file_pattern::Fields;
use trainyard_shared::job::heterogeneous::GROUP_INFIX;
use trainyard_shared::job::steps::MPI_DEFAULT_VARIABLE;
use trainyard_shared::names::{host_list, last_segment};

use super::link::Route;
use crate::error::Error;
use crate::getopt::Given;
use crate::job_id::JobId;
use crate::jobs;
use crate::site::Site;

#[derive(Debug)]
pub(super) struct Target {
    pub(super) number: u32,
    pub(super) name: String,
    user: String,
    /// The array's ID, and the job's index in it.
    array: Option<(u32, u32)>,
    pub(super) nodes: Vec<String>,
    /// The job's number of tasks, or 0 if it was not looked up.
    pub(super) tasks: u32,
    /// The job's default for `--mpi`. Empty if it has none, or if that was not looked up.
    pub(super) default_mpi: String,
    pub(super) route: Route,
}

/// A job, or one component of a heterogeneous job.
#[derive(Debug, Clone, Copy)]
pub(super) struct Group {
    pub(super) number: u32,
    /// Whether the environment describes it.
    pub(super) is_current: bool,
    /// The offset with which the names of its variables end.
    suffix: Option<u32>,
}

impl Group {
    /// The component with this offset in the job `first`. A plain job has only the offset 0.
    pub(super) async fn find(first: u32, offset: u32, is_current: bool) -> Result<Group, Error> {
        let own = |offset| {
            variable(&format!("SLURM_JOB_ID{GROUP_INFIX}{offset}"))?
                .parse()
                .ok()
        };
        let suffix = (is_current && own(0) == Some(first)).then_some(offset);
        let number = match offset {
            0 => Some(first),
            _ if is_current => suffix.and_then(own),
            _ => {
                let id = JobId {
                    number: first,
                    offset: Some(offset),
                    ..JobId::default()
                };
                let found = jobs::find(&Site::connect()?, &[id]).await?;
                found.first().map(|job| job.number)
            }
        };
        let number = number.ok_or_else(|| {
            Error::failure(format!(
                "job {first} has no component {offset}; request a heterogeneous job with more components, or use sh -c to pass \":\" to a program"
            ))
        })?;
        Ok(Group {
            number,
            is_current,
            suffix,
        })
    }

    /// The value that an environment variable has for this component.
    pub(super) fn variable(self, name: &str) -> Option<OsString> {
        match self.suffix.filter(|_| name.starts_with("SLURM_")) {
            Some(offset) => std::env::var_os(format!("{name}{GROUP_INFIX}{offset}")),
            None => std::env::var_os(name).filter(|_| self.is_current),
        }
    }

    pub(super) fn text(self, name: &str) -> Option<String> {
        self.variable(name)?.into_string().ok()
    }
}

/// The environment without the variables that differ among components, which the agent of each
/// component sets.
pub(super) fn common_variables() -> impl Iterator<Item = (OsString, OsString)> {
    let stem = |name: &str| Some(name.split_once(GROUP_INFIX)?.0.into());
    let names =
        std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"SLURM_"));
    let differing: BTreeSet<OsString> =
        names.filter_map(|(name, _)| stem(name.to_str()?)).collect();
    std::env::vars_os().filter(move |(name, _)| !differing.contains(name))
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// The job that the environment describes.
pub(super) fn current_job() -> Result<Option<u32>, Error> {
    let text = variable("SLURM_JOB_ID").or_else(|| variable("SLURM_JOBID"));
    let invalid = |text| {
        Error::usage(format!(
            "invalid value \"{text}\" for SLURM_JOB_ID: expected the number of a job"
        ))
    };
    text.map(|text| text.parse().map_err(|_| invalid(text)))
        .transpose()
}

/// The number that `--jobid` gives. An element of an array or a component has to be looked up.
pub(super) async fn named_job(given: &Given) -> Result<u32, Error> {
    let id: JobId = given.parse(str::parse)?;
    if id.indexes.is_empty() && id.offset.is_none() {
        return Ok(id.number);
    }
    match &jobs::find(&Site::connect()?, &[id]).await?[..] {
        [job] => Ok(job.number),
        _ => Err(Error::failure(format!(
            "Invalid job id specified: {}",
            given.text()?
        ))),
    }
}

impl Target {
    /// The current job, if its socket is on this host. The socket itself may be missing while the
    /// agent restarts.
    pub(super) fn on_this_node(group: Group) -> Option<Target> {
        let number = group.number;
        let path = PathBuf::from(std::env::var_os(STEP_SOCKET_VARIABLE)?);
        let count = |name| variable(name)?.parse().ok();
        path.parent()?.exists().then(|| Target {
            number,
            name: group.text("SLURM_JOB_NAME").unwrap_or_default(),
            user: variable("SLURM_JOB_USER").unwrap_or_default(),
            array: count("SLURM_ARRAY_JOB_ID").zip(count("SLURM_ARRAY_TASK_ID")),
            nodes: group
                .text("SLURM_JOB_NODELIST")
                .and_then(|list| host_list::expand(&list).ok())
                .unwrap_or_default(),
            tasks: 0,
            default_mpi: variable(MPI_DEFAULT_VARIABLE).unwrap_or_default(),
            route: Route::Socket { path, job: number },
        })
    }

    pub(super) async fn find(number: u32) -> Result<Target, Error> {
        let site = Site::connect()?;
        let job = jobs::find_one(&site, number).await?;
        let nodes = job.attempt.iter().flat_map(|attempt| &attempt.nodes);
        Ok(Target {
            number,
            nodes: nodes.map(|node| last_segment(node).to_owned()).collect(),
            name: job.display_name,
            default_mpi: String::new(),
            tasks: job.details.map_or(0, |details| details.task_count),
            user: variable("USER").unwrap_or(job.user),
            array: job
                .array_indexes
                .first()
                .map(|index| (job.array_number, *index)),
            route: Route::Scheduler {
                site,
                job: job.name,
            },
        })
    }

    /// A job that this process has submitted.
    pub(super) fn of_job(site: &Site, job: &Job) -> Target {
        let nodes = job
            .attempts
            .last()
            .into_iter()
            .flat_map(|attempt| &attempt.nodes);
        Target {
            number: job.number,
            name: job
                .spec
                .as_ref()
                .map(|spec| spec.display_name.clone())
                .unwrap_or_default(),
            user: variable("USER").unwrap_or_else(|| job.user.clone()),
            array: None,
            default_mpi: (job.spec.as_ref())
                .and_then(|spec| {
                    spec.slurm_settings
                        .as_ref()?
                        .variables
                        .get(MPI_DEFAULT_VARIABLE)
                })
                .cloned()
                .unwrap_or_default(),
            tasks: 0,
            nodes: nodes
                .map(|node| last_segment(&node.node).to_owned())
                .collect(),
            route: Route::Scheduler {
                site: site.clone(),
                job: job.name.clone(),
            },
        }
    }

    /// The values for file name patterns, without those of a task.
    pub(super) fn fields(&self, step: Option<u32>) -> Fields<'_> {
        Fields {
            job: self.number,
            name: &self.name,
            user: &self.user,
            array: self.array,
            step,
            ..Fields::default()
        }
    }
}
