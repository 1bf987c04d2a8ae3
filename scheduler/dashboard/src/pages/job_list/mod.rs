//! The Jobs page: a search field, quick filters with counts, and a sortable table whose rows can be
//! selected for bulk actions.
//!
//! The whole state of the list is in its address. The schedulers filter, count and sort; this
//! module only draws.

mod brief;
pub(crate) mod query;
mod reasons;
pub(crate) mod search_text;
mod table;

use axum::Extension;
use axum::extract::RawQuery;
use axum::response::Response;
use maud::{Html, html};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;
use trainyard_proto::v1::SearchJobsResponse;
use trainyard_shared::job::displayed_state::DisplayedState::{
    self, Cancelled, Failed, Held, Idle, Queued, Running, Stalled, Succeeded, Terminating,
};
use trainyard_shared::text::time;

use crate::assets;
use crate::auth::visitor::Visitor;
use crate::data::search;
use crate::data::waiting::ReasonCache;
use crate::failure::Failure;
use crate::pages::change::form as change;
use crate::pages::change::verb::Verb;
use crate::view::layout::Page;
use crate::view::text::{count, cut, now, number, sentence};
pub(crate) use brief::{brief, latest};
use query::{JobQuery, ROWS, SCOPES};
use table::{Table, sum};

/// The quick filters: the value of `state`, the label, the states that it counts, and whether it is
/// shown without any job.
const QUICK_FILTERS: [(&str, &str, &[DisplayedState], bool); 9] = [
    ("running", "Running", &[Running, Stalled, Idle], true),
    ("stalled", "Stalled", &[Stalled], false),
    ("idle", "Idle", &[Idle], false),
    ("queued", "Waiting", &[Queued, Held], true),
    ("held", "Held", &[Held], false),
    ("terminating", "Cancelling", &[Terminating], false),
    ("failed", "Failed", &[Failed], true),
    ("succeeded", "Succeeded", &[Succeeded], true),
    ("cancelled", "Cancelled", &[Cancelled], false),
];

/// Draws the page. A search that cannot be read is shown at its field.
pub(crate) async fn page(
    visitor: Visitor,
    Extension(cache): Extension<ReasonCache>,
    RawQuery(query): RawQuery,
) -> Result<Response, Failure> {
    let query = JobQuery::read(&query.unwrap_or_default());
    let calls = visitor.calls();
    let found = match query.request() {
        Ok(request) => match search::jobs(&calls, request).await {
            Err(status) if status.code() == Code::InvalidArgument => Err(complaint(&status)),
            found => Ok(found?),
        },
        Err(error) => Err(error),
    };
    let rows = found.as_ref().map_or(&[][..], |found| &found.rows);
    let reasons = reasons::of(&calls, &cache, rows).await;
    let table = Table {
        query: &query,
        rows,
        reasons: &reasons,
        rights: visitor.rights(),
        now: now(),
    };
    let title = match rows.first().filter(|_| query.is_array()) {
        Some(row) => format!(
            "{} {}",
            if table::is_of_set(row) {
                "Set"
            } else {
                "Array"
            },
            table::pattern(row)
        ),
        None => "Jobs".to_owned(),
    };
    let body = html! {
        link rel="stylesheet" href=(assets::address("list.css"));
        script src=(assets::address("list.js")) defer {}
        div.title {
            h1 { (title) }
            span.space {}
            @if let Some(address) = query.compare().filter(|_| found.is_ok()) { a.button href=(address) { "Compare metrics" } }
        }
        (search_form(&query, found.as_ref().err()))
        section #list data-part {
            @match &found {
                Ok(found) => (results(&visitor, &table, found)),
                Err(_) => p.empty { "Correct the search, or " a href="/ui/jobs" { "show all jobs" } "." },
            }
        }
    };
    let watched = query.watched();
    let page = Page {
        title: &title,
        section: "/ui/jobs",
        watches: &[if found.is_ok() {
            &watched
        } else {
            "workspaces/"
        }],
    };
    Ok(page.draw(&visitor, &body))
}

/// The schedulers' reason for refusing a search, without its position in the translated filter.
fn complaint(status: &Status) -> String {
    let details = status.get_error_details();
    let violation = details
        .bad_request()
        .and_then(|it| it.field_violations.first());
    let text = violation.map_or(status.message(), |it| &it.description);
    let after_position = text
        .strip_prefix("at character ")
        .and_then(|it| it.split_once(": "));
    after_position.map_or(text, |(_, rest)| rest).to_owned()
}

fn search_form(query: &JobQuery, error: Option<&String>) -> Html {
    let kept = query
        .pairs()
        .filter(|(name, _)| !["q", "page"].contains(name));
    html! {
        form.search method="get" action="/ui/jobs" role="search" {
            input type="search" name="q" value=(query.value("q")) aria-label="Search jobs" autocomplete="off" spellcheck="false"
                placeholder="Name, lr-*, workspace/experiment, user:ann"
                aria-invalid=[error.map(|_| "true")] aria-describedby=[error.map(|_| "search-error")];
            @for (name, value) in kept { input type="hidden" name=(name) value=(value); }
            button type="submit" { "Search" }
            @if let Some(error) = error { p #search-error.field-error role="alert" { (sentence(error)) } }
        }
        div.scopes {
            @for name in SCOPES.into_iter().filter(|name| !query.value(name).is_empty()) {
                a.tag href=(query.with(name, "").address()) title="Remove this filter" {
                    (name) ": " strong { (cut(query.value(name), if name == "array" { 8 } else { 40 })) } " ×"
                }
            }
            @if query.is_filtered() { a href="/ui/jobs" { "Show all" } }
            details.syntax {
                summary { "Search syntax" }
                dl.facts {
                    dt { code { "resnet" } } dd { "Part of the name of a job, experiment or workspace, case-insensitive" }
                    dt { code { "lr-*" } } dd { "A pattern for the job's name, with * and ?" }
                    dt { code { "vision/resnet" } } dd { "The jobs of an experiment" }
                    dt { code { "user:ann" } } dd { "The jobs of exactly this user" }
                    dt { code { "exit_code > 0" } }
                    dd { "A comparison as in " code { "trainyard job list --filter" } ", for example of user, cluster, priority, node_count or creation_time" }
                }
            }
        }
    }
}

fn results(visitor: &Visitor, table: &Table<'_>, found: &SearchJobsResponse) -> Html {
    let query = table.query;
    html! {
        @if let Some(row) = found.rows.first().filter(|_| query.is_array()) {
            div.card.array-progress {
                (table::progress(&found.counts))
                // With a search, the counts are not those of the whole array.
                @if query.value("q").is_empty() { span.actions { (table::whole_array(row, &found.counts, table.rights, true)) } }
            }
        }
        (quick_filters(visitor, query, found))
        @if found.incomplete { p.remark { "The search was stopped before it had read all jobs. Choose a workspace or an experiment." } }
        @if found.rows.is_empty() {
            p.empty {
                @if found.total_rows > 0 { "This page is past the end of the list. " a href=(query.with("page", "").address()) { "Go to the first page" } }
                @else if query.is_filtered() { "No jobs match the search." }
                @else { "There are no jobs yet." }
            }
        } @else {
            form #bulk method="get" action=(change::ADDRESS) {
                input type="hidden" name="query" value=(query.encoded());
                input type="hidden" name="time" value=[found.time.as_ref().map(time::format)];
                (toolbar(visitor, found))
                (table.draw())
            }
            (pages(query, found))
        }
    }
}

fn quick_filters(visitor: &Visitor, query: &JobQuery, found: &SearchJobsResponse) -> Html {
    let chosen = query.value("state");
    let is_mine = query.value("user") == visitor.name();
    let tab = |list: JobQuery, is_current: bool, label: &str, jobs: u64| {
        html! {
            a href=(list.address()) aria-current=[is_current.then_some("true")] { (label) " " span.quiet { (number(jobs)) } }
        }
    };
    html! {
        nav.tabs aria-label="Quick filters" {
            (tab(query.with("state", ""), chosen.is_empty(), "All", found.counts.values().sum()))
            @for (state, label, states, is_permanent) in QUICK_FILTERS {
                @let jobs = sum(&found.counts, states);
                @if is_permanent || jobs > 0 || chosen == state { (tab(query.with("state", state), chosen == state, label, jobs)) }
            }
            @if is_mine || query.value("user").is_empty() {
                span.divider {}
                (tab(query.with("user", if is_mine { "" } else { visitor.name() }), is_mine, "Mine", found.own_jobs))
            }
        }
    }
}

/// The bulk actions. Compare comes first, because Enter in a checkbox presses the first button.
fn toolbar(visitor: &Visitor, found: &SearchJobsResponse) -> Html {
    let may_change = visitor.rights().submit_somewhere();
    html! {
        div.toolbar {
            span #selected role="status" { "Select jobs to act on them" }
            label #everything {
                input type="checkbox" name="all" value="1" data-jobs=(found.total_jobs) disabled[found.incomplete];
                " All " (number(found.total_jobs)) " matching"
            }
            span.space {}
            span.actions {
                button.small type="submit" name="do" value="compare" { "Compare" }
                // Users can cancel their own jobs even after they have lost their role.
                @for verb in Verb::ALL.into_iter().filter(|verb| may_change || *verb == Verb::Cancel && found.own_jobs > 0) {
                    button.small.danger[verb.is_dangerous()] type="submit" name="do" value=(verb.name()) { (verb.label()) "…" }
                }
            }
        }
    }
}

fn pages(query: &JobQuery, found: &SearchJobsResponse) -> Html {
    let (page, last) = (
        u64::from(query.page()),
        found.total_rows.div_ceil(ROWS.into()),
    );
    let address = |page: u64| query.with("page", &page.to_string()).address();
    html! {
        nav.pages aria-label="Pagination" {
            span.quiet {
                (count(found.total_jobs, "job"))
                @if last > 1 { ", page " (number(page)) " of " (number(last)) }
            }
            span.space {}
            @if page > 2 { a href=(address(1)) { "First" } }
            @if page > 1 { a rel="prev" href=(address(page - 1)) { "Previous" } }
            @if page < last { a rel="next" href=(address(page + 1)) { "Next" } }
            @if page + 1 < last { a href=(address(last)) { "Last" } }
        }
    }
}
