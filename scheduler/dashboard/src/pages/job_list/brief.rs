//! The newest rows of a job list in a few words each, for a card of another page.

use maud::{Html, html};
use prost_types::Timestamp;
use tonic::Status;
use trainyard_http::Calls;
use trainyard_proto::v1::{JobRow, SearchJobsRequest};

use super::query::JobQuery;
use super::reasons::{self, Reasons};
use super::table::{array_list, attempts, details_of_job, pattern, progress, time};
use crate::assets;
use crate::data::search;
use crate::data::waiting::ReasonCache;
use crate::view::job_state::job_badge;
use crate::view::text::above;

/// Rows of a card.
const LATEST: u32 = 6;

/// Rows, with the reasons and expected starts of their queued jobs.
#[derive(Debug)]
pub(crate) struct Rows {
    rows: Vec<JobRow>,
    reasons: Reasons,
}

/// The newest rows of the list whose address has this parameter.
pub(crate) async fn latest(
    calls: &Calls,
    cache: &ReasonCache,
    name: &str,
    value: &str,
) -> Result<Rows, Status> {
    let request = JobQuery::default().with(name, value).request();
    let request = SearchJobsRequest {
        page_size: LATEST,
        ..request.map_err(Status::invalid_argument)?
    };
    let rows = search::jobs(calls, request).await?.rows;
    let reasons = reasons::of(calls, cache, &rows).await;
    Ok(Rows { rows, reasons })
}

/// Draws the rows, or `otherwise` if there are none.
pub(crate) fn brief(rows: &Rows, otherwise: &str, now: &Timestamp) -> Html {
    html! {
        @if rows.rows.is_empty() { p.quiet { (otherwise) } }
        @else {
            link rel="stylesheet" href=(assets::address("list.css"));
            table.plain.brief { tbody { @for row in &rows.rows { tr {
                td { (job_badge(&row.state)) }
                td.name {
                    @if row.jobs > 1 {
                        @let list = array_list(&JobQuery::default(), row);
                        a href=(list.address()) { (pattern(row)) } " " span.place { (above(&row.name)) }
                        (attempts(row))
                        " " a href=[list.compare()] { "Compare" }
                        (progress(&row.array_counts))
                    } @else {
                        a href=(crate::view::text::href(&row.name)) { (super::table::shown_name(row, &row.name)) } " " span.place { (above(&row.name)) }
                        @if !row.display_name.is_empty() { " " (crate::view::text::cut(&row.display_name, 60)) }
                        (attempts(row))
                        div.details { (details_of_job(row, &rows.reasons, now)) }
                    }
                }
                td.number { (time(row, now)) }
            } } } }
        }
    }
}
