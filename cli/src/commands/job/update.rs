//! `trainyard job update`.

use clap::Args;
use prost_types::{Duration, Timestamp};
use trainyard_proto::v1::{
    DependencyList, JobAction, JobChange, JobDependency, NodeList, RequestChange,
    SchedulingPriority,
};
use trainyard_shared::job::hardware::split_node_list;
use trainyard_shared::job::memory::GB;
use trainyard_shared::job::requests::{self, Memory};
use trainyard_shared::text::duration;
use trainyard_shared::text::short_names::{CLUSTER, spelled_out};

use super::bulk;
use super::create::{Priority, dependency};
use super::selection::{SelectionArgs, Target, as_array};
use crate::args::limit::{Limit, limit, time_or_zero};
use crate::context::Context;
use crate::error::Error;

#[derive(Debug, Args)]
#[command(override_usage = "trainyard job update <JOB>... <OPTIONS>")]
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
    /// New priority in the cluster's queue
    #[arg(long, value_enum)]
    priority: Option<Priority>,
    /// Move queued jobs to this cluster, or to several clusters (a,b)
    #[arg(short, long, value_name = "CLUSTER")]
    cluster: Option<String>,
    /// New time limit (timeout) for each attempt, such as 1h30m; also applies to running jobs
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    max_wall_clock_time: Option<Duration>,
    /// New time limit, such as 2h, 90m, 1-12:00:00 or unlimited. As in Slurm, a plain number means
    /// minutes
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_limit, conflicts_with = "max_wall_clock_time")]
    time: Option<Duration>,
    /// Maximum number of retries after a failure; also applies to running jobs
    #[arg(long, value_name = "COUNT")]
    max_retries: Option<u32>,
    /// Grace period between the stop signal and killing the tasks, such as 2m
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    stop_grace_time: Option<Duration>,
    /// Time without progress after which an attempt is stopped, such as 20m; also for running jobs
    #[arg(long, value_name = "DURATION|none", value_parser = time_or_zero)]
    stall_timeout: Option<Duration>,
    /// Most jobs of a sweep that run at the same time; running jobs are not stopped
    #[arg(long, value_name = "COUNT|none", value_parser = running_limit)]
    max_running: Option<u32>,
    /// Start no earlier than after a delay such as 2h, at a local time such as 22:00, or now
    #[arg(long, value_name = "TIME", value_parser = crate::args::time::begin)]
    begin: Option<Timestamp>,
    /// Replace the dependencies. Can be repeated; '' removes them all
    #[arg(long, value_name = "JOB[:end|:failure|:start]", value_parser = optional_dependency)]
    depends_on: Vec<Option<JobDependency>>,
    /// Replace the dependencies, and wait for your earlier jobs with the same display name
    #[arg(long)]
    singleton: bool,
    /// Replace the nodes that are never used, such as 'gpu[01-04]'; '' excludes none
    #[arg(long, value_name = "NODES")]
    exclude: Option<String>,
    /// Use only these nodes; '' allows all
    #[arg(long, value_name = "NODES")]
    only_nodes: Option<String>,
    /// Memory to reserve on each node, such as 16G or all
    #[arg(long, alias = "mem", value_name = "SIZE", value_parser = memory_mib)]
    memory: Option<u32>,
    /// Number of nodes of a Slurm job
    #[arg(short = 'N', long, value_name = "COUNT")]
    nodes: Option<u32>,
    /// The name that lists and Slurm's commands show beside the job's own
    #[arg(long, value_name = "TEXT")]
    display_name: Option<String>,
    /// A remark that is stored with the job
    #[arg(long, value_name = "TEXT")]
    comment: Option<String>,
}

/// The API writes no limit as 0, which a user would read as a pause.
fn running_limit(text: &str) -> Result<u32, String> {
    match limit::<u32>(text).map_err(|error| error.to_string())? {
        Limit(Some(0)) => {
            Err("must be at least 1; to pause a sweep, use `trainyard job hold`".to_owned())
        }
        Limit(count) => Ok(count.unwrap_or(0)),
    }
}

fn optional_dependency(text: &str) -> Result<Option<JobDependency>, String> {
    (!text.is_empty()).then(|| dependency(text)).transpose()
}

fn memory_mib(text: &str) -> Result<u32, String> {
    match requests::memory(text)? {
        Memory::Mib(mib) => Ok(mib),
        Memory::Gigabytes(0) => Err("must be more than 0, or all".to_owned()),
        // Rounded down, so that the schedulers round it up to the same gigabytes.
        Memory::Gigabytes(count) => {
            Ok(u32::try_from((u64::from(count) * GB) >> 20).unwrap_or(u32::MAX))
        }
    }
}

pub(super) async fn run(context: &Context, args: &UpdateArgs) -> Result<u8, Error> {
    let target = args.jobs.target(context).await?;
    if args.changes.max_running.is_some() {
        check_whole_arrays(context, &target).await?;
    }
    bulk::run(context, &target, &args.changes.change(), "updated").await
}

/// Jobs without the limit would not count against it.
async fn check_whole_arrays(context: &Context, target: &Target) -> Result<(), Error> {
    let refusal =
        || Error::usage("--max-running applies to a whole sweep; give the name of a sweep");
    let Target::Named(names) = target else {
        return Err(refusal());
    };
    let api = context.api()?;
    for name in names {
        if as_array(&api, name).await?.is_empty() {
            api.get_job(name.as_str()).await?;
            return Err(refusal());
        }
    }
    Ok(())
}

impl ChangeArgs {
    /// Neither this nor [`Self::request`] has a `..`, so that a new field of the API gets a flag.
    fn change(&self) -> JobChange {
        let priority = (self.priority).map_or(SchedulingPriority::Unspecified, Into::into);
        let clusters = self.cluster.iter().flat_map(|list| list.split(','));
        let clusters = Vec::from_iter(clusters.map(|it| spelled_out(it, CLUSTER)));
        let request = self.request();
        JobChange {
            action: JobAction::Update.into(),
            scheduling_priority: priority.into(),
            cluster: clusters.join(","),
            max_wall_clock_time: self.time.or(self.max_wall_clock_time),
            max_retry_count: self.max_retries,
            stop_grace_time: self.stop_grace_time,
            stall_timeout: self.stall_timeout,
            display_name: self.display_name.clone(),
            comment: self.comment.clone(),
            begin_time: self.begin,
            max_running_jobs: self.max_running,
            request: (request != RequestChange::default()).then(|| request.into()),
            // These belong to other actions.
            signal: String::new(),
            audience: 0,
            hold: false,
            user_hold: false,
            reason: String::new(),
        }
    }

    fn request(&self) -> RequestChange {
        let nodes = |list: &String| NodeList {
            names: split_node_list(list)
                .filter(|name| !name.is_empty())
                .map(str::to_owned)
                .collect(),
        };
        let dependencies = DependencyList {
            depends_on: self.depends_on.iter().flatten().cloned().collect(),
            singleton: self.singleton,
        };
        RequestChange {
            dependencies: (self.singleton || !self.depends_on.is_empty()).then_some(dependencies),
            exclude_nodes: self.exclude.as_ref().map(nodes),
            nodes: self.only_nodes.as_ref().map(nodes),
            memory_mib: self.memory,
            node_count: self.nodes,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::commands::job::bulk::action;
    use crate::commands::{Arguments, Noun};

    #[test]
    fn a_change_names_what_it_changes_and_keeps_other_limits() {
        let line =
            "trainyard job update -n w/e/j --priority high -c w/other --max-wall-clock-time PT1H";
        let parsed = Arguments::try_parse_from(line.split(' ')).unwrap().noun;
        let Noun::Job(super::super::Command::Update(args)) = parsed else {
            panic!();
        };
        let expected = JobChange {
            scheduling_priority: SchedulingPriority::High.into(),
            cluster: "workspaces/w/clusters/other".into(),
            max_wall_clock_time: "3600s".parse().ok(),
            ..action(JobAction::Update)
        };
        assert_eq!(args.changes.change(), expected);
        let nothing = Arguments::try_parse_from(["trainyard", "job", "update", "-n", "w/e/j"]);
        assert!(nothing.unwrap_err().to_string().contains("--priority"));
    }

    #[test]
    fn an_empty_list_is_a_change() {
        let line = [
            "trainyard",
            "job",
            "update",
            "-n",
            "j",
            "--depends-on=",
            "--exclude=",
            "--max-running=none",
            "--memory=16G",
        ];
        let Noun::Job(super::super::Command::Update(args)) =
            Arguments::try_parse_from(line).unwrap().noun
        else {
            panic!();
        };
        let change = args.changes.change();
        let request = change.request.unwrap();
        assert_eq!(change.max_running_jobs, Some(0));
        assert_eq!(request.dependencies, Some(DependencyList::default()));
        assert_eq!(
            (request.exclude_nodes, request.nodes),
            (Some(NodeList::default()), None)
        );
        assert_eq!(
            trainyard_shared::job::memory::gigabytes(request.memory_mib.unwrap()),
            16
        );
    }
}
