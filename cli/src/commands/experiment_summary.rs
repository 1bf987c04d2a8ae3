//! What `experiment show` says about the experiment's jobs. A job that was continued does not
//! count, because its continuation has its place.

use std::collections::BTreeMap;

use trainyard_proto::v1::{Job, ListJobsRequest, ReportUsageRequest, SearchJobsRequest};
use trainyard_shared::job::accessors::short_name;
use trainyard_shared::job::displayed_state::DisplayedState;
use trainyard_shared::job::error_code::ErrorCode;

use crate::api::Api;
use crate::commands::job::outcome::error_text;
use crate::error::Error;
use crate::output::table::{Details, one_line};

const CURRENT: &str = "state != continued";
/// The newest failed jobs that are read.
const FAILURES: usize = 200;
/// Reasons that are shown.
const REASONS: usize = 10;
/// Jobs that are named for one reason.
const NAMES: usize = 3;

pub(super) async fn add(api: &Api, experiment: &str, details: &mut Details) -> Result<(), Error> {
    let search = SearchJobsRequest {
        parent: experiment.to_owned(),
        filter: CURRENT.to_owned(),
        ..SearchJobsRequest::default()
    };
    let usage = ReportUsageRequest {
        parent: experiment.to_owned(),
        ..ReportUsageRequest::default()
    };
    let (found, usage, failed) = tokio::try_join!(
        api.search_jobs(search),
        api.report_usage(usage),
        newest_failed(api, experiment)
    )?;
    let states = DisplayedState::ALL.into_iter().filter_map(|state| {
        let jobs = found.counts.get(state.word())?;
        Some(format!("{jobs} {}", state.label()))
    });
    let states = Vec::from_iter(states).join(", ");
    let hours = usage.rows.iter().fold(0.0, |sum, row| sum + row.gpu_hours);
    let mut reasons = reasons(&failed);
    let named = |reasons: &[(usize, String)]| reasons.iter().map(|it| it.0 as u64).sum::<u64>();
    reasons.truncate(REASONS);
    let total = found.counts.get(DisplayedState::Failed.word());
    let more = total.map_or(0, |total| total.saturating_sub(named(&reasons)));
    let more = (more > 0)
        .then(|| format!("{more} more; `trainyard job list --filter 'state = failed'` lists all"));
    details
        .add("Jobs", if states.is_empty() { "none" } else { &states })
        .add("GPU-hours", format!("{hours:.2}"))
        .add_all("Failed", reasons.into_iter().map(|it| it.1).chain(more));
    Ok(())
}

async fn newest_failed(api: &Api, experiment: &str) -> Result<Vec<Job>, tonic::Status> {
    let mut pages = api.pages(ListJobsRequest {
        parent: experiment.to_owned(),
        filter: format!("{CURRENT} AND state = failed AND state != cancelled"),
        order_by: "creation_time desc".to_owned(),
        page_size: FAILURES as u32,
        ..ListJobsRequest::default()
    });
    let mut jobs = Vec::new();
    while jobs.len() < FAILURES
        && let Some(page) = pages.next().await?
    {
        jobs.extend(page.jobs);
    }
    Ok(jobs)
}

/// One line for the jobs of an array that failed alike, with their number. First causes come before
/// their consequences.
fn reasons(failed: &[Job]) -> Vec<(usize, String)> {
    let mut groups: BTreeMap<_, Vec<&Job>> = BTreeMap::new();
    for job in failed {
        let info = job.execution_info.as_ref();
        let code = info
            .and_then(|info| info.errors.first())
            .map_or("", |it| &it.code);
        let is_consequence = [ErrorCode::DependencyFailed, ErrorCode::SetFailed]
            .map(|it| it.as_str())
            .contains(&code);
        let newest_first = std::cmp::Reverse(job.sequence);
        let key = (
            is_consequence,
            newest_first,
            code,
            info.and_then(|it| it.exit_code),
        );
        groups.entry(key).or_default().insert(0, job);
    }
    let line = |jobs: Vec<&Job>| {
        let mut names =
            Vec::from_iter(jobs.iter().take(NAMES).map(|job| short_name(job))).join(", ");
        if jobs.len() > NAMES {
            names += &format!(" and {} more", jobs.len() - NAMES);
        }
        let infos = jobs.iter().flat_map(|job| &job.execution_info);
        let error = infos.flat_map(|info| &info.errors).next().map(error_text);
        (
            jobs.len(),
            format!("{names}: {}", one_line(&error.unwrap_or_default())),
        )
    };
    groups.into_values().map(line).collect()
}
