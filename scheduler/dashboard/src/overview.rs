//! The first page: what the GPUs do, who waits for what and for how long, and what needs attention.

use axum::Extension;
use axum::response::Response;
use maud::{Markup, html};
use prost_types::Timestamp;
use tonic::Status;
use trainyard_proto::v1::{Node, Usage};

use crate::condition::{Condition, Gpus};
use crate::frame::Page;
use crate::session::Visitor;
use crate::text::{amount, count, length, link, link_below, now, number};
use crate::waiting::{self, Labels, Reasons, Waits};
use crate::widgets::{bar, refused};
use crate::{calls, jobs, text};

/// Nodes that are listed as needing attention.
const BAD_NODES: usize = 8;

/// Draws it.
pub(crate) async fn page(visitor: Visitor, Extension(labels): Extension<Labels>) -> Response {
    let calls = visitor.calls();
    let (nodes, clusters, usages, reasons, waits, own, failed) = tokio::join!(
        calls::nodes(&calls, ""),
        calls::clusters(&calls),
        calls::usages(&calls, ""),
        waiting::reasons(&calls, &labels),
        waiting::waits(&calls),
        jobs::latest(&calls, "user", visitor.name()),
        jobs::latest(&calls, "state", "failed"),
    );
    let now = now();
    let body = html! {
        h1 { "Overview" }
        div.cards {
            (card("gpus", "GPUs", &nodes, |nodes| gpus(nodes, &now)))
            (card("jobs", "Jobs", &usages, |usages| counts(usages)))
            (card("waits", "Waiting times", &waits, |waits| times(waits, &now)))
            (card("queue", "What jobs wait for", &reasons, queue))
            (card("clusters", "Clusters", &clusters, |clusters| crate::clusters::brief(clusters)))
            (card("attention", "Nodes that need attention", &nodes, |nodes| bad(nodes, &now)))
        }
        div.cards.halves {
            (card("own", "Your latest jobs", &own, |rows| jobs::brief(rows, "You have started none.", &now)))
            (card("failed", "Failed lately", &failed, |rows| jobs::brief(rows, "No job has failed.", &now)))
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
    let value = |name: &str| usages.iter().find(|usage| usage.name == name);
    html! {
        ul.figures {
            @for (name, state) in [("runningJobs", "running"), ("queuedJobs", "queued")] {
                @if let Some(usage) = value(name) {
                    li { a href=(format!("/ui/jobs?state={state}")) {
                        strong { (amount(usage.current_value)) } " "
                        span class=(format!("state {state}")) { (state) }
                    } }
                }
            }
        }
        p { a href="/ui/jobs?state=failed" { "Those that failed" } " · " a href="/ui/jobs" { "All" } }
    }
}

fn queue(reasons: &Reasons) -> Markup {
    if reasons.looked_at == 0 {
        return html! { p.quiet { "No job waits." } };
    }
    html! {
        table.plain {
            thead { tr { th { "Reason" } th.number { "Jobs" } th { "Such as" } } }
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
        @if reasons.is_part { p.quiet { "Of the " (reasons.looked_at) " jobs that have waited longest." } }
    }
}

fn times(waits: &Waits, now: &Timestamp) -> Markup {
    html! {
        dl.facts {
            @if let Some((half, most)) = waits.started {
                dt { "Half started within" } dd { (length(half)) }
                dt { "Nine of ten within" } dd { (length(most)) }
            }
            @if let Some((job, since)) = &waits.oldest {
                dt { "Longest wait now" } dd { (length(text::seconds(since, now))) " " (link_below(job)) }
            }
        }
        @match waits.jobs {
            0 => p.quiet { "No job has started yet." },
            jobs => p.quiet { "By the " (count(jobs, "job")) " that came last and have started." },
        }
    }
}

fn bad(nodes: &[Node], now: &Timestamp) -> Markup {
    let conditions = nodes.iter().map(|node| (Condition::of(node, now), node));
    let mut bad: Vec<_> = conditions
        .filter(|(condition, _)| condition.is_bad())
        .collect();
    bad.sort_by_key(|(condition, _)| *condition);
    html! {
        @if nodes.is_empty() { p.quiet { "There is no node yet. On each host that runs jobs: " code { "trainyard-agent join" } "." } }
        @else if bad.is_empty() { p.quiet { "All is well." } }
        ul.rows {
            @for (condition, node) in bad.iter().take(BAD_NODES) {
                li { (condition.badge()) " " (link(&node.name)) span.quiet { " " (node.state_reason) } }
            }
        }
        @if bad.len() > BAD_NODES { p { a href="/ui/nodes?state=bad" { "All " (bad.len()) } } }
    }
}
