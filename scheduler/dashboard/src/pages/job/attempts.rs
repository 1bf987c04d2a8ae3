//! The table of a job's attempts, each with its nodes and a link to its log.

use maud::{Html, html};
use trainyard_proto::v1::{Attempt, AttemptOutcome, FailureCause, Job};
use trainyard_shared::job::accessors::{all_parts, failed_to_join, held_nodes, is_held};
use trainyard_shared::job::set::was_stopped_for_set;
use trainyard_shared::job::trial;

use super::address::FileQuery;
use crate::view::text::{ago, count, gpus, length, link, now, seconds, sentence};

/// Attempts that are listed, the latest first.
const ATTEMPTS: usize = 20;
/// Nodes that are named of an attempt.
const NODES: usize = 6;

/// The outcome in words, and the class of its symbol.
pub(super) fn outcome(attempt: &Attempt) -> (&'static str, &'static str) {
    match attempt.outcome() {
        AttemptOutcome::Unspecified => ("running", "running"),
        AttemptOutcome::Succeeded => ("succeeded", "succeeded"),
        AttemptOutcome::Failed => ("failed", "failed"),
        AttemptOutcome::Terminated if attempt.cause() == FailureCause::TimeLimit => {
            ("timed out", "failed")
        }
        AttemptOutcome::Terminated => ("cancelled", "cancelled"),
        AttemptOutcome::NodeLost => ("node lost", "lost"),
        AttemptOutcome::Preempted if was_stopped_for_set(attempt) => ("interrupted", "queued"),
        AttemptOutcome::Preempted if trial::was_stopped(attempt) => ("trial ended", "queued"),
        AttemptOutcome::Preempted => ("preempted", "queued"),
    }
}

/// The nodes of an attempt with their GPUs.
pub(super) fn nodes(attempt: &Attempt) -> Html {
    let nodes: Vec<_> = held_nodes(attempt).collect();
    html! {
        @for (index, node) in nodes.iter().take(NODES).enumerate() {
            @if index > 0 { ", " }
            (link(&node.node))
            @if !node.gpus.is_empty() { " " span.quiet.nowrap { (gpus(&node.gpus)) } }
        }
        @if nodes.len() > NODES { span.quiet { " and " (count((nodes.len() - NODES) as u64, "more node")) } }
    }
}

/// The nodes that the latest attempt of an elastic job continued without.
fn departures(job: &Job) -> Html {
    let departed = job.attempts.last().into_iter().flat_map(|attempt| {
        let taken = all_parts(attempt).filter(|part| !part.node.is_empty());
        taken.filter(|part| failed_to_join(part) || !is_held(attempt, part))
    });
    let departed: Vec<_> = departed.collect();
    html! {
        @if !departed.is_empty() { section.card {
            h2 { "Nodes that left" }
            @for part in departed {
                @let error = part.status.as_ref().and_then(|status| status.errors.first());
                p {
                    (link(&part.node)) (if failed_to_join(part) { " failed. " } else { " was lost. " })
                    @if let Some(error) = error { span.quiet { (sentence(&super::error::message(error))) } }
                }
            }
        } }
    }
}

/// The steps of the latest attempt, the latest first.
fn steps(job: &Job) -> Html {
    let (now, attempt) = (now(), job.attempts.last());
    let status = attempt.and_then(|it| it.nodes.first()?.status.as_ref());
    let steps = status.map_or(&[][..], |status| &status.steps);
    let attempt_end = attempt.and_then(|it| it.end_time);
    html! {
        @if !steps.is_empty() { section.card {
            h2 { "Steps" }
            table.plain {
                thead { tr { th { "Step" } th { "Result" } th.wide { "Size" } th.number.wide { "Started" } th.number { "Duration" } } }
                tbody { @for step in steps.iter().rev() { tr {
                    td.name { (step.number) " · " (step.name) }
                    td { @match (step.end_time, attempt_end) {
                        (Some(_), _) => { "exit code " (step.exit_code) }
                        (None, Some(_)) => { "stopped with the job" }
                        (None, None) => { "running" }
                    } }
                    td.wide { (count(step.task_count.into(), "task")) " on " (count(step.nodes.len() as u64, "node")) }
                    td.number.wide { (ago(step.start_time.as_ref(), &now)) }
                    td.number { @if let Some(start) = &step.start_time { (length(seconds(start, &step.end_time.or(attempt_end).unwrap_or(now)))) } }
                } } }
            }
        } }
    }
}

/// The steps, and the attempts. These are omitted unless the header leaves something out: there are
/// several attempts, or the job waits for another one.
pub(super) fn card(job: &Job) -> Html {
    let now = now();
    let is_requeued =
        super::lookup::is_live(job) && job.attempts.last().is_some_and(|it| it.end_time.is_some());
    html! {
        div #attempts data-part { (steps(job)) (departures(job)) @if job.attempts.len() > 1 || is_requeued { section.card {
            h2 { "Attempts" }
            table.plain {
                thead { tr { th { "Attempt" } th { "Result" } th.wide { "Nodes" } th.number.wide { "Started" } th.number { "Duration" } } }
                tbody { @for attempt in job.attempts.iter().rev().take(ATTEMPTS) {
                    @let (word, sign) = outcome(attempt);
                    tr {
                        td.nowrap { (attempt.number) " · " a href=(FileQuery::logs(attempt.number).address(&job.name, "", &[])) { "Log" } }
                        td.name {
                            span class=(format!("state {sign}")) { (word) }
                            @if let Some(error) = attempt.errors.first() { br; span.quiet { (sentence(&super::error::message(error))) } }
                        }
                        td.wide { (nodes(attempt)) }
                        td.number.wide { (ago(attempt.start_time.as_ref(), &now)) }
                        td.number { @if let Some(start) = &attempt.start_time { (length(seconds(start, attempt.end_time.as_ref().unwrap_or(&now)))) } }
                    }
                } }
            }
            @if job.attempts.len() > ATTEMPTS { p.quiet { "And " (count((job.attempts.len() - ATTEMPTS) as u64, "earlier attempt")) "." } }
        } } }
    }
}
