//! The first page: what the GPUs do, who waits for what and for how long, and what needs attention.

use axum::Extension;
use axum::response::Response;
use maud::{Markup, html};
use prost_types::Timestamp;
use tonic::Status;
use trainyard_proto::v1::{Node, Usage};
use trainyard_shared::health::{self, Finding, Severity};

use crate::condition::Gpus;
use crate::frame::Page;
use crate::session::Visitor;
use crate::text::{amount, count, length, link_below, now, number};
use crate::waiting::{self, Labels, Reasons, Waits};
use crate::widgets::{bar, refused};
use crate::{calls, findings, jobs, text};

/// Most findings that are listed.
const MOST_FINDINGS: usize = 8;

/// Draws it.
pub(crate) async fn page(visitor: Visitor, Extension(labels): Extension<Labels>) -> Response {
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
        jobs::latest(&calls, "user", visitor.name()),
        jobs::latest(&calls, "state", "failed"),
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
            (card("waits", "Waiting times", &waits, |waits| times(waits, &now)))
            (card("queue", "What jobs wait for", &reasons, queue))
            (card("clusters", "Clusters", &clusters, |clusters| crate::clusters::brief(clusters)))
            (card("attention", "Needs attention", &found, |found| attention(found, is_empty, &now)))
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

/// Errors and warnings, of which `found` has the worst first.
fn attention(found: &[Finding], has_no_nodes: bool, now: &Timestamp) -> Markup {
    let count = found.partition_point(|it| it.severity < Severity::Notice);
    html! {
        @if has_no_nodes { p.quiet { "There is no node yet. On each host that runs jobs: " code { "trainyard-agent join" } "." } }
        @else if count == 0 { p.quiet { "All is well." } }
        (findings::list(&found[..count.min(MOST_FINDINGS)], now))
        @if count > MOST_FINDINGS { p { a href="/ui/nodes?state=bad" { (count - MOST_FINDINGS) " more" } } }
    }
}
