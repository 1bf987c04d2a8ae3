//! The jobs that failed only because a job did that now runs again: `with_dependents` retries them,
//! and otherwise their user is told how to.

use std::collections::BTreeSet;
use std::sync::Arc;

use tonic::Status;
use trainyard_proto::v1::{
    ChangeJobsRequest, ChangeJobsResponse, JobAction, JobChange, RetrySecrets, SkippedJobs,
};
use trainyard_shared::names::ids;
use trainyard_shared::text::plural;

use super::job_changes::{self, MAX_NAMES};
use crate::context::Context;

/// Most jobs and arrays that a hint names.
const MAX_SHOWN: usize = 20;

/// Names the user's jobs that failed because these did, with the command that retries them.
pub(super) fn hint(context: &Context, user: &str, jobs: &[String]) -> Option<String> {
    jobs.first()?;
    let state = context.state();
    let failed = state.failed_dependents(user, jobs);
    let names = state.groups_of(&failed);
    let first = if names.len() > MAX_SHOWN {
        "the first of "
    } else {
        ""
    };
    let names = Vec::from_iter(names.iter().take(MAX_SHOWN).map(|name| ids(name)));
    let jobs = plural::count(failed.len() as u64, "dependent job");
    let them = if failed.len() == 1 { "it" } else { "them" };
    failed.first().map(|_| {
        format!(
            "{jobs} could not run, and will not start automatically without --with-dependents; retry {first}{them} with: trainyard job retry {}",
            names.join(" ")
        )
    })
}

/// Retries the user's jobs that failed because these did. A job is refused until all its
/// dependencies are queued, so this repeats while it makes progress.
pub(super) async fn retry(
    context: &Arc<Context>,
    user: &str,
    jobs: &[String],
    (change, secrets): (JobChange, Option<RetrySecrets>),
) -> ChangeJobsResponse {
    let mut left = context.state().failed_dependents(user, jobs);
    let mut total = ChangeJobsResponse::default();
    loop {
        let before = total.jobs.len();
        total.skipped.clear();
        for names in left.chunks(MAX_NAMES) {
            let request = ChangeJobsRequest {
                names: names.to_vec(),
                change: Some(change.clone()),
                secrets: secrets.clone(),
                ..ChangeJobsRequest::default()
            };
            match job_changes::retry_some(context, &request).await {
                Ok((changed, skipped)) => {
                    total.jobs.extend(changed);
                    total
                        .skipped
                        .extend(skipped.into_iter().filter(|it| it.refused));
                }
                Err(error) => total.skipped.push(refused(names, &error)),
            }
        }
        let done = BTreeSet::from_iter(total.jobs.iter().skip(before));
        left.retain(|name| !done.contains(name));
        if done.is_empty() || left.is_empty() {
            return total;
        }
    }
}

fn refused(names: &[String], error: &Status) -> SkippedJobs {
    SkippedJobs {
        count: names.len() as u64,
        reason: error.message().to_owned(),
        refused: true,
    }
}

/// What follows from new jobs that continue others. Returns the dependents that were queued
/// again, and the warnings for the caller.
pub(super) async fn after_continuation(
    context: &Arc<Context>,
    user: &str,
    jobs: &[String],
    with_dependents: bool,
) -> (Vec<String>, Vec<String>) {
    if !with_dependents {
        return (Vec::new(), Vec::from_iter(hint(context, user, jobs)));
    }
    let change = JobChange {
        action: JobAction::Retry.into(),
        ..JobChange::default()
    };
    let done = retry(context, user, jobs, (change, None)).await;
    (context.state().groups_of(&done.jobs), refusals(&done))
}

/// Warnings about the dependents that stay failed, usually because they need another job too.
pub(super) fn refusals(done: &ChangeJobsResponse) -> Vec<String> {
    let warning = |it: &SkippedJobs| {
        let jobs = plural::count(it.count, "dependent job");
        format!("{jobs} could not be queued again: {}", it.reason)
    };
    done.skipped.iter().map(warning).collect()
}
