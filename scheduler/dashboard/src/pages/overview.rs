//! The Overview page: who holds the GPUs and whether they work, what needs attention, the history,
//! and what happened recently.

use std::collections::BTreeMap;

use axum::Extension;
use axum::extract::Query;
use axum::response::Response;
use maud::{Html, html};
use prost_types::Timestamp;
use tonic::Status;
use trainyard_proto::v1::{BatchAiError, FinishedJob, ListFinishedJobsResponse, Node, Usage};
use trainyard_shared::health::{self, Finding, Severity};
use trainyard_shared::job::accessors::exception;

use crate::auth::visitor::Visitor;
use crate::data::calls;
use crate::data::holdings::{self, Holding, Totals};
use crate::data::waiting::{self, ReasonCache, Reasons, Waits};
use crate::failure::Failure;
use crate::pages::{clusters, events, gpus, job_list};
use crate::view::history::Period;
use crate::view::job_state::job_badge;
use crate::view::layout::Page;
use crate::view::node_state::Gpus;
use crate::view::text::{
    above, ago, amount, compare_address, count, cut, jobs_of, last, length, link_below, now, number,
};
use crate::view::widgets::{bar, card, linked_card};
use crate::view::{findings, quotas, schedulers, text};

/// Most findings that are listed.
const MAX_FINDINGS: usize = 8;
/// Rows of the jobs that hold GPUs.
const HOLDERS: usize = 8;
/// Rows of events. For the whole site, those of jobs would hide all others.
const EVENTS: u32 = 6;
/// Characters of a failure's message.
const CAUSE: usize = 140;
/// Idle time after which a job needs attention. A job that is loading its data is idle for a short
/// time.
const LONG_IDLE_S: u64 = 300;

pub(crate) async fn page(
    visitor: Visitor,
    Extension(labels): Extension<ReasonCache>,
    Query(query): Query<BTreeMap<String, String>>,
) -> Result<Response, Failure> {
    let calls = visitor.calls();
    let (period, now) = (Period::of(&query), now());
    let reads_site = visitor.rights().read_site();
    let members = async {
        if reads_site {
            calls::members(&calls).await.map(|it| Some(it.members))
        } else {
            Ok(None)
        }
    };
    let state = async {
        tokio::join!(
            members,
            calls::nodes(&calls),
            calls::clusters(&calls),
            calls::queue_lengths(&calls),
            calls::usages(&calls, if reads_site { "" } else { "workspaces/-" }),
            holdings::list(&calls, ""),
            calls::pause(&calls),
        )
    };
    let activity = async {
        tokio::join!(
            waiting::reasons(&calls, &labels),
            waiting::waits(&calls),
            job_list::latest(&calls, &labels, "user", visitor.name()),
            calls::finished(&calls, "", period.start(&now)),
            calls::events(&calls, if reads_site { "nodes/" } else { "" }, EVENTS),
            period.history(&calls, "", &now),
        )
    };
    let (state, activity) = tokio::join!(Box::pin(state), Box::pin(activity));
    let (members, nodes, clusters, queues, usages, mut held, pause) = state;
    if let (Ok(held), Ok(nodes)) = (&mut held, &nodes) {
        holdings::mark_silent(held, nodes);
    }
    let (reasons, waits, own, finished, node_events, history) = activity;
    if let Err(status) = &nodes
        && schedulers::is_leaderless(visitor.schedulers())
    {
        return Err(status.clone().into());
    }
    let found = members.and_then(|members| {
        let nodes = nodes.as_ref().map_err(Status::clone)?;
        let mut found = health::of_site(members.as_deref(), nodes, &now);
        health::outage::add_pause(&mut found, pause.as_ref());
        Ok(found)
    });
    let is_empty = reads_site && nodes.as_ref().is_ok_and(Vec::is_empty);
    let holders = held.as_deref().ok();
    let gpus =
        nodes.and_then(|nodes| Ok((nodes, Totals::of(held.as_ref().map_err(Status::clone)?))));
    let problems = if reads_site {
        ("/ui/health", "Site health")
    } else {
        ("/ui/nodes?state=bad", "Nodes")
    };
    let body = html! {
        div.title { h1 { "Overview" } span.space {} (period.tabs()) }
        div.summary {
            (linked_card("gpus", "GPUs", ("/ui/nodes", "Node map"), &gpus, |(nodes, held)| gpu_counts(nodes, held, reads_site, &now)))
            (linked_card("jobs", "Jobs", ("/ui/jobs", "All jobs"), &usages, |usages| job_counts(usages, waits.as_ref().ok(), &now)))
            (linked_card("attention", "Needs attention", problems, &found, |found| attention(found, holders, is_empty, &now)))
        }
        (period.charts(&history, &now))
        div.halves {
            div {
                (linked_card("own", "Your jobs", (&jobs_of(visitor.name()), "All your jobs"), &own, |rows| job_list::brief(rows, "You have not submitted any jobs.", &now)))
                (linked_card("holders", "Who holds the GPUs", ("/ui/gpus", "All holders"), &held, |held| gpus::jobs(held.iter().take(HOLDERS), None, &now)))
                (linked_card("queue", "Why jobs are queued", ("/ui/jobs?state=queued", "Queued jobs"), &reasons, queue))
            }
            div {
                (card("failed", &format!("Finished in the last {}", period.label), &finished, |it| finished_jobs(it, "", &now)))
                (restarts(&finished, period, &now))
                (linked_card("events", if reads_site { "Recent node events" } else { "Recent events" }, ("/ui/events", "All events"), &node_events, |it| events::brief(it, &now)))
                (linked_card("clusters", "Clusters", ("/ui/clusters", "All clusters"), &clusters, |it| clusters::brief(it, &clusters::NodeCounts::of(gpus.as_ref().map_or(&[], |(nodes, _)| nodes), &now), queues.as_ref().ok())))
            }
        }
    };
    let page = Page {
        title: "Overview",
        section: "/ui",
        watches: &["workspaces/", "nodes/"],
    };
    Ok(page.draw(&visitor, &body))
}

fn gpu_counts(nodes: &[Node], held: &Totals, reads_site: bool, now: &Timestamp) -> Html {
    let mut gpus = Gpus::default();
    for node in nodes {
        gpus.add(node, now);
    }
    // The nodes and the allocations are read at slightly different times.
    let idle = held.idle.min(gpus.used);
    let stalled = held.stalled.min(gpus.used - idle);
    // Whether the GPUs of jobs that the visitor may not read are working is unknown.
    let hidden = (gpus.used - idle - stalled).min(gpus.used.saturating_sub(held.gpus));
    let parts = [
        (
            "used",
            gpus.used - idle - stalled - hidden,
            "running",
            "/ui/gpus",
        ),
        (
            "away",
            hidden,
            "held by jobs that you cannot see",
            "/ui/nodes",
        ),
        ("warn", idle, "held but idle", "/ui/gpus?show=idle"),
        ("stalled", stalled, "stalled", "/ui/gpus?show=idle"),
        ("free", gpus.free, "free", "/ui/nodes"),
        ("broken", gpus.broken, "broken", "/ui/nodes?state=bad"),
        ("away", gpus.away, "not available", "/ui/nodes?view=table"),
    ];
    html! {
        p.figure { strong { (number(gpus.used)) } " of " (number(gpus.total)) " used" }
        (bar(&parts.map(|(class, value, ..)| (class, value))))
        ul.legend {
            @for (class, value, word, address) in parts {
                @if value > 0 || ["used", "free", "broken"].contains(&class) {
                    li class=(class) { a.subtle href=(address) { strong { (number(value)) } " " (word) } }
                }
            }
        }
        p.quiet {
            (count(nodes.len() as u64, "node"))
            @if !reads_site { " in your clusters. Free nodes that they could add are not counted" }
            @if let Some(percent) = held.percent() { " · " (percent) " % mean utilisation of held GPUs" @if hidden > 0 { " that you can see" } }
        }
    }
}

fn job_counts(usages: &[Usage], waits: Option<&Waits>, now: &Timestamp) -> Html {
    html! {
        ul.figures {
            @for (name, state) in [("runningJobs", "running"), ("queuedJobs", "queued")] {
                li { a href=(format!("/ui/jobs?state={state}")) {
                    strong { (amount(quotas::total(usages, name))) } " "
                    span class=(format!("state {state}")) { (state) }
                } }
            }
        }
        @if let Some(waits) = waits { dl.facts {
            @if let Some((median, most)) = waits.started {
                dt title=(format!("Of the {} that were submitted last and have started", count(waits.jobs, "job"))) { "Median wait" }
                dd { (length(median)) span.quiet { ", 90th percentile " (length(most)) } }
            }
            @if let Some((job, since)) = &waits.oldest {
                dt { "Longest wait" } dd { (length(text::seconds(since, now))) " " a href=(text::href(job)) { (last(job)) } }
            }
        } }
    }
}

fn queue(reasons: &Reasons) -> Html {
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
                        td.name { (link_below(&reason.example)) }
                    }
                }
            }
        }
        @if reasons.is_part { p.quiet { "Based on the " (reasons.looked_at) " jobs that have waited longest." } }
    }
}

/// Errors and warnings, of which `found` has the worst first, and jobs that waste their GPUs,
/// unless `held` is unknown.
fn attention(
    found: &[Finding],
    held: Option<&[Holding]>,
    has_no_nodes: bool,
    now: &Timestamp,
) -> Html {
    let (is_known, held) = (held.is_some(), held.unwrap_or_default());
    let problems = found.partition_point(|it| it.severity < Severity::Notice);
    let stalled = Totals::of(held.iter().filter(|it| it.stalled_since.is_some()));
    let is_long = |it: &&Holding| it.idle_seconds().is_some_and(|idle| idle >= LONG_IDLE_S);
    let idle = Totals::of(
        held.iter()
            .filter(|it| it.stalled_since.is_none())
            .filter(is_long),
    );
    html! {
        @if has_no_nodes { p.quiet { "There are no nodes yet. On each host that should run jobs, run " code { "trainyard-agent join" } "." } }
        @else if !is_known { p.quiet { "Stalled and idle jobs could not be read." } }
        @else if problems == 0 && stalled.jobs + idle.jobs == 0 { p { span.state.succeeded { "No problems." } } }
        (findings::brief(&found[..problems.min(MAX_FINDINGS)]))
        ul.findings {
            @if stalled.jobs > 0 { li {
                span.state.warning { "warning" }
                a.subtle href="/ui/gpus?show=idle" { (count(stalled.gpus, "GPU")) " held by " (count(stalled.jobs, "stalled job")) }
            } }
            @if idle.jobs > 0 { li {
                span.state.warning { "warning" }
                a.subtle href="/ui/gpus?show=idle" { (count(idle.idle, "GPU")) " of " (count(idle.jobs, "job")) " idle for more than " (length(LONG_IDLE_S)) }
            } }
        }
        @if problems > MAX_FINDINGS { p { a href="/ui/nodes?state=bad&view=table" { (count((problems - MAX_FINDINGS) as u64, "more problem")) } } }
        @if let Some(drain) = found.iter().find(|it| it.since.is_some()).filter(|_| problems < MAX_FINDINGS) {
            p.quiet { (cut(&drain.problem, CAUSE)) " · " (ago(drain.since.as_ref(), now)) }
        }
    }
}

/// The counts of finished jobs, the latest failures with their causes, and the latest successes.
/// `workspace` is an ID, or empty.
pub(crate) fn finished_jobs(
    found: &ListFinishedJobsResponse,
    workspace: &str,
    now: &Timestamp,
) -> Html {
    let counts = [
        ("failed", found.failed_count),
        ("succeeded", found.succeeded_count),
        ("cancelled", found.cancelled_count),
    ];
    let failed = found.failed.iter().map(|job| ("failed", job));
    let room = HOLDERS.saturating_sub(found.failed.len()).max(2);
    let succeeded = found
        .succeeded
        .iter()
        .take(room)
        .map(|job| ("succeeded", job));
    html! {
        p.tabs { @for (state, jobs) in counts {
            a href=(text::address("/ui/jobs", &[("state", state), ("workspace", workspace)])) {
                span class=(format!("state {state}")) { (state) } " " strong { (number(jobs)) }
            }
        } }
        table.plain { tbody { @for (state, job) in failed.chain(succeeded) { tr {
            td.sign { span class=(format!("state {state}")) { span.hidden-label { (state) } } }
            td.name {
                (link_below(&job.job))
                @if job.attempts > 1 { " " span.tag.warn { (count(job.attempts.into(), "attempt")) } }
                @if job.other_failures > 0 { " " span.tag.bad { "and " (number(job.other_failures.into())) " more of its array" } }
                @if let Some(address) = comparison(job) { " " a.tag href=(address) { "compare the array" } }
                @if let Some(error) = job.error.as_ref().filter(|_| state == "failed") { div.place { (cut(gist(error), CAUSE)) } }
            }
            td.wide.quiet.user { (job.user) }
            td.number.quiet { (ago(job.end_time.as_ref(), now)) }
        } } } }
        @if found.counted_since.is_some() { p.quiet { "Many jobs finished in this period. The counts start " (ago(found.counted_since.as_ref(), now)) "." } }
    }
}

/// The card of the jobs that were queued again in the period, if there are any.
fn restarts(
    found: &Result<ListFinishedJobsResponse, Status>,
    period: Period,
    now: &Timestamp,
) -> Html {
    if !found.as_ref().is_ok_and(|found| found.restarted_count > 0) {
        return html! {};
    }
    card(
        "restarts",
        &format!("Restarted in the last {}", period.label),
        found,
        |found| {
            html! {
                table.plain { tbody { @for job in &found.restarted { tr {
                    td { (job_badge(&job.state)) }
                    td.name {
                        (link_below(&job.job)) " " span.tag.warn { (count(job.restarts.into(), "restart")) }
                        @if let Some(error) = &job.error { div.place { (cut(gist(error), CAUSE)) } }
                    }
                    td.wide.quiet.user { (job.user) }
                    td.number.quiet { (ago(job.time.as_ref(), now)) }
                } } } }
                @if found.restarts_incomplete || found.restarted_count > found.restarted.len() as u64 {
                    p.quiet { "The latest of " @if found.restarts_incomplete { "at least " } (count(found.restarted_count, "job")) "." }
                }
            }
        },
    )
}

/// The exception or other line of the job's output that an error quotes, or else its message.
fn gist(error: &BatchAiError) -> &str {
    let printed = || {
        let (_, rest) = error.message.split_once("It printed `")?;
        Some(rest.rsplit_once("`, which usually means")?.0)
    };
    exception(error).or_else(printed).unwrap_or(&error.message)
}

fn comparison(job: &FinishedJob) -> Option<String> {
    let place = above(&job.job);
    let (workspace, experiment) = place.split_once('/')?;
    (!job.array.is_empty()).then(|| compare_address(workspace, experiment, &job.array))
}
