//! The GPUs page: which users and jobs hold GPUs, and whether those GPUs work.

use std::collections::BTreeMap;

use axum::extract::Query;
use axum::response::Response;
use maud::{Html, html};
use prost_types::Timestamp;

use crate::auth::visitor::Visitor;
use crate::data::calls;
use crate::data::holdings::{self, Holding, Totals};
use crate::failure::Failure;
use crate::pages::change::form as change;
use crate::pages::change::verb::Verb;
use crate::view::layout::Page;
use crate::view::text::{address, count, length, link, link_below, now, number, seconds};
use crate::view::widgets::bar;

/// Jobs on the page.
const JOBS: usize = 200;
/// Users on the page.
const USERS: usize = 30;

pub(crate) async fn page(
    visitor: Visitor,
    Query(query): Query<BTreeMap<String, String>>,
) -> Result<Response, Failure> {
    let calls = visitor.calls();
    let (mut all, nodes) = tokio::try_join!(holdings::list(&calls, ""), calls::nodes(&calls))?;
    holdings::mark_silent(&mut all, &nodes);
    let value = |name: &str| query.get(name).map_or("", String::as_str);
    let (user, only_idle) = (value("user"), value("show") == "idle");
    let of_user = all
        .iter()
        .filter(|it| user.is_empty() || it.allocation.user == user);
    let tabs = [
        ("", "All jobs", of_user.clone().count()),
        (
            "idle",
            "Idle or stalled",
            of_user.clone().filter(|it| it.is_wasteful()).count(),
        ),
    ];
    let shown: Vec<&Holding> = of_user
        .filter(|it| !only_idle || it.is_wasteful())
        .collect();
    let (totals, now) = (Totals::of(&all), now());
    let body = html! {
        div.title { h1 { "GPUs" } span.space {} a href="/ui/nodes" { "Node map" } }
        ul.stats #totals data-part {
            li { span { "Held by jobs" } strong { (number(totals.gpus)) } }
            li { span { "Idle" } strong.warn[totals.idle > 0] { (number(totals.idle)) } }
            li { span { "Busy in stalled jobs" } strong.warn[totals.stalled > 0] { (number(totals.stalled)) } }
            li { span { "Mean utilisation" } strong { @match totals.percent() { Some(percent) => { (percent) " %" }, None => "–" } } }
        }
        div.split {
            section.card #jobs data-part {
                h2 { "By job" }
                p.tabs {
                    @for (show, label, jobs) in tabs {
                        a href=(address("/ui/gpus", &[("show", show), ("user", user)])) aria-current=[(only_idle != show.is_empty()).then_some("true")] {
                            (label) " " strong { (number(jobs as u64)) }
                        }
                    }
                    @if !user.is_empty() { a href="/ui/gpus" title="Show all users" aria-current="true" { "User: " (user) " ×" } }
                }
                @if shown.is_empty() && only_idle { p.quiet { "No job has idle GPUs or is stalled." } }
                @else { (jobs(shown.iter().copied().take(JOBS), Some(&visitor), &now)) }
                @if shown.len() > JOBS { p.quiet { "Showing " (JOBS) " of " (count(shown.len() as u64, "job")) ". Select a user to see others." } }
            }
            section.card #users data-part { h2 { "By user" } (users(&all)) }
        }
    };
    let page = Page {
        title: "GPUs",
        section: "/ui/gpus",
        watches: &["workspaces/"],
    };
    Ok(page.draw(&visitor, &body))
}

/// A row for each job. With a visitor, the table is detailed and offers to terminate idle and
/// stalled jobs.
pub(crate) fn jobs<'a>(
    holdings: impl Iterator<Item = &'a Holding>,
    visitor: Option<&Visitor>,
    now: &Timestamp,
) -> Html {
    let mut holdings = holdings.peekable();
    if holdings.peek().is_none() {
        return html! { p.quiet { "No job holds GPUs." } };
    }
    html! {
        div.scroll { table.plain {
            thead { tr {
                th { "Job" } th.wide { "User" } th.number { "GPUs" } th.wide { "Utilisation" } th { "Status" }
                @if visitor.is_some() { th.wide { "Nodes" } th { span.hidden-label { "Actions" } } }
            } }
            tbody { @for holding in holdings { tr {
                @let held = &holding.allocation;
                td.name { (link_below(&held.job)) span.narrow.place { (held.user) } }
                td.wide.user { (user_link(&held.user)) }
                td.number { (number(holding.totals.gpus)) }
                td.wide { (utilisation(&holding.totals)) }
                td { (status(holding, now)) }
                @if let Some(visitor) = visitor {
                    td.wide { (nodes(holding)) }
                    td.actions { (terminate(visitor, holding)) }
                }
            } } }
        } }
    }
}

fn user_link(user: &str) -> Html {
    html! { a.subtle href=(address("/ui/gpus", &[("user", user)])) { (user) } }
}

fn status(holding: &Holding, now: &Timestamp) -> Html {
    let totals = &holding.totals;
    html! {
        @if let Some(since) = &holding.stalled_since {
            span.tag.bad { "stalled for " (length(seconds(since, now))) } " "
        }
        @if holding.is_silent {
            span.tag.bad { "its node is silent" }
        } @else if let Some(idle) = holding.idle_seconds() {
            span.tag.warn { (number(totals.idle)) " idle for " (length(idle)) }
        } @else if holding.stalled_since.is_none() {
            span.state.running { "running" }
            @if let Some(start) = &holding.allocation.start_time { " " span.quiet.nowrap { (length(seconds(start, now))) } }
        }
    }
}

/// The mean utilisation, as a bar and a number.
pub(crate) fn utilisation(totals: &Totals) -> Html {
    html! {
        @match totals.percent() {
            Some(percent) => span.meter { (bar(&[("used", percent), ("none", 100_u64.saturating_sub(percent))])) span { (percent) " %" } },
            None => span.quiet { "not measured" },
        }
    }
}

fn nodes(holding: &Holding) -> Html {
    let mut nodes: Vec<&str> = holding
        .allocation
        .gpus
        .iter()
        .map(|gpu| gpu.node.as_str())
        .collect();
    nodes.dedup();
    html! {
        @if let Some(first) = nodes.first() { span.nowrap { (link(first)) } }
        @if nodes.len() > 1 { " " span.quiet { "+" (nodes.len() - 1) } }
    }
}

fn terminate(visitor: &Visitor, holding: &Holding) -> Html {
    let (job, user) = (&holding.allocation.job, &holding.allocation.user);
    html! {
        @if holding.is_wasteful() && visitor.rights().end(job, user) {
            a.button href=(change::address_for_job(Verb::Cancel, job)) { "Cancel job…" }
        }
    }
}

fn users(holdings: &[Holding]) -> Html {
    let mut users: BTreeMap<&str, Totals> = BTreeMap::new();
    for holding in holdings {
        users
            .entry(&holding.allocation.user)
            .or_default()
            .add(&holding.totals);
    }
    let mut users: Vec<(&str, Totals)> = users.into_iter().collect();
    users.sort_by_key(|(_, totals)| std::cmp::Reverse((totals.idle, totals.gpus)));
    html! {
        @if users.is_empty() { p.quiet { "No user holds GPUs." } }
        @else {
            table.plain {
                thead { tr { th { "User" } th.number { "Jobs" } th.number { "GPUs" } th.number { "Idle" } th { "Utilisation" } } }
                tbody { @for (user, totals) in users.iter().take(USERS) { tr {
                    td.name { (user_link(user)) }
                    td.number { (number(totals.jobs)) }
                    td.number { (number(totals.gpus)) }
                    td.number { @if totals.idle > 0 { span.tag.warn { (number(totals.idle)) } } @else if totals.percent().is_some() { "0" } }
                    td { (utilisation(totals)) }
                } } }
            }
            @if users.len() > USERS { p.quiet { "Showing " (USERS) " of " (count(users.len() as u64, "user")) "." } }
        }
    }
}
