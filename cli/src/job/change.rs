//! `trainyard job update`, `hold`, `release` and `retry`: change jobs that wait, and queue jobs again that have failed.

use clap::{Args, ValueEnum};
use prost_types::{Duration, FieldMask};
use tonic::Status;
use trainyard_proto::v1::{
    ExecutionState, GetJobRequest, Job, JobConstraints, JobSpec, ResourceId, RetryJobRequest,
    SchedulingPriority, UpdateJobRequest,
};
use trainyard_shared::names::JobName;

use super::selection::SelectionArgs;
use crate::api::{Api, Query};
use crate::console::note;
use crate::context::Context;
use crate::error::Error;
use crate::flags::{ExperimentArg, duration};
use crate::job_name::find;
use crate::scope::{any_experiment, experiment, node_name, reference_to_cluster};
use crate::status::describe;

#[derive(Debug, Args)]
pub(crate) struct UpdateArgs {
    #[command(flatten)]
    jobs: SelectionArgs,
    #[command(flatten)]
    changes: ChangeArgs,
}

/// At least one of these.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct ChangeArgs {
    /// Order in the queue of the cluster
    #[arg(long, value_enum)]
    priority: Option<Priority>,
    /// Wait for nodes of this cluster instead
    #[arg(short, long, value_name = "CLUSTER")]
    cluster: Option<String>,
    /// Longest time from start to end of a run, such as PT1H30M
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    max_wall_clock_time: Option<Duration>,
    /// Runs after a failure, beyond the first
    #[arg(long, value_name = "COUNT")]
    max_retries: Option<u32>,
    /// How long its tasks may still run when they are ended, such as PT2M
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    stop_grace_time: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Priority {
    // After the others. (Not doc comments: clap would print a line for each value.)
    Low,
    // The default.
    Normal,
    // Before the others.
    High,
}

#[derive(Debug, Args)]
pub(crate) struct HoldArgs {
    #[command(flatten)]
    jobs: SelectionArgs,
}

#[derive(Debug, Args)]
pub(crate) struct RetryArgs {
    #[command(flatten)]
    experiment: ExperimentArg,
    /// Jobs that have failed: one or more names
    #[arg(
        short,
        long = "name",
        short_alias = 'j',
        alias = "job",
        value_name = "JOB",
        num_args = 1..,
        required_unless_present_any = ["filter", "all", "blamed_node"]
    )]
    names: Vec<String>,
    /// Instead of names: all jobs of the experiment that have failed and match, as `exit_code = 137` or `array = "UUID"`
    #[arg(long, value_name = "FILTER", conflicts_with = "names")]
    filter: Option<String>,
    /// Instead of names: all jobs of the experiment that have failed
    #[arg(long, conflicts_with_all = ["names", "filter"])]
    all: bool,
    /// Instead of names: the jobs whose failure is blamed on this quarantined node, in all experiments unless one is set
    #[arg(long, value_name = "NODE", conflicts_with_all = ["names", "filter", "all"])]
    blamed_node: Option<String>,
}

/// What came of a change of several jobs. One that cannot be changed does not keep the others.
#[derive(Debug, Default)]
struct Changed {
    jobs: Vec<Job>,
    /// Why others were not, a sentence each.
    refused: Vec<String>,
}

impl Changed {
    fn take(&mut self, answer: Result<Job, Status>) {
        match answer {
            Ok(job) => self.jobs.push(job),
            Err(status) => self.refused.push(describe(&status)),
        }
    }

    /// Prints what was changed; fails with what was not.
    fn tell(self, context: &Context, what: &str, is_one: bool) -> Result<u8, Error> {
        let line = |job: &Job| format!("{what} {}\n", job.name);
        match &self.jobs[..] {
            [job] if is_one => context.output().one(job, line)?,
            jobs => {
                let all = |jobs: &[Job]| jobs.iter().map(line).collect();
                context.output().list(jobs, all)?;
            }
        }
        if self.refused.is_empty() {
            Ok(0)
        } else {
            Err(Error::failure(self.refused.join("\n")))
        }
    }
}

/// `job update`.
pub(super) async fn update(context: &Context, args: &UpdateArgs) -> Result<u8, Error> {
    let api = context.api()?;
    let mut changed = Changed::default();
    for job in waiting(context, &api, &args.jobs, &mut changed).await? {
        let request = args.changes.request(job)?;
        changed.take(api.update_job(request).await);
    }
    changed.tell(context, "updated", args.jobs.names.len() == 1)
}

/// `job hold` and `job release`.
pub(super) async fn hold(context: &Context, args: &HoldArgs, held: bool) -> Result<u8, Error> {
    let api = context.api()?;
    let mut changed = Changed::default();
    for job in waiting(context, &api, &args.jobs, &mut changed).await? {
        let request = UpdateJobRequest {
            job: Some(Job {
                name: job.name,
                held,
                ..Job::default()
            }),
            update_mask: Some(mask(&["held"])),
        };
        changed.take(api.update_job(request).await);
    }
    let what = if held { "held" } else { "released" };
    changed.tell(context, what, args.jobs.names.len() == 1)
}

/// `job retry`.
pub(super) async fn retry(context: &Context, args: &RetryArgs) -> Result<u8, Error> {
    let mut names = Vec::new();
    for name in &args.names {
        names.push(find(context, &args.experiment, name).await?.to_string());
    }
    let api = context.api()?;
    if let Some(node) = &args.blamed_node {
        let filter = format!("blamed_node = \"{}\"", node_name(node)?);
        names = failed(&api, any_experiment(&args.experiment)?, &filter).await?;
    } else if names.is_empty() {
        let parent = experiment(&args.experiment)?.to_string();
        names = failed(&api, parent, args.filter.as_deref().unwrap_or_default()).await?;
    }
    let mut changed = Changed::default();
    for name in names {
        changed.take(api.retry_job(RetryJobRequest { name }).await);
    }
    changed.tell(context, "queued again", args.names.len() == 1)
}

/// Jobs that have failed and match, oldest first: others may depend on them.
async fn failed(api: &Api, parent: String, filter: &str) -> Result<Vec<String>, Error> {
    let terms = [filter.trim(), "state = failed"];
    let terms: Vec<&str> = terms.into_iter().filter(|term| !term.is_empty()).collect();
    let query = Query {
        parent,
        filter: terms.join(" AND "),
        order_by: "creation_time".to_owned(),
    };
    let jobs = api.jobs_of_known(&query).await?.jobs;
    if jobs.is_empty() {
        note("no job that has failed matches; `trainyard job list` shows how they ended");
    }
    Ok(jobs.into_iter().map(|job| job.name).collect())
}

/// The jobs that are meant: those that are named, or all that wait and match.
async fn waiting(
    context: &Context,
    api: &Api,
    args: &SelectionArgs,
    changed: &mut Changed,
) -> Result<Vec<Job>, Error> {
    let Some(filter) = &args.filter else {
        let mut jobs = Vec::new();
        for name in args.named(context).await? {
            let name = name.to_string();
            match api.get_job(GetJobRequest { name }).await {
                Ok(job) => jobs.push(job),
                Err(status) => changed.refused.push(describe(&status)),
            }
        }
        return Ok(jobs);
    };
    let query = Query {
        parent: args.parent()?,
        filter: filter.clone(),
        order_by: String::new(),
    };
    let mut jobs = api.jobs_of_known(&query).await?.jobs;
    jobs.retain(|job| job.execution_state() == ExecutionState::Queued);
    if jobs.is_empty() {
        note("no job that waits matches; `trainyard job list` shows what the others do");
    }
    Ok(jobs)
}

impl ChangeArgs {
    /// The change of one job. Its other limits stay, so that it must not have changed meanwhile.
    fn request(&self, job: Job) -> Result<UpdateJobRequest, Error> {
        let name = job.name.parse::<JobName>();
        let name = name.map_err(|error| Error::failure(error.to_string()))?;
        let mut paths = Vec::new();
        let mut spec = JobSpec::default();
        if let Some(priority) = self.priority {
            paths.push("spec.scheduling_priority");
            spec.set_scheduling_priority(match priority {
                Priority::Low => SchedulingPriority::Low,
                Priority::Normal => SchedulingPriority::Normal,
                Priority::High => SchedulingPriority::High,
            });
        }
        if let Some(cluster) = &self.cluster {
            paths.push("spec.cluster");
            let id = reference_to_cluster(&name, cluster)?.to_string();
            spec.cluster = Some(ResourceId { id });
        }
        let before = job.spec.unwrap_or_default().constraints;
        let constraints = self.constraints(*before.unwrap_or_default());
        let is_limited = constraints.is_some();
        if is_limited {
            paths.push("spec.constraints");
            spec.constraints = constraints.map(Box::new);
        }
        Ok(UpdateJobRequest {
            job: Some(Job {
                name: job.name,
                etag: if is_limited { job.etag } else { String::new() },
                spec: Some(spec),
                ..Job::default()
            }),
            update_mask: Some(mask(&paths)),
        })
    }

    /// The limits with what flags say; `None`: they say nothing.
    fn constraints(&self, mut limits: JobConstraints) -> Option<JobConstraints> {
        let says = self.max_wall_clock_time.is_some()
            || self.max_retries.is_some()
            || self.stop_grace_time.is_some();
        limits.max_wall_clock_time = self.max_wall_clock_time.or(limits.max_wall_clock_time);
        limits.stop_grace_time = self.stop_grace_time.or(limits.stop_grace_time);
        limits.max_retry_count = self.max_retries.unwrap_or(limits.max_retry_count);
        says.then_some(limits)
    }
}

fn mask(paths: &[&str]) -> FieldMask {
    FieldMask {
        paths: paths.iter().map(|path| (*path).to_owned()).collect(),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::{Arguments, Noun};
    use crate::testing::{EXPERIMENT, FakeScheduler, name_of};

    #[test]
    fn a_change_names_what_it_changes_and_keeps_other_limits() {
        let line =
            "trainyard job update -n w/e/j --priority high -c other --max-wall-clock-time PT1H";
        let parsed = Arguments::try_parse_from(line.split(' ')).unwrap().noun;
        let Noun::Job(super::super::Command::Update(args)) = parsed else {
            panic!();
        };
        let constraints = JobConstraints {
            max_retry_count: 3,
            ..JobConstraints::default()
        };
        let job = Job {
            name: name_of("j"),
            etag: "7".into(),
            spec: Some(JobSpec {
                constraints: Some(Box::new(constraints)),
                ..JobSpec::default()
            }),
            ..Job::default()
        };
        let request = args.changes.request(job).unwrap();
        let paths = request.update_mask.unwrap().paths;
        assert_eq!(
            paths,
            [
                "spec.scheduling_priority",
                "spec.cluster",
                "spec.constraints"
            ]
        );
        let job = request.job.unwrap();
        assert_eq!(job.etag, "7");
        let spec = job.spec.unwrap();
        assert_eq!(spec.cluster.unwrap().id, "workspaces/w/clusters/other");
        let limits = spec.constraints.unwrap();
        assert_eq!(limits.max_retry_count, 3);
        assert_eq!(limits.max_wall_clock_time.unwrap().seconds, 3600);
        let nothing = Arguments::try_parse_from(["trainyard", "job", "update", "-n", "w/e/j"]);
        assert!(nothing.unwrap_err().to_string().contains("--priority"));
    }

    #[tokio::test]
    async fn all_that_failed_are_found_by_a_filter() {
        let (scheduler, api) = FakeScheduler::start().await;
        scheduler.put("a", ExecutionState::Failed);
        scheduler.put("b", ExecutionState::Running);
        scheduler.put("c", ExecutionState::Failed);
        let names = failed(&api, EXPERIMENT.into(), "").await.unwrap();
        assert_eq!(names, [name_of("a"), name_of("c")]);
        let none = failed(&api, EXPERIMENT.into(), "state != failed").await;
        assert_eq!(none.unwrap(), [""; 0]);
    }
}
