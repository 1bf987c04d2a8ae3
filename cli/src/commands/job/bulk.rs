//! Applies one change to many jobs and reports the result. Falls back to one request per job if the
//! schedulers are older.

use std::collections::BTreeSet;

use prost_types::FieldMask;
use tonic::Status;
use trainyard_proto::v1::{
    ChangeJobsRequest, ChangeJobsResponse, DeleteJobRequest, GetJobRequest, Job, JobAction,
    JobChange, JobSpec, ResourceId, RetryJobRequest, SkippedJobs, TerminateJobRequest,
    UpdateJobRequest,
};
use trainyard_shared::job::accessors::applies_to;
use trainyard_shared::validate::changed_constraints;

use super::selection::{Target, as_array};
use super::state::state;
use super::wait::many::fetch;
use crate::api::errors::{describe, is_too_old};
use crate::api::{Api, Query};
use crate::args::Format;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::{note, warn};
use crate::output::text::count;
use crate::output::write;

/// A terminal shows a line for each changed job up to this number, and otherwise only their count.
const MAX_LINES: usize = 20;

/// A change without further fields.
pub(super) fn action(action: JobAction) -> JobChange {
    JobChange {
        action: action.into(),
        ..JobChange::default()
    }
}

/// Changes the jobs. One that cannot be changed does not stop the others.
pub(super) async fn apply(
    api: &Api,
    target: &Target,
    change: &JobChange,
) -> Result<ChangeJobsResponse, Error> {
    use JobAction::{Requeue, Retry, Signal};
    let mut request = ChangeJobsRequest {
        change: Some(change.clone()),
        ..ChangeJobsRequest::default()
    };
    match target {
        Target::Named(names) => request.names = names.iter().map(ToString::to_string).collect(),
        Target::Matching(parent, filter) => {
            (request.parent, request.filter) = (parent.clone(), filter.clone())
        }
    }
    let answer = match change.action() {
        Retry | Requeue | Signal | JobAction::Delete => api.change_jobs(request).await,
        // A repeat would also select the jobs that were submitted meanwhile.
        _ if request.names.is_empty() => api.change_jobs(request).await,
        _ => api.client().change_named_jobs(request).await,
    };
    let has_single_call = match change.action() {
        Requeue | Signal => false,
        Retry => change.max_wall_clock_time.is_none(),
        _ => true,
    };
    match answer {
        Err(status) if is_too_old(&status) && has_single_call => {
            one_by_one(api, target, change).await
        }
        Err(status) if is_too_old(&status) => Err(Error::failure(
            "the schedulers are too old for this command; upgrade all of them (`trainyard member list` shows their versions)",
        )),
        answer => Ok(answer?),
    }
}

async fn one_by_one(
    api: &Api,
    target: &Target,
    change: &JobChange,
) -> Result<ChangeJobsResponse, Error> {
    let mut result = ChangeJobsResponse::default();
    let refusal = |status: Status| SkippedJobs {
        count: 1,
        reason: describe(&status),
        refused: true,
    };
    let (mut jobs, mut selected) = (Vec::new(), Vec::new());
    match target {
        Target::Matching(parent, filter) => {
            let query = Query {
                parent: parent.clone(),
                filter: filter.clone(),
                // Other jobs may depend on the older ones.
                order_by: "creation_time".to_owned(),
            };
            selected = api.query_jobs_checked(&query).await?.jobs;
        }
        Target::Named(names) => {
            for name in names {
                match api
                    .get_job(GetJobRequest {
                        name: name.to_string(),
                    })
                    .await
                {
                    Ok(job) => jobs.push(job),
                    Err(status) => match as_array(api, name).await? {
                        members if members.is_empty() => result.skipped.push(refusal(status)),
                        members => selected.extend(members),
                    },
                }
            }
        }
    }
    // Older schedulers cannot update running jobs.
    let is_meant = |job: &Job| {
        let meant = if change.action() == JobAction::Update {
            &action(JobAction::Hold)
        } else {
            change
        };
        applies_to(meant, job.execution_state())
    };
    let (meant, others): (Vec<Job>, Vec<Job>) = selected.into_iter().partition(is_meant);
    result
        .skipped
        .extend(others.first().map(|first| SkippedJobs {
            count: others.len() as u64,
            reason: format!(
                "the state of {} is {}",
                first.name,
                state(first.execution_state())
            ),
            refused: false,
        }));
    for job in jobs.into_iter().chain(meant) {
        let name = job.name.clone();
        let answer = match change.action() {
            JobAction::Retry => api
                .retry_job(RetryJobRequest { name: name.clone() })
                .await
                .map(drop),
            JobAction::Terminate => api
                .terminate_job(TerminateJobRequest { name: name.clone() })
                .await
                .map(drop),
            JobAction::Delete => {
                let (name, etag) = (name.clone(), String::new());
                api.delete_job(DeleteJobRequest { name, etag }).await
            }
            _ => api.update_job(update(job, change)).await.map(drop),
        };
        match answer {
            Ok(()) => result.jobs.push(name),
            Err(status) => result.skipped.push(refusal(status)),
        }
    }
    result.changed = result.jobs.len() as u64;
    Ok(result)
}

/// The update of one job. Constraints are replaced as a whole, so the job must not have changed
/// since it was read.
pub(super) fn update(job: Job, change: &JobChange) -> UpdateJobRequest {
    let before = job
        .spec
        .as_ref()
        .and_then(|spec| spec.constraints.as_deref());
    let spec = JobSpec {
        scheduling_priority: change.scheduling_priority,
        cluster: (!change.cluster.is_empty()).then(|| ResourceId {
            id: change.cluster.clone(),
        }),
        constraints: changed_constraints(change, before),
        ..JobSpec::default()
    };
    let mut paths = Vec::new();
    paths.extend((change.action() != JobAction::Update).then_some("held"));
    paths.extend((spec.scheduling_priority != 0).then_some("spec.scheduling_priority"));
    paths.extend(spec.cluster.as_ref().map(|_| "spec.cluster"));
    paths.extend(spec.constraints.as_ref().map(|_| "spec.constraints"));
    let paths = paths.into_iter().map(str::to_owned).collect();
    UpdateJobRequest {
        job: Some(Job {
            name: job.name,
            etag: if spec.constraints.is_some() {
                job.etag
            } else {
                String::new()
            },
            held: change.action() == JobAction::Hold,
            spec: Some(spec),
            ..Job::default()
        }),
        update_mask: Some(FieldMask { paths }),
    }
}

/// Applies a change and prints the changed jobs. `verb` is what was done to them, such as `held`.
pub(super) async fn run(
    context: &Context,
    target: &Target,
    change: &JobChange,
    verb: &str,
) -> Result<u8, Error> {
    let api = context.api()?;
    let result = apply(&api, target, change).await?;
    warn(&result.warnings);
    if matches!(context.output().format(), Format::Json | Format::Yaml) {
        let found = fetch(&api, &BTreeSet::from_iter(result.jobs.iter().cloned())).await?;
        let jobs: Vec<Job> = found.into_iter().filter_map(|(_, job)| job).collect();
        print_jobs(context, target, &jobs, |_| String::new())?;
    } else {
        print_names(context, &result, verb)?;
    }
    conclude(&result, verb)
}

/// Prints jobs as a list, or alone if exactly that job was named.
pub(super) fn print_jobs(
    context: &Context,
    target: &Target,
    jobs: &[Job],
    line: impl Fn(&Job) -> String,
) -> Result<(), Error> {
    match (target, jobs) {
        (Target::Named(names), [job]) if names.iter().all(|name| name.as_str() == job.name) => {
            context.output().one(job, line)
        }
        _ if is_abridged(context, jobs.len()) => Ok(()),
        _ => context
            .output()
            .list(jobs, |jobs| jobs.iter().map(line).collect()),
    }
}

/// Prints a line for each changed job, unless the output is JSON or YAML.
pub(super) fn print_names(
    context: &Context,
    result: &ChangeJobsResponse,
    verb: &str,
) -> Result<(), Error> {
    let prefix = match context.output().format() {
        Format::Table if !is_abridged(context, result.jobs.len()) => format!("{verb} "),
        Format::Name => String::new(),
        Format::Table | Format::Json | Format::Yaml => return Ok(()),
    };
    let lines = result.jobs.iter().map(|name| format!("{prefix}{name}\n"));
    write(&lines.collect::<String>())
}

fn is_abridged(context: &Context, jobs: usize) -> bool {
    jobs > MAX_LINES && context.width().is_some()
}

/// Prints the counts and the reasons for skipping to stderr. Fails if the change was refused for
/// any job.
pub(super) fn conclude(result: &ChangeJobsResponse, verb: &str) -> Result<u8, Error> {
    let skipped: u64 = result.skipped.iter().map(|group| group.count).sum();
    match (result.changed, skipped) {
        (0, 0) => note("no job matches; run `trainyard job list` to see the jobs"),
        (1, 0) => {}
        (changed, 0) => note(&format!("{verb} {}", count(changed, "job"))),
        (changed, _) => note(&format!(
            "{verb} {}, skipped {skipped}",
            count(changed, "job")
        )),
    }
    if result.changed > result.jobs.len() as u64 {
        note(&format!("only the first {} are listed", result.jobs.len()));
    }
    let mut refusals = Vec::new();
    for group in &result.skipped {
        let text = match group.count.saturating_sub(1) {
            0 => group.reason.clone(),
            more => format!("{} (and {more} more)", group.reason),
        };
        match group.refused {
            true => refusals.push(text),
            false => note(&format!("skipped: {text}")),
        }
    }
    match refusals.is_empty() {
        true => Ok(0),
        false => Err(Error::failure(refusals.join("\n"))),
    }
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{ExecutionState, JobArrayMember};

    use super::*;
    use crate::testing::{EXPERIMENT, name_of, start_scheduler};

    #[tokio::test]
    async fn an_older_scheduler_gets_a_call_for_each_job_of_an_array_or_a_filter() {
        use ExecutionState::{Failed, Running};
        let (scheduler, api) = start_scheduler().await;
        // The first job of the array was deleted.
        for (index, state) in [(1, Failed), (2, Running), (3, Failed)] {
            scheduler.put_job(Job {
                name: name_of(&format!("lr-{index}")),
                execution_state: state.into(),
                array: Some(JobArrayMember {
                    index,
                    ..JobArrayMember::default()
                }),
                ..Job::default()
            });
        }
        scheduler.put("lr-4", Failed);
        let retry = action(JobAction::Retry);
        let array = Target::Named(vec![name_of("lr").parse().unwrap()]);
        let result = apply(&api, &array, &retry).await.unwrap();
        assert_eq!(result.jobs, ["lr-1", "lr-3"].map(name_of));
        assert_eq!(
            (result.skipped[0].count, result.skipped[0].refused),
            (1, false)
        );
        assert_eq!(conclude(&result, "queued again").unwrap(), 0);

        let matching = |filter: &str| Target::Matching(EXPERIMENT.into(), filter.into());
        let none = apply(&api, &matching("state != failed"), &retry).await;
        assert_eq!(none.unwrap().changed, 0);
        let rest = apply(&api, &matching(""), &retry).await;
        assert_eq!(rest.unwrap().jobs, [name_of("lr-4")]);
        let requeue = apply(&api, &array, &action(JobAction::Requeue)).await;
        assert!(requeue.unwrap_err().to_string().contains("too old"));
    }

    #[tokio::test]
    async fn a_cancellation_by_filter_is_not_repeated_after_a_lost_response() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("new", ExecutionState::Running);
        scheduler.lose_next_response();
        let all = Target::Matching(EXPERIMENT.into(), String::new());
        let error = apply(&api, &all, &action(JobAction::Terminate))
            .await
            .unwrap_err();
        assert!(error.to_string().contains("not known whether"), "{error}");
        scheduler.lose_next_response();
        let error = api.terminate_jobs(Default::default()).await.unwrap_err();
        assert!(error.message().contains("not known whether"), "{error}");
    }
}
