//! The Jobs page. The filter is in the URL, and an array is shown as one row.

mod query;
mod rows;

use std::collections::BTreeMap;

use axum::extract::Query;
use axum::response::Response;
use maud::{Markup, html};
use prost_types::Timestamp;
use tonic::Status;
use trainyard_http::Calls;
use trainyard_proto::v1::cluster_service_client::ClusterServiceClient;
use trainyard_proto::v1::{ExecutionState, GetClusterQueueRequest, Job};

use crate::auth::visitor::Visitor;
use crate::failure::Failure;
use crate::view::job_state::{badge, badge_of, cluster, duration, fault, size};
use crate::view::layout::Page;
use crate::view::text::{ago, count, ids, link_below, now, relative};
use query::{JobQuery, STATES};
use rows::{Array, Row};

pub(crate) use rows::Rows;

/// Jobs in a card of the first page.
const LATEST: usize = 6;
/// Clusters whose queues are asked for expected starts.
const CLUSTERS: usize = 8;

/// Expected starts by resource name of the job.
type Starts = BTreeMap<String, Timestamp>;

/// Draws it.
pub(crate) async fn page(
    visitor: Visitor,
    Query(query): Query<BTreeMap<String, String>>,
) -> Result<Response, Failure> {
    let wanted = JobQuery::read(query);
    let calls = visitor.calls();
    let rows = rows::rows(&calls, &wanted, rows::ROWS).await?;
    let starts = starts(&calls, &rows).await;
    let now = now();
    let body = html! {
        div.title {
            h1 { "Jobs" }
            @if wanted.is_filtered() { a href="/ui/jobs" { "Show all" } }
            @if let Some(address) = wanted.compare() { a href=(address) { "Compare metrics" } }
        }
        (form(&wanted))
        section #list data-part {
            @if rows.rows.is_empty() {
                p.empty { @if wanted.is_filtered() { "No jobs match the filter." } @else { "There are no jobs yet." } }
            }
            @else { (table(&rows, &starts, &now)) }
            (pages(&wanted, &rows))
        }
    };
    let watched = wanted.watched();
    let page = Page {
        title: "Jobs",
        section: "/ui/jobs",
        watches: &[watched.as_str()],
    };
    Ok(page.draw(&visitor, &body))
}

/// The latest of which a field has this value.
pub(crate) async fn latest(calls: &Calls, field: &str, value: &str) -> Result<Rows, Status> {
    let query = BTreeMap::from([(field.to_owned(), value.to_owned())]);
    rows::rows(calls, &JobQuery::read(query), LATEST).await
}

/// The same in few words.
pub(crate) fn brief(rows: &Rows, otherwise: &str, now: &Timestamp) -> Markup {
    html! {
        @if rows.rows.is_empty() { p.quiet { (otherwise) } }
        @else {
            table.plain { tbody { @for row in &rows.rows { tr {
                @match row {
                    Row::Job(job) => {
                        td { (badge(job)) }
                        td.name { (link_below(&job.name)) }
                        td { (time(job, now)) }
                    },
                    Row::Array(array) => {
                        td { (badge_of(array.state())) }
                        td.name { (name_of(array)) }
                        td { (array.said()) }
                    },
                }
            } } } }
        }
    }
}

fn form(wanted: &JobQuery) -> Markup {
    let field = |name: &str, label: &str| {
        html! { label { (label) input name=(name) value=(wanted.value(name)) autocomplete="off" spellcheck="false"; } }
    };
    html! {
        form.filter method="get" action="/ui/jobs" role="search" {
            label { "State"
                select name="state" {
                    option value="" { "any" }
                    @for state in STATES { option value=(state) selected[wanted.value("state") == state] { (state) } }
                }
            }
            (field("name", "Name"))
            (field("user", "User"))
            (field("cluster", "Cluster"))
            (field("workspace", "Workspace"))
            (field("experiment", "Experiment"))
            @if !wanted.value("array").is_empty() { input type="hidden" name="array" value=(wanted.value("array")); }
            button type="submit" { "Filter" }
        }
    }
}

fn table(rows: &Rows, starts: &Starts, now: &Timestamp) -> Markup {
    html! {
        table.list {
            thead { tr {
                th { "State" } th { "Job" } th.wide { "Cluster" } th.wide { "Size" } th.wide { "User" } th { "Time" } th.wide { "Created" }
            } }
            tbody {
                @for row in &rows.rows {
                    @match row {
                        Row::Job(job) => (job_row(job, starts, now)),
                        Row::Array(array) => (array_row(array, now)),
                    }
                }
            }
        }
    }
}

fn job_row(job: &Job, starts: &Starts, now: &Timestamp) -> Markup {
    html! {
        tr {
            td { (badge(job)) }
            td.name { (link_below(&job.name)) }
            td.wide { (ids(cluster(job))) }
            td.wide { (size(job)) }
            td.wide { (job.user) }
            td {
                (time(job, now))
                @if let Some(start) = starts.get(&job.name) { span.quiet { ", starts " (relative(start, now)) } }
            }
            td.wide { (ago(job.creation_time.as_ref(), now)) }
        }
    }
}

/// For how long it waits or ran, and why it failed.
fn time(job: &Job, now: &Timestamp) -> Markup {
    html! {
        @if job.execution_state() == ExecutionState::Queued { "waiting " }
        (duration(job, now))
        @if !fault(job).is_empty() { span.quiet { ", " (fault(job)) } }
    }
}

fn name_of(array: &Array) -> Markup {
    let (above, id) = array.place();
    html! {
        a href=(array.address()) { (id) "-*" }
        " " strong { (count(array.size.into(), "job")) } " " span.place { (above) }
    }
}

fn array_row(array: &Array, now: &Timestamp) -> Markup {
    let job = &array.first;
    html! {
        tr.array {
            td { (badge_of(array.state())) }
            td.name { (name_of(array)) }
            td.wide { (ids(cluster(job))) }
            td.wide { (size(job)) }
            td.wide { (job.user) }
            td { (array.said()) }
            td.wide { (ago(job.creation_time.as_ref(), now)) }
        }
    }
}

fn pages(wanted: &JobQuery, rows: &Rows) -> Markup {
    html! {
        nav.pages aria-label="Pagination" {
            @if wanted.is_later() { a href=(wanted.first_page()) { "Newest" } }
            @if let Some(next) = &rows.next { a rel="next" href=(wanted.with(next)) { "Older" } }
        }
    }
}

/// When the waiting jobs of the page are expected to start: one question for each cluster. Who does not answer leaves no trace.
async fn starts(calls: &Calls, rows: &Rows) -> Starts {
    let mut waiting: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for row in &rows.rows {
        if let Row::Job(job) = row
            && job.execution_state() == ExecutionState::Queued
        {
            waiting
                .entry(cluster(job))
                .or_default()
                .push(job.name.clone());
        }
    }
    let mut client = ClusterServiceClient::new(calls.clone());
    let mut starts = Starts::new();
    for (cluster, jobs) in waiting.into_iter().take(CLUSTERS) {
        let request = GetClusterQueueRequest {
            name: cluster.to_owned(),
            jobs,
            ..GetClusterQueueRequest::default()
        };
        if let Ok(queue) = client.get_cluster_queue(request).await {
            let known = queue.into_inner().jobs.into_iter();
            starts.extend(known.filter_map(|job| Some((job.job, job.estimated_start?.time?))));
        }
    }
    starts
}
