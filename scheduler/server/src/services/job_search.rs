//! `JobService.SearchJobs` and `JobService.PreviewJob`: the reads behind a table of jobs and a submission form.

use std::time::{Duration, Instant};

use tonic::{Request, Status};
use trainyard_core::filter::{Filter, Kind};
use trainyard_core::{Search, SearchOrder, SearchQuery};
use trainyard_proto::v1::{
    Job, JobPreview, PreviewJobRequest, SearchJobsRequest, SearchJobsResponse,
};
use trainyard_shared::names::{ExperimentName, JobName};
use trainyard_shared::validate;

use super::fields::{check, child, name, required};
use super::jobs::{check_cluster, check_priority, list_parent};
use super::{resource, usage_history};
use crate::auth::Reader;
use crate::context::Context;
use crate::rpc::router::client_name;
use crate::rpc::status;

/// Jobs that are read while the state is locked.
const SLICE: usize = 512;
/// Most rows of a page.
const MAX_ROWS: u32 = 200;
/// A search that takes longer returns what it has found.
const MAX_TIME: Duration = Duration::from_secs(10);

pub(super) async fn search(
    context: &Context,
    request: Request<SearchJobsRequest>,
) -> Result<SearchJobsResponse, Status> {
    let user = client_name(&request);
    let (metadata, _, request) = request.into_parts();
    list_parent(&request.parent)?;
    let query = SearchQuery {
        filter: resource::filter(Kind::Job, &request.filter)?,
        row_filter: Filter::parse(Kind::Job, &request.row_filter)
            .map_err(|error| status::invalid_field("row_filter", error.to_string()))?,
        order: SearchOrder::parse(&request.order_by)
            .map_err(|message| status::invalid_field("order_by", message))?,
        parent: request.parent,
        folds_arrays: request.fold_arrays,
        skip: request.skip as usize,
        page_size: request.page_size.min(MAX_ROWS) as usize,
        user,
    };
    context.catch_up(&metadata).await?;
    let mut search = Search::new(query, usage_history::samples(context), context.clock.now());
    let (reader, started) = (Reader::current(), Instant::now());
    let incomplete = loop {
        let has_more = {
            let state = context.state();
            search.step(&state, |job| reader.sees(context, &state, job), SLICE)
        };
        if !has_more || started.elapsed() > MAX_TIME {
            break has_more;
        }
        // Commands that wait to be applied come first.
        tokio::task::yield_now().await;
    };
    search.sort();
    Ok(SearchJobsResponse {
        incomplete,
        ..search.page(&context.state())
    })
}

pub(super) async fn preview(
    context: &Context,
    request: Request<PreviewJobRequest>,
) -> Result<JobPreview, Status> {
    let user = client_name(&request);
    let (metadata, _, request) = request.into_parts();
    let parent: ExperimentName = name("parent", &request.parent)?;
    let name = child("job_id", JobName::new(&parent, &request.job_id))?;
    let spec = required("spec", request.spec)?;
    check(&name, &validate::job(&spec))?;
    context.catch_up(&metadata).await?;
    let workspace = parent.workspace();
    check_cluster(context, &workspace, &spec)?;
    check_priority(context, &name, &spec)?;
    let job = Job {
        name: name.to_string(),
        spec: Some(spec),
        user,
        ..Job::default()
    };
    let leadership = context.leadership.borrow().clone();
    let state = context.state();
    if state.workspace(workspace.as_str()).is_none() {
        return Err(status::not_found(workspace.as_str()));
    }
    let unresponsive = leadership.map(|it| it.unresponsive(&state));
    let now = context.clock.now();
    let mut preview = state
        .preview(&workspace, &job, &unresponsive.unwrap_or_default(), &now)
        .map_err(|violation| status::invalid_field(&violation.field, violation.message))?;
    // The jobs that must finish first may belong to other workspaces.
    if let Some(estimate) = &mut preview.estimated_start {
        estimate.after.clear();
    }
    Reader::current()
        .rights(context, &state)
        .hide_jobs(&mut preview);
    Ok(preview)
}
