//! `SearchJobs`, `FindJob` and `PreviewJob` of `JobService`: the reads behind a table of jobs, a
//! short name and a submission form.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tonic::{Request, Status};
use trainyard_core::filter::{Filter, Kind};
use trainyard_core::{Search, SearchOrder, SearchQuery};
use trainyard_http::Cache;
use trainyard_proto::v1::{
    FindJobRequest, FindJobResponse, Job, JobPreview, PreviewJobRequest, Role, SearchJobsRequest,
    SearchJobsResponse,
};
use trainyard_shared::names::{ExperimentName, JobName};

use super::fields::{child, jobs_parent, name, required};
use super::{resource, usage_history};
use crate::auth;
use crate::context::Context;
use crate::router::client_name;
use crate::rpc::status;

/// Jobs that are read while the state is locked.
const SLICE: usize = 512;
/// Most rows of a page.
const MAX_ROWS: u32 = 200;
/// A search that takes longer returns what it has found.
const MAX_TIME: Duration = Duration::from_secs(10);
/// How long a search is reused while the state does not change. Utilisation and run times change
/// without the state.
const FRESH: Duration = Duration::from_secs(1);
/// Most searches that are kept for reuse, and most rows that such a search holds before its page.
const KEPT: usize = 16;
const KEPT_ROWS: usize = 1_000;

/// An empty [`Context::searches`]. All open job lists refresh after the same change, and share one
/// search.
pub fn recent_searches() -> Arc<Cache<(Arc<Search>, bool)>> {
    Cache::new(FRESH, KEPT)
}

pub(super) async fn search(
    context: &Context,
    request: Request<SearchJobsRequest>,
) -> Result<SearchJobsResponse, Status> {
    let user = client_name(&request);
    let (metadata, _, request) = request.into_parts();
    jobs_parent(&request.parent)?;
    let query = SearchQuery {
        filter: resource::filter(Kind::Job, &request.filter)?,
        row_filter: Filter::parse(Kind::Job, &request.row_filter)
            .map_err(|error| status::invalid_field("row_filter", error.to_string()))?,
        order: SearchOrder::parse(&request.order_by)
            .map_err(|message| status::invalid_field("order_by", message))?,
        parent: request.parent.clone(),
        folds_arrays: request.fold_arrays,
        skip: request.skip as usize,
        page_size: request.page_size.min(MAX_ROWS) as usize,
    };
    context.catch_up(&metadata).await?;
    let (revision, readable) = readable_workspaces(context);
    let is_kept = query.skip <= KEPT_ROWS;
    let run = async || Ok(scan(context, query, &readable).await);
    let (search, incomplete) = if is_kept {
        let key = format!("{revision} {readable:?} {request:?}");
        context.searches.get(&key, run).await?
    } else {
        run().await?
    };
    Ok(SearchJobsResponse {
        incomplete,
        ..search.page(&context.state(), &user)
    })
}

pub(super) async fn find(
    context: &Context,
    request: Request<FindJobRequest>,
) -> Result<FindJobResponse, Status> {
    let user = client_name(&request);
    let (metadata, _, request) = request.into_parts();
    jobs_parent(&request.parent)?;
    let _: JobName = name(
        "job_id",
        &format!("workspaces/w/experiments/e/jobs/{}", request.job_id),
    )?;
    context.catch_up(&metadata).await?;
    let (_, readable) = readable_workspaces(context);
    let is_readable = |job: &str| {
        (job.parse::<JobName>()).is_ok_and(|job| readable.contains(job.workspace().as_str()))
    };
    let calling = request.calling_job.parse::<JobName>().ok();
    let parents = calling.map(|job| job.experiment().to_string());
    let state = context.state();
    let caller = (&*user, request.only_own);
    let mut found = (parents.iter().chain([&request.parent]))
        .map(|parent| state.find_job(caller, (parent, &request.job_id), is_readable));
    let names = found.find(|names| !names.as_ref().is_ok_and(Vec::is_empty));
    let names = names
        .transpose()
        .map_err(|refusal| status::refusal(&refusal))?;
    let names = names.unwrap_or_default();
    let owner = match &names[..] {
        [only] => state.other_owner(&user, only),
        _ => None,
    };
    let id = &request.job_id;
    let warnings =
        Vec::from_iter(owner.map(|owner| {
            format!("{id} is a job of {owner}, because you have none with that name")
        }));
    Ok(FindJobResponse { names, warnings })
}

/// The state's revision, and the workspaces that the caller may read at that revision.
fn readable_workspaces(context: &Context) -> (u64, BTreeSet<String>) {
    let state = context.state();
    let rights = auth::current_rights(context, &state);
    let names = state.workspace_names();
    let readable = names.filter(|name| rights.read_all() || rights.include(Role::Reader, name));
    (state.index(), readable.map(str::to_owned).collect())
}

/// Runs a search. It does not depend on the caller. Also returns whether it was stopped before the
/// last job.
async fn scan(
    context: &Context,
    query: SearchQuery,
    readable: &BTreeSet<String>,
) -> (Arc<Search>, bool) {
    let mut search = Search::new(query, usage_history::samples(context), context.clock.now());
    let started = Instant::now();
    let incomplete = loop {
        let has_more = search.step(&context.state(), |it| readable.contains(it), SLICE);
        if !has_more || started.elapsed() > MAX_TIME {
            break has_more;
        }
        // Commands that wait to be applied come first.
        tokio::task::yield_now().await;
    };
    search.sort();
    (Arc::new(search), incomplete)
}

pub(super) async fn preview(
    context: &Context,
    request: Request<PreviewJobRequest>,
) -> Result<JobPreview, Status> {
    let user = client_name(&request);
    let (metadata, _, request) = request.into_parts();
    let parent: ExperimentName = name("parent", &request.parent)?;
    let name = child("job_id", JobName::new(&parent, &request.job_id))?;
    let mut spec = required("spec", request.spec)?;
    spec.node_count = spec.node_count.max(1);
    context.catch_up(&metadata).await?;
    super::new_job::complete(context, &name, &mut spec, None)?;
    let workspace = parent.workspace();
    let job = Job {
        name: name.to_string(),
        spec: Some(spec),
        user,
        ..Job::default()
    };
    let state = context.state();
    if state.workspace(workspace.as_str()).is_none() {
        return Err(status::not_found(workspace.as_str()));
    }
    let unresponsive = context.unresponsive(&state);
    let now = context.clock.now();
    let mut preview = state
        .preview(&workspace, &job, &unresponsive, &now)
        .map_err(|violation| status::invalid_field(&violation.field, violation.message))?;
    // The jobs that must finish first may belong to other workspaces.
    if let Some(estimate) = &mut preview.estimated_start {
        estimate.after.clear();
    }
    auth::current_rights(context, &state).hide_jobs(&mut preview);
    Ok(preview)
}
