//! `trainyard job show`: shows a job with its attempts and the location of its logs, or the
//! environment variables of its tasks.

pub(super) mod fields;

use std::collections::BTreeMap;

use clap::Args;
use prost_types::Timestamp;
use trainyard_proto::v1::{ExecutionState, Job, JobExplanation, StreamLogsRequest};
use trainyard_shared::job::accessors::{self, has_ended};
use trainyard_shared::job::arguments::masked_command;
use trainyard_shared::job::displayed_state::DisplayedState;
use trainyard_shared::job::files::WORKDIR;
use trainyard_shared::job::hardware::{Requirement, Requirements};
use trainyard_shared::job::image_version;
use trainyard_shared::job::set;
use trainyard_shared::job::storage::OUTPUT;
use trainyard_shared::job::{
    continuation, file_pattern, idle_gpus, log_metrics, memory, oom_kills, stall,
};
use trainyard_shared::text::escape;

use super::attempt_lines::attempt_lines;
use super::logs::path;
use super::outcome::error_text;
use super::state::shown_state;
use super::{file, results};
use crate::api::Api;
use crate::api::errors::is_not_found;
use crate::args::Format;
use crate::args::job_name::{NameArg, array_members};
use crate::commands::goodput;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::Console;
use crate::output::table::Details;
use crate::output::table::one_line;
use crate::output::text::{abbreviated_list, age, ids, last_segment, now, time};
use crate::output::write_lines;
use fields::{
    array, avoids, cluster, credential, depends_on, exit_code, image, nodes, place_in_set,
    requested_gpus, retries, time_limit,
};

/// See [`super::Command::Show`].
#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    #[command(flatten)]
    name: NameArg,
    /// Instead of the details, print the environment variables of the job's tasks on its first node
    #[arg(long)]
    env: bool,
    /// With --env: print the environment variables on this node of the job
    #[arg(long, value_name = "NODE", requires = "env")]
    node: Option<String>,
}

/// Shows one job. Table output includes why it waits or where it runs.
pub(super) async fn run(context: &Context, args: &ShowArgs) -> Result<u8, Error> {
    let found = args.name.find(context).await?;
    let (name, api) = (found.to_string(), context.api()?);
    let mut job = match api.get_job(&name).await {
        Err(status) if is_not_found(&status) && !args.env => {
            let members = array_members(&api, &found).await?;
            if members.is_empty() {
                return Err(status.into());
            }
            context
                .output()
                .list(&members, |jobs| array_details(&name, jobs))?;
            return Ok(0);
        }
        answer => answer?,
    };
    if args.env {
        let request = StreamLogsRequest {
            file: environment_file(&job, args.node.as_deref()),
            name,
            ..StreamLogsRequest::default()
        };
        if context.output().is_for_programs() {
            let text = super::logs::since::read(&api, request).await?;
            let variables = text.lines().filter_map(|line| line.split_once('='));
            return context.output().value(&variables.collect()).map(|()| 0);
        }
        file::stream(&api, request, &mut Console::standard()).await?;
        return Ok(0);
    }
    add_usage(&api, &mut job).await;
    let is_explained = matches!(
        job.execution_state(),
        ExecutionState::Queued | ExecutionState::Running
    );
    let explained = if context.output().format() == Format::Table && is_explained {
        // The explanation is optional, so its failure does not fail the command.
        let explained = api.explain_job(&name).await;
        explained.unwrap_or_default()
    } else {
        JobExplanation::default()
    };
    let files = match context.output().format() {
        Format::Table => locations(&api, &job).await,
        Format::Json | Format::Yaml | Format::Name => Locations::default(),
    };
    context
        .output()
        .one(&job, |job| details(job, &explained, &files, &now()))?;
    if context.output().format() == Format::Table {
        let warnings = super::whole_nodes::warnings(&api, &job).await;
        write_lines(warnings.iter().map(|warning| format!("Warning: {warning}")))?;
    }
    Ok(0)
}

/// Fills in the usage of running and short attempts. Errors are ignored.
async fn add_usage(api: &Api, job: &mut Job) {
    if job.attempts.is_empty() {
        return;
    }
    let usage = api.get_job_usage(&job.name).await;
    for found in usage.unwrap_or_default().attempts {
        let mut attempts = job.attempts.iter_mut();
        if let Some(attempt) = attempts.find(|it| it.number == found.number) {
            let usage = found.usage.filter(|it| *it != Default::default());
            attempt.usage = usage.map(Box::new);
        }
    }
}

/// The file in which an agent records the tasks' environment.
fn environment_file(job: &Job, node: Option<&str>) -> String {
    let nodes = job
        .attempts
        .last()
        .map_or(&[][..], |attempt| &attempt.nodes);
    match (node, nodes) {
        (None, [] | [_]) => "environment.txt".to_owned(),
        (None, [first, ..]) => format!("environment-{}.txt", last_segment(&first.node)),
        (Some(_), [_]) => "environment.txt".to_owned(),
        (Some(node), _) => format!("environment-{}.txt", last_segment(node)),
    }
}

/// Where the job's files are.
#[derive(Debug, Default)]
struct Locations {
    logs: String,
    output: Vec<String>,
    working_directory: Vec<String>,
}

async fn locations(api: &Api, job: &Job) -> Locations {
    let (output, working_directory) = tokio::join!(
        results::current_location(api, job, OUTPUT),
        results::current_location(api, job, WORKDIR)
    );
    Locations {
        logs: path::resolve(api, job, path::logs(job)).await,
        output,
        working_directory,
    }
}

/// How many jobs of an array are in each state, or the state of each job of a set.
fn array_details(name: &str, jobs: &[Job]) -> String {
    if jobs.iter().any(|job| set::name(job).is_some()) {
        let lines = jobs.iter().map(|job| {
            let mut errors = job.execution_info.iter().flat_map(|info| &info.errors);
            let why = errors
                .next()
                .map(|error| format!(": {}", one_line(&error.message)));
            let state = DisplayedState::of(job).label();
            format!(
                "  {}  {state}{}\n",
                accessors::short_name(job),
                why.unwrap_or_default()
            )
        });
        return format!("{name} is a set:\n{}", lines.collect::<String>());
    }
    let mut states: BTreeMap<String, usize> = BTreeMap::new();
    for job in jobs {
        let word = DisplayedState::of(job).label().to_owned();
        *states.entry(word).or_default() += 1;
    }
    let states: Vec<String> = states
        .iter()
        .map(|(state, jobs)| format!("{jobs} {state}"))
        .collect();
    let uid = jobs
        .iter()
        .find_map(|job| job.array.as_ref())
        .map_or("", |array| &array.uid);
    format!(
        "{name} is an array: {}\nlist its jobs: trainyard job list --filter 'array = \"{uid}\"'\n",
        states.join(", ")
    )
}

fn details(job: &Job, explained: &JobExplanation, files: &Locations, now: &Timestamp) -> String {
    let waits = match explained.execution_state() {
        ExecutionState::Queued => explained.summary.as_str(),
        _ => "",
    };
    let waits_for = (waits.is_empty() && !job.waiting_for.is_empty())
        .then(|| abbreviated_list(&job.waiting_for, "job"));
    let info = job.execution_info.clone().unwrap_or_default();
    let since = age(job.execution_state_transition_time.as_ref(), now);
    let mut state = shown_state(job);
    if !since.is_empty() {
        state = if has_ended(job) {
            format!("{state} {since} ago")
        } else {
            format!("{state} for {since}")
        };
    }
    let spec = job.spec.as_ref();
    let command = spec.map(masked_command).unwrap_or_default();
    let mut details = Details::default();
    details
        .add("Name", &job.name)
        .add_all("Number", (job.number > 0).then(|| job.number.to_string()))
        .add(
            "Display name",
            escape::line(spec.map_or("", |it| &it.display_name)),
        )
        .add("Credential", credential(job))
        .add("Comment", escape::line(spec.map_or("", |it| &it.comment)))
        .add("State", state)
        .add("Waiting", waits)
        .add_all("Stalled", stall::of(job).map(stall::describe))
        .add_all(
            "Last progress",
            explained.progress.as_ref().map(stall::describe_progress),
        )
        .add("Running on", &explained.location)
        .add_all("Waiting for", waits_for)
        .add("Cluster", cluster(job))
        .add("Tool", &job.tool_type)
        .add_all("Image", image_version::of_job(job).map(image))
        .add_all(
            "Step image",
            image_version::of_steps(job).into_iter().map(image),
        )
        .add("Command", escape::line(&command))
        .add("Notifies", super::create::notify::describe(job))
        .add("Nodes", nodes(job).to_string())
        .add_all("GPUs", spec.map(requested_gpus))
        .add_all(
            "Segment",
            spec.filter(|spec| spec.segment > 1)
                .map(|spec| format!("{} nodes in one topology domain", spec.segment)),
        )
        .add(
            "Requires",
            spec.map(|spec| {
                let mut stated = Requirements::of(spec);
                stated.0.retain(|it| !matches!(it, Requirement::AllGpus));
                stated
            })
            .unwrap_or_default()
            .to_string(),
        )
        .add_all(
            "Memory",
            spec.and_then(|spec| memory::describe(spec.resources_per_node.as_ref()?))
                .map(|(size, _)| format!("{size} on each node")),
        )
        .add("Time limit", time_limit(job))
        .add(
            "Stall timeout",
            super::stacks::stall_timeout(job, explained.progress.as_ref()),
        )
        .add("Progress signal", super::stacks::progress_signal(job))
        .add("User", &job.user)
        .add("Array", array(job))
        .add("Set", place_in_set(job))
        .add("Depends on", depends_on(job))
        .add("Created", time(job.creation_time.as_ref()))
        .add("Started", time(info.start_time.as_ref()))
        .add("Finished", time(info.end_time.as_ref()))
        .add("Cancelled by", &job.ended_by)
        .add("Reason for the hold", &job.hold_reason)
        .add("Exit code", exit_code(job))
        .add("Retries", retries(job))
        .add("Avoids", avoids(job))
        .add_all("Error", info.errors.iter().map(error_text))
        .add_all("Warning", oom_kills::warnings(job))
        .add_all(
            "Warning",
            ([image_version::warnings(job), continuation::warnings(job)]
                .concat()
                .iter())
            .map(|text| escape::line(text).to_string()),
        )
        .add_all(
            "Continues",
            job.continuation.iter().map(|earlier| ids(&earlier.job)),
        )
        .add_all(
            "Continued by",
            (!job.continued_by.is_empty())
                .then(|| format!("{}, which has taken over its files", ids(&job.continued_by))),
        )
        .add_all("Idle GPUs", idle_gpus::of(job).map(idle_gpus::describe))
        .add("GPU-hours", goodput::summary(job))
        .add_all("Usage", goodput::charts(job))
        .add_all("Metrics", super::metrics::lines(job))
        .add_all("Warning", log_metrics::warnings(job));
    for attempt in &job.attempts {
        details.add_all(
            &format!("Attempt {}", attempt.number),
            attempt_lines(attempt, &info.errors, now),
        );
    }
    details
        .add(
            "Output file",
            escape::line(&file_pattern::script_output(job).unwrap_or_default()),
        )
        .add("Commit", escape::line(&crate::context_dir::commit(job)))
        .add("Logs", &files.logs)
        .add_all("Output", files.output.iter().cloned())
        .add_all("Workdir", files.working_directory.iter().cloned());
    details.render()
}

#[cfg(test)]
pub(super) mod tests {
    use trainyard_proto::v1::{
        Attempt, AttemptNode, AttemptOutcome, BatchAiError, DependencyCondition, ExecutionInfo,
        JobArrayMember, JobDependency, JobSpec, ResourceId,
    };
    use trainyard_shared::limits::UNLIMITED_TIME_S;

    use super::*;

    /// A job of two nodes that has failed.
    pub(in crate::commands::job) fn failed_job() -> Job {
        Job {
            name: "workspaces/w/experiments/e/jobs/train".into(),
            tool_type: "pytorch".into(),
            user: "ada".into(),
            execution_state: ExecutionState::Failed.into(),
            creation_time: Some(Timestamp {
                seconds: 1000,
                nanos: 0,
            }),
            spec: Some(JobSpec {
                node_count: 2,
                cluster: Some(ResourceId {
                    id: "workspaces/w/clusters/c".into(),
                }),
                ..JobSpec::default()
            }),
            execution_info: Some(ExecutionInfo {
                exit_code: Some(3),
                errors: vec![BatchAiError {
                    code: "JobFailed".into(),
                    message: "rank 1 on node-2 ended with exit code 3".into(),
                    details: vec![],
                }],
                ..ExecutionInfo::default()
            }),
            attempts: vec![Attempt {
                number: 1,
                outcome: AttemptOutcome::Failed.into(),
                start_time: Some(Timestamp {
                    seconds: 1000,
                    nanos: 0,
                }),
                end_time: Some(Timestamp {
                    seconds: 1010,
                    nanos: 0,
                }),
                nodes: vec![AttemptNode {
                    node: "nodes/node-2".into(),
                    gpus: vec![0, 1],
                    ..AttemptNode::default()
                }],
                ..Attempt::default()
            }],
            ..Job::default()
        }
    }

    #[test]
    fn the_longest_time_limit_is_shown_as_unlimited() {
        let shown = |seconds| {
            let mut job = failed_job();
            let spec = job.spec.as_mut().unwrap();
            spec.constraints.get_or_insert_default().max_wall_clock_time =
                Some(prost_types::Duration { seconds, nanos: 0 });
            time_limit(&job)
        };
        assert_eq!([3_600, UNLIMITED_TIME_S].map(shown), ["1h", "unlimited"]);
    }

    #[test]
    fn a_failed_job_says_why_and_where() {
        let text = details(
            &failed_job(),
            &JobExplanation::default(),
            &Locations {
                logs: "/srv/logs".into(),
                ..Locations::default()
            },
            &Timestamp {
                seconds: 1192,
                nanos: 0,
            },
        );
        assert!(
            text.contains("JobFailed: rank 1 on node-2 ended with exit code 3"),
            "{text}"
        );
        assert!(text.contains("failed after 10s"), "{text}");
        assert!(
            text.contains("node-2: not reported yet, GPUs 0,1"),
            "{text}"
        );
    }

    #[test]
    fn the_history_tells_what_was_retried_and_why() {
        let mut job = failed_job();
        let spec = job.spec.get_or_insert_default();
        spec.constraints.get_or_insert_default().max_retry_count = 3;
        spec.depends_on = vec![JobDependency {
            job: Some(ResourceId { id: "prep".into() }),
            condition: DependencyCondition::End.into(),
            array: false,
            ..Default::default()
        }];
        job.retry_count = 1;
        job.user = "ada".into();
        job.array = Some(JobArrayMember {
            uid: "u-1".into(),
            index: 2,
            size: 4,
            ..JobArrayMember::default()
        });
        job.waiting_for = vec!["workspaces/w/experiments/e/jobs/prep".into()];
        job.attempts.insert(
            0,
            Attempt {
                number: 1,
                outcome: AttemptOutcome::Failed.into(),
                exit_code: Some(9),
                start_time: Some(Timestamp::default()),
                end_time: Some(Timestamp {
                    seconds: 5,
                    nanos: 0,
                }),
                errors: vec![BatchAiError {
                    code: "JobFailed".into(),
                    message: "out of memory".into(),
                    details: vec![],
                }],
                ..Attempt::default()
            },
        );
        let text = details(
            &job,
            &JobExplanation::default(),
            &Locations::default(),
            &Timestamp::default(),
        );
        for line in [
            "Retries:      1 of 3\n",
            "Depends on:   prep (any result)\n",
            "Waiting for:  1 job: w/e/prep\n",
            "User:         ada\n",
            "Array:        index 2 of 4 in u-1\n",
            "Attempt 1:    failed with exit code 9 after 5s, started 1970-01-01T00:00:00Z\n",
            "              JobFailed: out of memory\n",
        ] {
            assert!(text.contains(line), "{line:?} in {text}");
        }
    }

    #[test]
    fn a_cluster_of_another_workspace_keeps_its_workspace() {
        let mut job = failed_job();
        job.name = "workspaces/other/experiments/e/jobs/train".into();
        assert_eq!(cluster(&job), "w/c");
    }
}
