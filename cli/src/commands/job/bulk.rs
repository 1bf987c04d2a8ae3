//! Applies one change to many jobs and reports the result.

use std::collections::BTreeSet;

use trainyard_proto::v1::{ChangeJobsRequest, ChangeJobsResponse, Job, JobAction, JobChange};

use super::selection::Target;
use super::wait::many::fetch;
use crate::api::Api;
use crate::args::Format;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::{note, warn};
use crate::output::text::count;
use crate::output::write_lines;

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
    let request = ChangeJobsRequest {
        change: Some(change.clone()),
        ..ChangeJobsRequest::default()
    };
    send(api, target, request).await
}

/// As [`apply`], for a request that lacks only its jobs.
pub(super) async fn send(
    api: &Api,
    target: &Target,
    mut request: ChangeJobsRequest,
) -> Result<ChangeJobsResponse, Error> {
    use JobAction::{Requeue, Retry, Signal};
    match target {
        Target::Named(names) => request.names = names.iter().map(ToString::to_string).collect(),
        Target::Matching(parent, filter) => {
            (request.parent, request.filter) = (parent.clone(), filter.clone())
        }
    }
    let answer = match request
        .change
        .as_ref()
        .map(JobChange::action)
        .unwrap_or_default()
    {
        Retry | Requeue | Signal | JobAction::Delete => api.change_jobs(request).await,
        // A repeat would also select the jobs that were submitted meanwhile.
        _ if request.names.is_empty() => api.change_jobs(request).await,
        _ => api.client().change_named_jobs(request).await,
    };
    Ok(answer?)
}

/// Applies a change and prints the changed jobs. `verb` is what was done to them, such as `held`.
pub(super) async fn run(
    context: &Context,
    target: &Target,
    change: &JobChange,
    verb: &str,
) -> Result<u8, Error> {
    let result = apply(&context.api()?, target, change).await?;
    report(context, target, &result, verb).await
}

/// Prints the result of a change.
pub(super) async fn report(
    context: &Context,
    target: &Target,
    result: &ChangeJobsResponse,
    verb: &str,
) -> Result<u8, Error> {
    warn(&result.warnings);
    if matches!(context.output().format(), Format::Json | Format::Yaml) {
        let found = fetch(
            &context.api()?,
            &BTreeSet::from_iter(result.jobs.iter().cloned()),
        )
        .await?;
        let jobs: Vec<Job> = found.into_iter().filter_map(|(_, job)| job).collect();
        print_jobs(context, target, &jobs, |_| String::new())?;
    } else {
        print_names(context, result, verb)?;
    }
    conclude(result, verb)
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
    write_lines(result.jobs.iter().map(|name| format!("{prefix}{name}")))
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
        if group.refused {
            refusals.push(text)
        } else {
            note(&format!("skipped: {text}"))
        }
    }
    if refusals.is_empty() {
        Ok(0)
    } else {
        Err(Error::failure(refusals.join("\n")))
    }
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::ExecutionState;

    use super::*;
    use crate::tests::{EXPERIMENT, start_scheduler};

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
