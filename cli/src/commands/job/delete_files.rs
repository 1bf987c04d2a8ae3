//! `trainyard job delete --files`: says how much will be removed, asks, and deletes exactly the
//! jobs that were counted.

use trainyard_proto::v1::{ChangeJobsRequest, ChangeJobsResponse, FileRemoval, JobAction};
use trainyard_shared::text::size;

use super::bulk::{self, action};
use super::selection::Target;
use crate::api::Api;
use crate::error::Error;
use crate::output::console::{confirm, note, warn};
use crate::output::text::{count, ids};

/// See `ChangeJobsRequest.names`.
const MAX_NAMES: usize = 10_000;

pub(super) async fn delete(
    api: &Api,
    target: &Target,
    yes: bool,
) -> Result<ChangeJobsResponse, Error> {
    let mut request = ChangeJobsRequest {
        change: Some(action(JobAction::Delete)),
        remove_files: true,
        measure_files: true,
        ..ChangeJobsRequest::default()
    };
    let planned = bulk::send(api, target, request.clone()).await?;
    let jobs = match &planned.jobs[..] {
        [] => return Ok(planned),
        [only] => ids(only),
        _ => count(planned.changed, "job"),
    };
    let counted = planned.files.unwrap_or_default();
    let least = if counted.pending_jobs > 0 {
        "at least "
    } else {
        ""
    };
    note(&format!(
        "this deletes {jobs} and removes {least}{}",
        amount(&counted)
    ));
    warn_of_kept(&counted, &[]);
    confirm(
        yes,
        "Delete them? The files cannot be restored.",
        "nothing was deleted",
    )?;

    (request.measure_files, request.revision) = (false, planned.revision);
    // A job that has begun to match the filter meanwhile was not counted.
    let names: Vec<_> = planned.jobs.iter().flat_map(|name| name.parse()).collect();
    let is_listed = matches!(target, Target::Matching(..)) && names.len() <= MAX_NAMES;
    let named = is_listed.then_some(Target::Named(names));
    let mut result = bulk::send(api, named.as_ref().unwrap_or(target), request).await?;
    result
        .skipped
        .extend(planned.skipped.into_iter().filter(|_| is_listed));
    let removed = result.files.clone().unwrap_or_default();
    note(&format!("removed {}", amount(&removed)));
    if removed.pending_jobs > 0 {
        let jobs = count(removed.pending_jobs, "job");
        note(&format!("removing the files of {jobs} in the background"));
    }
    warn_of_kept(&removed, &counted.reasons);
    Ok(result)
}

fn amount(removal: &FileRemoval) -> String {
    format!(
        "{} ({})",
        count(removal.files, "file"),
        size::format(removal.bytes)
    )
}

/// Leaves out the reasons that were `said` before.
fn warn_of_kept(removal: &FileRemoval, said: &[String]) {
    let mut reasons = removal.reasons.clone();
    reasons.retain(|reason| !said.contains(reason));
    if let more @ 1.. = removal
        .kept_jobs
        .saturating_sub(removal.reasons.len() as u64)
    {
        reasons.push(format!("files of {} stay too", count(more, "other job")));
    }
    warn(&reasons);
}
