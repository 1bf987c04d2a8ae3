//! What a job's page says first: why the job failed, with the end of its stderr; why it waits; or
//! that it is stalled or idle.

use maud::{Html, html};
use prost_types::Timestamp;
use trainyard_http::Calls;
use trainyard_proto::v1::start_option::Change;
use trainyard_proto::v1::{EstimateBasis, ExecutionState, Job, JobExplanation, StartOption};
use trainyard_shared::health::Severity;
use trainyard_shared::job::accessors::{has_ended, is_cancelled, is_late_replica, output_warnings};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::log_metrics::{diverged_loss, last_value, metrics, short, warnings};
use trainyard_shared::job::{idle_gpus, oom_kills, stall, trial};
use trainyard_shared::text::duration;
use trainyard_shared::text::shorten::capital;

use super::address::FileQuery;
use super::error::errors;
use super::{read, streams};
use crate::data::waiting;
use crate::view::text::{ago, count, cut, ids, length, link, relative, seconds, sentence};
use crate::view::widgets::{estimate, refused};

/// Bytes that are read of stderr and of the stacks.
const EXCERPT: u64 = 16 << 10;
/// Lines of stderr that are shown, and the characters of each.
const LINES: usize = 20;
const COLUMNS: usize = 1_000;

pub(super) async fn draw(calls: &Calls, job: &Job, now: &Timestamp) -> Html {
    let why = async {
        if has_ended(job) {
            return ended(job);
        }
        match waiting::explain(calls, &job.name).await {
            Ok(explanation) => explained(&explanation, now),
            Err(status) => refused(&status),
        }
    };
    let (why, output, stacks) = tokio::join!(why, last_output(calls, job), stacks(calls, job));
    html! {
        (why)
        @if !job.continued_by.is_empty() { p.remark { (link(&job.continued_by)) " has continued this job, and has taken over its files." } }
        @if let Some(earlier) = job.continuation.as_ref().filter(|it| !it.job.is_empty()) {
            p.quiet { "It has the files of " (link(&earlier.job)) ". The earlier logs and curves are on that job's page." }
        }
        @if let Some(stall) = stall::of(job) {
            p.problem { strong { "Stalled: " } (stall::describe(stall)) ". " code { "trainyard job stacks" } " shows where each rank is." }
        }
        @if let Some(idle) = idle_gpus::of(job) { p.remark { (idle_gpus::describe(idle)) } }
        @if let Some(loss) = diverged_loss(&metrics(job)) { p.problem { "The job has diverged: " (loss.name) " is " (short(last_value(loss))) "." } }
        @for warning in oom_kills::warnings(job) { p.remark { (warning) } }
        @for warning in output_warnings(job) { p.remark { (warning.message) } }
        @for warning in warnings(job) { p.remark { (warning) } }
        (stacks)
        (output)
    }
}

fn ended(job: &Job) -> Html {
    let mut info = job.execution_info.clone().unwrap_or_default();
    info.errors
        .retain(|error| error.code != ErrorCode::JobTerminated);
    html! {
        p.verdict {
            @if is_late_replica(job) { "The job was cancelled" }
            @else if job.execution_state() == ExecutionState::Succeeded { "The job succeeded" }
            @else if is_cancelled(job) { "The job was cancelled" @if !job.ended_by.is_empty() { " by " (job.ended_by) } }
            @else { "The job failed" }
            @if let Some(code) = info.exit_code.filter(|code| *code != 0) { " with exit code " (code) }
            @if let Some((start, end)) = info.start_time.zip(info.end_time).filter(|_| !job.attempts.is_empty()) { " after " (length(seconds(&start, &end))) }
            "."
        }
        @if let Some(reason) = trainyard_shared::job::accessors::cancel_reason(job) { p.remark { "Reason: " (reason) } }
        @if let Some(trial) = trial::describe(job) { p.remark { (capital(&trial)) "." } }
        (errors(&info.errors))
    }
}

/// The last lines that the failed task wrote.
async fn last_output(calls: &Calls, job: &Job) -> Html {
    let has_failed = job.execution_state() == ExecutionState::Failed && !is_cancelled(job);
    let Some(attempt) = job.attempts.last().filter(|_| has_failed) else {
        return html! {};
    };
    let logs = FileQuery::logs(attempt.number);
    let errors = job
        .execution_info
        .as_ref()
        .map_or(&[][..], |info| &info.errors);
    let found = read::in_time(async {
        let files = read::list(calls, job, &logs).await?;
        // What a stalled job printed when it was stopped says nothing about the stall.
        let stopped = errors.iter().find_map(stall::log_before_stop);
        let stopped = stopped
            .and_then(|(name, end)| Some((files.iter().find(|file| file.name == name)?, end)));
        let chosen = || {
            streams::choose(&files, errors, ["stderr", "stdout"])
                .map(|file| (file, file.size_bytes))
        };
        let Some((file, end)) = stopped.or_else(chosen).filter(|(_, end)| *end > 0) else {
            return Ok(html! {});
        };
        let (wanted, from) = (logs.of_file(&file.name), end.saturating_sub(EXCERPT));
        let mut data = read::bytes(calls, &job.name, &wanted, from, end - from).await?;
        let moment = if stopped.is_some() {
            " before the stop"
        } else {
            ""
        };
        if from > 0 {
            data.drain(..read::partial_line(&data));
        }
        let mut lines = read::plain_lines(&data);
        lines.drain(..lines.len().saturating_sub(LINES));
        Ok(excerpt(
            job,
            &format!("Last lines of {}{moment}", file.name),
            &wanted,
            &lines,
            true,
        ))
    });
    found.await.unwrap_or_else(|status| refused(&status))
}

/// The stacks that were saved when the attempt stalled. They are missing until the nodes have
/// reported them.
async fn stacks(calls: &Calls, job: &Job) -> Html {
    let is_current = stall::of(job).is_some() || job.execution_state() == ExecutionState::Failed;
    let Some(attempt) = job
        .attempts
        .last()
        .filter(|it| is_current && it.stall.is_some())
    else {
        return html! {};
    };
    let wanted = FileQuery::logs(attempt.number).of_file(&stall::stacks_file(attempt.number));
    match read::bytes(calls, &job.name, &wanted, 0, EXCERPT).await {
        Ok(data) if !data.is_empty() => excerpt(
            job,
            "Stacks at the time of the stall",
            &wanted,
            &read::plain_lines(&data),
            false,
        ),
        _ => html! {},
    }
}

fn excerpt(job: &Job, title: &str, file: &FileQuery, lines: &[String], is_tail: bool) -> Html {
    html! {
        p.caption { span { (title) } a href=(file.address(&job.name, "", &[]) + "#log") { "Open the whole file" } }
        pre.excerpt.tail[is_tail] tabindex="0" { @for line in lines { (cut(line, COLUMNS)) "\n" } }
    }
}

fn explained(it: &JobExplanation, now: &Timestamp) -> Html {
    let start = it
        .estimated_start
        .as_ref()
        .filter(|start| start.time.is_some());
    // The sentence can end with an estimate or a stall, which have their own, more exact lines.
    let clauses = [
        "; it starts within ",
        "; it should start in ",
        "; it may start in ",
        "; its start time is unknown",
        ", but has stalled: ",
    ];
    let split = clauses
        .into_iter()
        .find_map(|clause| it.summary.rsplit_once(clause));
    let summary = capital(
        split
            .map_or(it.summary.as_str(), |(reason, _)| reason)
            .trim_end_matches('.'),
    );
    html! {
        p.verdict { (sentence(&summary)) "." }
        @if start.is_some() || it.queue_position > 0 {
            p {
                @if let Some(start) = start {
                    "Expected start: " strong { (estimate(start, now)) }
                    (match start.basis() {
                        EstimateBasis::Limit => ", based on time limits. ",
                        EstimateBasis::Idle => ", if the GPUs that it needs stay idle. ",
                        EstimateBasis::Learned => ", based on earlier jobs. ",
                        _ => ", because a job ahead has no time limit or the queue is very long. ",
                    })
                }
                @if it.queue_position > 0 { "Position " strong { (it.queue_position) } " of " (it.queue_length) " in the cluster's queue." }
            }
        }
        @if let Some(start) = start.filter(|start| !start.after.is_empty()) {
            p.quiet {
                "It starts after "
                @for (index, job) in start.after.iter().enumerate() { @if index > 0 { ", " } (link(job)) }
                @if let more @ 1.. = u64::from(start.after_count).saturating_sub(start.after.len() as u64) { " and " (count(more, "more job")) }
                "."
            }
        }
        @if !it.trial.is_empty() { p.remark { (capital(&it.trial)) "." } }
        @if let Some(preemption) = &it.preemption { p { "Last attempt: " (preemption.message) } }
        @if it.blockers.len() > 1 {
            ul {
                @for blocker in it.blockers.iter().skip(1) {
                    li { (waiting::label(Some(blocker))) span.quiet { ": " (sentence(&blocker.remedy)) } }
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
    let changes = options.iter().filter_map(|option| option.change.as_ref());
    let texts = changes.map(|change| match change {
        Change::NodeCount(nodes) => count((*nodes).into(), "node"),
        Change::GpusPerNode(gpus) => format!("{} per node", count((*gpus).into(), "GPU")),
        Change::MaxWallClockTime(limit) => {
            format!("a time limit of {} or less", duration::exact(limit))
        }
        Change::Cluster(cluster) => format!("cluster {}", ids(cluster)),
    });
    texts.collect::<Vec<_>>().join(", or with ")
}
