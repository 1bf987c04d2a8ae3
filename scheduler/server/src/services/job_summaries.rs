//! `SummaryService.ListJobSummaries`: the jobs that the caller can read, as compact rows.

use tonic::{Request, Status};
use trainyard_core::SummaryPage;
use trainyard_proto::v1::{ListJobSummariesRequest, ListJobSummariesResponse, Role};

use crate::auth::Reader;
use crate::context::Context;
use crate::router::client_name;
use crate::rpc::status;

/// Jobs that are read while the state is locked.
const SLICE: usize = 512;
/// Most entries of each filter.
const MAX_ENTRIES: usize = 10_000;

pub(super) async fn list(
    context: &Context,
    request: Request<ListJobSummariesRequest>,
) -> Result<ListJobSummariesResponse, Status> {
    let caller = client_name(&request);
    let (metadata, _, request) = request.into_parts();
    for (field, entries) in [
        ("numbers", request.numbers.len()),
        ("users", request.users.len()),
        ("display_names", request.display_names.len()),
        ("clusters", request.clusters.len()),
        ("workspaces", request.workspaces.len()),
        ("states", request.states.len()),
    ] {
        if entries > MAX_ENTRIES {
            return Err(status::invalid_field(
                field,
                format!("has more than {MAX_ENTRIES} entries; split the request"),
            ));
        }
    }
    context.catch_up(&metadata).await?;
    let (reasons, estimates) = (request.include_reasons, request.include_estimates);
    let page = SummaryPage::new(&context.state(), request, &caller);
    let mut page = page.ok_or_else(|| {
        status::invalid_field(
            "page_token",
            "is not a token of this list; start again without it",
        )
    })?;
    let reader = Reader::current();
    loop {
        let has_more = {
            let state = context.state();
            let rights = reader.rights(context, &state);
            page.step(
                &state,
                |workspace| rights.include(Role::Reader, workspace),
                SLICE,
            )
        };
        if !has_more {
            break;
        }
        // Commands that wait to be applied come first.
        tokio::task::yield_now().await;
    }
    let (mut jobs, next_page_token) = page.finish();
    let now = context.clock.now();
    if reasons || estimates {
        let state = context.state();
        let unresponsive = context.unresponsive(&state);
        state.explain_summaries(&mut jobs, estimates, &unresponsive, &now);
    }
    Ok(ListJobSummariesResponse {
        jobs,
        next_page_token,
        time: Some(now),
        caller,
    })
}
