//! The Overview page: GPU allocation, queued jobs with their reasons and wait times, and problems that need attention.

use axum::Extension;
use axum::response::Response;
use maud::{Markup, html};
use prost_types::Timestamp;
use tonic::Status;
use trainyard_proto::v1::{Node, Usage};
use trainyard_shared::health::{self, Finding, Severity};

use crate::auth::visitor::Visitor;
use crate::data::calls;
use crate::data::waiting::{self, ReasonCache, Reasons, Waits};
use crate::pages::job_list;
use crate::view::layout::Page;
use crate::view::node_state::Gpus;
use crate::view::text::{amount, count, length, link_below, now, number};
use crate::view::widgets::{bar, refused};
use crate::view::{findings, text};

/// Most findings that are listed.
const MAX_FINDINGS: usize = 8;

/// Draws it.
pub(crate) async fn page(visitor: Visitor, Extension(labels): Extension<ReasonCache>) -> Response {
    let calls = visitor.calls();
    let reads_site = visitor.rights().read_site();
    let members = async {
        match reads_site {
            true => calls::members(&calls)
                .await
                .map(|found| Some(found.members)),
            false => Ok(None),
        }
    };
    let (members, nodes, clusters, usages, reasons, waits, own, failed) = tokio::join!(
        members,
        calls::nodes(&calls, ""),
        calls::clusters(&calls),
        calls::usages(&calls, if reads_site { "" } else { "workspaces/-" }),
        waiting::reasons(&calls, &labels),
        waiting::waits(&calls),
        job_list::latest(&calls, "user", visitor.name()),
        job_list::latest(&calls, "state", "failed"),
    );
    let now = now();
    // Without a leader there are no nodes to list, and the schedulers' findings say why.
    let found = members.and_then(|members| {
        let listed = nodes.as_deref().unwrap_or_default();
        let found = health::of_site(members.as_deref(), listed, &now);
        let is_error = |it: &Finding| it.severity == Severity::Error;
        match &nodes {
            Err(status) if !found.iter().any(is_error) => Err(status.clone()),
            _ => Ok(found),
        }
    });
    let is_empty = nodes.as_ref().is_ok_and(Vec::is_empty);
    let body = html! {
        h1 { "Overview" }
        div.cards {
            (card("gpus", "GPUs", &nodes, |nodes| gpus(nodes, &now)))
            (card("jobs", "Jobs", &usages, |usages| counts(usages)))
            (card("waits", "Wait times", &waits, |waits| times(waits, &now)))
            (card("queue", "Why jobs are queued", &reasons, queue))
            (card("clusters", "Clusters", &clusters, |clusters| crate::pages::clusters::brief(clusters)))
            (card("attention", "Needs attention", &found, |found| attention(found, is_empty, &now)))
        }
        div.cards.halves {
            (card("own", "Your recent jobs", &own, |rows| job_list::brief(rows, "You have not submitted any jobs.", &now)))
            (card("failed", "Recently failed", &failed, |rows| job_list::brief(rows, "No job has failed.", &now)))
        }
    };
    let page = Page {
        title: "Overview",
        section: "/ui",
        watches: &["workspaces/", "nodes/"],
    };
    page.draw(&visitor, &body)
}

/// A part of a page that says so when its numbers cannot be had; the others are there all the same.
pub(crate) fn card<T>(
    id: &str,
    title: &str,
    found: &Result<T, Status>,
    draw: impl FnOnce(&T) -> Markup,
) -> Markup {
    html! {
        section.card #(id) data-part {
            h2 { (title) }
            @match found {
                Ok(found) => (draw(found)),
                Err(status) => (refused(status)),
            }
        }
    }
}

fn gpus(nodes: &[Node], now: &Timestamp) -> Markup {
    let mut gpus = Gpus::default();
    for node in nodes {
        gpus.add(node, now);
    }
    let parts = [
        ("used", gpus.used, "used"),
        ("free", gpus.free, "free"),
        ("broken", gpus.broken, "broken"),
        ("away", gpus.away, "not available"),
    ];
    html! {
        p.figure { strong { (number(gpus.used)) } " of " (number(gpus.total)) " used" }
        (bar(&parts.map(|(class, value, _)| (class, value))))
        ul.legend {
            @for (class, value, word) in parts {
                @if value > 0 || class != "away" { li class=(class) { strong { (number(value)) } " " (word) } }
            }
        }
        p { a href="/ui/nodes" { (count(nodes.len() as u64, "node")) } }
    }
}

fn counts(usages: &[Usage]) -> Markup {
    let value = |name: &str| {
        let named = usages.iter().filter(|usage| usage.name == name);
        named.map(|usage| usage.current_value).reduce(|a, b| a + b)
    };
    html! {
        ul.figures {
            @for (name, state) in [("runningJobs", "running"), ("queuedJobs", "queued")] {
                @if let Some(jobs) = value(name) {
                    li { a href=(format!("/ui/jobs?state={state}")) {
                        strong { (amount(jobs)) } " "
                        span class=(format!("state {state}")) { (state) }
                    } }
                }
            }
        }
        p { a href="/ui/jobs?state=failed" { "Failed jobs" } " · " a href="/ui/jobs" { "All jobs" } }
    }
}

fn queue(reasons: &Reasons) -> Markup {
    if reasons.looked_at == 0 {
        return html! { p.quiet { "No jobs are queued." } };
    }
    html! {
        table.plain {
            thead { tr { th { "Reason" } th.number { "Jobs" } th { "Example" } } }
            tbody {
                @for reason in &reasons.found {
                    tr {
                        td { (reason.label) }
                        td.number { (number(reason.jobs)) }
                        td { (link_below(&reason.example)) }
                    }
                }
            }
        }
        @if reasons.is_part { p.quiet { "Based on the " (reasons.looked_at) " jobs that have waited longest." } }
    }
}

fn times(waits: &Waits, now: &Timestamp) -> Markup {
    html! {
        dl.facts {
            @if let Some((half, most)) = waits.started {
                dt { "Median" } dd { (length(half)) }
                dt { "90th percentile" } dd { (length(most)) }
            }
            @if let Some((job, since)) = &waits.oldest {
                dt { "Longest current wait" } dd { (length(text::seconds(since, now))) " " (link_below(job)) }
            }
        }
        @match waits.jobs {
            0 => p.quiet { "No job has started yet." },
            jobs => p.quiet { "Based on the " (count(jobs, "most recent job")) " that started." },
        }
    }
}

/// Errors and warnings, of which `found` has the worst first.
fn attention(found: &[Finding], has_no_nodes: bool, now: &Timestamp) -> Markup {
    let count = found.partition_point(|it| it.severity < Severity::Notice);
    html! {
        @if has_no_nodes { p.quiet { "There are no nodes yet. On each host that should run jobs, run " code { "trainyard-agent join" } "." } }
        @else if count == 0 { p.quiet { "No problems." } }
        (findings::list(&found[..count.min(MAX_FINDINGS)], now))
        @if count > MAX_FINDINGS { p { a href="/ui/nodes?state=bad" { (count - MAX_FINDINGS) " more" } } }
    }
}
