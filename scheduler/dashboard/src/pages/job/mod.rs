//! The page of one job: its state and the reason for it, its attempts, live log, files and resource usage.

pub(crate) mod curves;
mod error;
mod files;
mod log;
pub(crate) mod log_metrics;
mod lookup;
mod resource_usage;

use axum::extract::{Path, Query};
use axum::response::Response;
use maud::{Markup, html};
use prost_types::Timestamp;
use tonic::Status;
use trainyard_proto::v1::start_option::Change;
use trainyard_proto::v1::{
    Attempt, AttemptOutcome, ExecutionState, Job, JobExplanation, StartOption,
};
use trainyard_shared::health::Severity;
use trainyard_shared::job::accessors::{has_ended, is_cancelled};
use trainyard_shared::job::idle_gpus;
use trainyard_shared::job::oom_kills;
use trainyard_shared::text::duration;
use trainyard_shared::text::json::to_json;
use trainyard_shared::text::shorten::capital;

use crate::assets;
use crate::auth::rights::workspace_of;
use crate::auth::visitor::Visitor;
use crate::data::waiting;
use crate::failure::Failure;
use crate::view::job_state::{badge, cluster, size};
use crate::view::layout::Page;
use crate::view::text::{
    self, above, ago, compare_address, count, exact, gpus, href, ids, jobs_of, last, length, link,
    now, relative, seconds,
};
use crate::view::widgets::button;

pub(crate) use error::errors;
pub(crate) use files::download;
pub(crate) use log::follow;
pub(crate) use lookup::{Ids, get, name};
pub(crate) use resource_usage::metrics;

/// Attempts that are listed; the latest stand first.
const ATTEMPTS: usize = 20;
/// Nodes that are named of an attempt.
const NODES: usize = 6;

/// Draws it.
pub(crate) async fn page(
    visitor: Visitor,
    Path(ids): Path<Ids>,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<Response, Failure> {
    let name = name(&ids)?;
    let calls = visitor.calls();
    let job = get(&calls, &name).await?;
    let explanation = if has_ended(&job) {
        None
    } else {
        Some(waiting::explain(&calls, &name).await)
    };
    let wanted = files::FileQuery::read(&query, &job);
    let files = files::list(&calls, &job, &wanted).await;
    let now = now();
    let body = html! {
        (head(&visitor, &job, &now))
        div.columns {
            div {
                section.card #why data-part {
                    h2 { @if has_ended(&job) { "Result" } @else { "Status" } }
                    (why(&job, explanation.as_ref(), &now))
                    @for warning in oom_kills::warnings(&job) { p.remark { (warning) } }
                    @if let Some(idle) = idle_gpus::of(&job) { p.remark { (idle_gpus::describe(idle)) } }
                }
                (log::card(&job, &wanted, &files))
            }
            div {
                section.card #facts data-part { h2 { "Job" } (facts_of(&job, &now)) }
                (log_metrics::card(&job))
                (resource_usage::card(&job))
                section.card #attempts data-part { h2 { "Attempts" } (attempts(&job, &now)) }
                section.card #files data-part { h2 { "Files" } (files::card(&job, &wanted, &files)) }
            }
        }
        details.card { summary { "Full job record (JSON)" } pre.code { (json(&job)) } }
        script src=(assets::address("job.js")) defer {}
    };
    let page = Page {
        title: last(&name),
        section: "/ui/jobs",
        watches: &[name.as_str()],
    };
    Ok(page.draw(&visitor, &body))
}

fn head(visitor: &Visitor, job: &Job, now: &Timestamp) -> Markup {
    let address = href(&job.name);
    let rights = visitor.rights();
    html! {
        div.title #head data-part {
            h1 { (last(&job.name)) }
            (badge(job))
            span.quiet { (above(&job.name)) }
            span.space {}
            @if rights.submit(workspace_of(&job.name)) { a.button href=(format!("/ui/submit?like={}", ids(&job.name))) { "Submit again…" } }
            @if rights.end(job) && matches!(job.execution_state(), ExecutionState::Queued | ExecutionState::Running) {
                (button(visitor, &format!("{address}/terminate"), "Terminate", Some("Terminate this job?")))
            }
            @if rights.retry(job) && job.execution_state() == ExecutionState::Failed {
                (button(visitor, &format!("{address}/retry"), "Retry", None))
            }
            @if job.execution_state() == ExecutionState::Terminating {
                span.quiet { "since " (ago(job.execution_state_transition_time.as_ref(), now)) }
            }
        }
    }
}

fn why(job: &Job, explanation: Option<&Result<JobExplanation, Status>>, now: &Timestamp) -> Markup {
    match explanation {
        Some(Ok(explanation)) => html! { (explained(explanation, now)) },
        Some(Err(status)) => crate::view::widgets::refused(status),
        None => ended(job),
    }
}

fn ended(job: &Job) -> Markup {
    let info = job.execution_info.clone().unwrap_or_default();
    let ran = info.start_time.zip(info.end_time);
    html! {
        p {
            @if job.execution_state() == ExecutionState::Succeeded { "The job succeeded" }
            @else if is_cancelled(job) { "The job was cancelled" @if !job.ended_by.is_empty() { " by " (job.ended_by) } }
            @else { "The job failed" }
            @if let Some(code) = info.exit_code { " with exit code " strong { (code) } }
            @if let Some((start, end)) = ran { " after " (length(seconds(&start, &end))) }
            "."
        }
        (errors(&info.errors))
    }
}

fn explained(it: &JobExplanation, now: &Timestamp) -> Markup {
    let sentence = capital(&it.summary);
    html! {
        p { (sentence) @if !sentence.ends_with('.') { "." } }
        @if it.queue_position > 0 {
            p { "Position " strong { (it.queue_position) } " of " (it.queue_length) " in the cluster's queue" }
        }
        @if let Some(time) = it.estimated_start.as_ref().and_then(|start| start.time.as_ref()) {
            p { "Expected to start " strong { (relative(time, now)) } }
        }
        @if let Some(preemption) = &it.preemption { p { "Last attempt: " (preemption.message) } }
        @if it.blockers.len() > 1 {
            ul {
                @for blocker in it.blockers.iter().skip(1) {
                    li { (waiting::label(Some(blocker))) span.quiet { ": " (text::sentence(&blocker.remedy)) } }
                }
            }
        }
        @for silent in &it.silent_nodes {
            p.problem {
                (link(&silent.node)) " last responded " (ago(silent.silent_since.as_ref(), now))
                @if let Some(lost) = &silent.lost_time { "; the node will be marked lost " (relative(lost, now)) }
                "."
            }
        }
        @for problem in &it.node_problems {
            p class=(if problem.severity == Severity::Error.word() { "problem" } else { "remark" }) {
                (link(&problem.node)) ": " (problem.message)
            }
        }
        @if !it.starts_now_with.is_empty() {
            p { "The job would start now with " (options(&it.starts_now_with)) "." }
        }
    }
}

fn options(options: &[StartOption]) -> String {
    let said = options.iter().filter_map(|option| option.change.as_ref());
    let said: Vec<String> = said
        .map(|change| match change {
            Change::NodeCount(nodes) => count((*nodes).into(), "node"),
            Change::GpusPerNode(gpus) => format!("{} per node", count((*gpus).into(), "GPU")),
            Change::MaxWallClockTime(limit) => {
                format!("maxWallClockTime {} or less", duration::format(limit))
            }
            Change::Cluster(cluster) => format!("cluster {}", ids(cluster)),
        })
        .collect();
    said.join(", or with ")
}

fn facts_of(job: &Job, now: &Timestamp) -> Markup {
    let info = job.execution_info.clone().unwrap_or_default();
    let spec = job.spec.clone().unwrap_or_default();
    html! {
        dl.facts {
            dt { "Cluster" } dd { (link(cluster(job))) }
            dt { "Size" } dd { (size(job)) }
            dt { "User" } dd { a href=(jobs_of(&job.user)) { (job.user) } }
            dt { "Toolkit" } dd { (job.tool_type) }
            dt { "Created" } dd { (ago(job.creation_time.as_ref(), now)) }
            @if info.start_time.is_some() { dt { "Started" } dd { (ago(info.start_time.as_ref(), now)) } }
            @if info.end_time.is_some() { dt { "Finished" } dd { (ago(info.end_time.as_ref(), now)) } }
            @if let Some(array) = &job.array {
                dt { "Array" } dd {
                    a href=(format!("/ui/jobs?array={}", array.uid)) { (array.index + 1) " of " (array.size) }
                    @if let [_, workspace, _, experiment, ..] = job.name.split('/').collect::<Vec<_>>()[..] {
                        " · " a href=(compare_address(workspace, experiment, &array.uid)) { "Compare" }
                    }
                }
            }
            @for variable in spec.environment_variables.iter().filter(|it| it.name.starts_with("PARAM_")) {
                dt { (variable.name.trim_start_matches("PARAM_")) } dd { code { (variable.value) } }
            }
            @for dependency in &job.waiting_for { dt { "Waiting for" } dd {
                // An array has no page of its own.
                @if dependency.contains('*') { (crate::view::text::ids(dependency)) } @else { (link(dependency)) }
            } }
        }
    }
}

fn attempts(job: &Job, now: &Timestamp) -> Markup {
    html! {
        @if job.attempts.is_empty() { p.quiet { "The job has not started yet." } }
        ol.attempts reversed {
            @for attempt in job.attempts.iter().rev().take(ATTEMPTS) { (attempt_row(attempt, now)) }
        }
        @if job.attempts.len() > ATTEMPTS { p.quiet { "And " (count((job.attempts.len() - ATTEMPTS) as u64, "earlier attempt")) "." } }
    }
}

fn attempt_row(attempt: &Attempt, now: &Timestamp) -> Markup {
    let (word, sign) = match attempt.outcome() {
        AttemptOutcome::Unspecified => ("running", "running"),
        AttemptOutcome::Succeeded => ("succeeded", "succeeded"),
        AttemptOutcome::Failed => ("failed", "failed"),
        AttemptOutcome::Terminated => ("terminated", "terminating"),
        AttemptOutcome::NodeLost => ("node lost", "lost"),
        AttemptOutcome::Preempted => ("preempted", "queued"),
    };
    let start = attempt.start_time.as_ref();
    let end = attempt.end_time.as_ref().unwrap_or(now);
    html! {
        li value=(attempt.number) {
            span class=(format!("state {sign}")) { (word) }
            @if let Some(start) = start { " " span.quiet title=(exact(start)) { (length(seconds(start, end))) } }
            @if let Some(code) = attempt.exit_code { span.quiet { ", exit code " (code) } }
            br;
            @for node in attempt.nodes.iter().take(NODES) {
                (link(&node.node))
                @if !node.gpus.is_empty() { span.quiet { " " (gpus(&node.gpus)) } }
                " "
            }
            @if attempt.nodes.len() > NODES { span.quiet { "and " (count((attempt.nodes.len() - NODES) as u64, "more node")) } }
            @if let Some(error) = attempt.errors.first() { p.quiet { (error.message) } }
        }
    }
}

/// As `trainyard job show -o json` prints it.
fn json(job: &Job) -> String {
    serde_json::to_string_pretty(&to_json(job)).unwrap_or_default()
}
