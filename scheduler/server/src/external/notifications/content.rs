//! Formats a notification as JSON, for Slack and as plain text. Pure.
//!
//! Causes and output are text that users control. They must stay text in every format: control
//! characters are escaped, the summary is one line, and Slack gets only `plain_text` blocks, in
//! which it reads no markup, links or mentions.

use prost_types::Timestamp;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use trainyard_proto::v1::{ExecutionState, NodeConditionSeverity, NotificationEvent as Event};
use trainyard_shared::health::repair;
use trainyard_shared::job::displayed_state::DisplayedState;
use trainyard_shared::job::notifications::event_name;
use trainyard_shared::job::{idle_gpus, stall};
use trainyard_shared::names::{ids, last_segment};
use trainyard_shared::text::{escape, plural, shorten, time};
use trainyard_store::v1::{ArraySummary, Notification};

use super::summary;

/// Most bytes of the summary.
const MAX_SUMMARY: usize = 400;
/// Slack accepts at most 3,000 characters in a block.
const MAX_BLOCK: usize = 3_000;
/// Most lines of output, and most bytes of each.
const MAX_LINES: usize = 12;
const MAX_LINE: usize = 240;

/// One message for one recipient.
#[derive(Debug, Clone)]
pub(crate) struct Content {
    /// The same in every attempt to deliver the message, on every scheduler.
    pub(crate) id: String,
    pub(crate) event: &'static str,
    /// One line.
    pub(crate) summary: String,
    facts: Notification,
    last_lines: Vec<String>,
}

impl Content {
    /// `output` is the end of the job's log, or empty.
    pub(crate) fn new(queue: &str, facts: Notification, output: &str) -> Self {
        let at = facts.time.unwrap_or_default();
        let mut identity = format!("{queue} {} {} {}", facts.sequence, at.seconds, at.nanos);
        // A summary that has grown is another message.
        identity.extend(
            facts
                .summarized
                .iter()
                .map(|kind| format!(" {}", kind.count)),
        );
        let hash = digest(&SHA256, identity.as_bytes());
        Self {
            id: hex::encode(&hash.as_ref()[..16]),
            event: if facts.summarized.is_empty() {
                event_name(facts.event())
            } else {
                "summary"
            },
            summary: escape::bounded(&summary(&facts), MAX_SUMMARY),
            last_lines: last_lines(output),
            facts,
        }
    }

    /// The body for a plain webhook.
    pub(crate) fn json(&self) -> Value {
        let it = &self.facts;
        let mut body = json!({
            "id": self.id,
            "event": self.event,
            "time": it.time.as_ref().map(time::format),
            "summary": self.summary,
            "text": self.details().join("\n"),
        });
        if !it.summarized.is_empty() {
            body["summarized"] = it.summarized.iter().map(summary::json).collect();
        } else if it.event() == Event::Node {
            let problems = it.problems.iter().map(|problem| {
                let is_error = problem.severity() == NodeConditionSeverity::Error;
                json!({
                    "name": escape::line(&problem.name),
                    "severity": if is_error { "error" } else { "warning" },
                    "message": escape::lines(&problem.message),
                })
            });
            body["node"] = json!({
                "name": it.resource,
                "cluster": it.cluster,
                "problems": problems.collect::<Vec<_>>(),
                "cleared": it.cleared,
            });
        } else if !it.resource.is_empty() {
            body["job"] = json!({
                "name": it.resource,
                "uid": it.uid,
                "user": it.user,
                "cluster": it.cluster,
                "state": state(it),
                "attempt": it.attempt,
                "startTime": it.start_time.as_ref().map(time::format),
                "nodes": it.nodes,
                "exitCode": it.exit_code,
            });
        }
        if let Some(array) = &it.array {
            body["array"] = json!({ "name": array.name, "user": it.user, "size": array.size });
            if is_end(it) {
                body["array"]["succeeded"] = array.succeeded.into();
                body["array"]["failed"] = array.failed.into();
                body["array"]["cancelled"] = array.cancelled.into();
            }
        }
        if let Some(cause) = &it.cause {
            body["cause"] = json!({ "code": escape::line(&cause.code), "message": escape::lines(&cause.message) });
            body["cause"]["kind"] = json!(kind(it));
            body["lastLines"] = json!(self.last_lines);
        }
        body
    }

    /// The body for Slack's incoming webhooks.
    pub(crate) fn slack(&self) -> Value {
        let parts = [
            self.summary.clone(),
            self.details().join("\n"),
            self.last_lines.join("\n"),
        ];
        let blocks = parts.iter().filter(|it| !it.is_empty()).map(|text| {
            let text = json!({ "type": "plain_text", "text": for_slack(text), "emoji": false });
            json!({ "type": "section", "text": text })
        });
        json!({
            "text": for_slack(&self.summary),
            "mrkdwn": false,
            "unfurl_links": false,
            "unfurl_media": false,
            "blocks": blocks.collect::<Vec<_>>(),
        })
    }

    /// The body of an email.
    pub(crate) fn text(&self) -> String {
        let mut text = format!("{}\n\n{}\n", self.summary, self.details().join("\n"));
        if !self.last_lines.is_empty() {
            text.push_str("\nLast lines of output:\n");
            text.extend(self.last_lines.iter().map(|line| format!("    {line}\n")));
        }
        text
    }

    /// The lines below the summary.
    fn details(&self) -> Vec<String> {
        let it = &self.facts;
        let mut lines: Vec<String> = it.summarized.iter().map(summary::line).collect();
        if it.array.is_some() && !it.resource.is_empty() {
            lines.push(format!("Job: {}", ids(&it.resource)));
        }
        lines.extend(
            it.cause
                .iter()
                .map(|it| format!("Cause: {}: {}", it.code, it.message)),
        );
        lines.extend(
            it.stall
                .iter()
                .map(|it| format!("Stalled: {}", stall::describe(it))),
        );
        lines.extend(it.idle_gpus.as_ref().map(idle_gpus::describe));
        lines.extend(
            it.problems
                .iter()
                .map(|it| format!("{}: {}", it.name, it.message)),
        );
        let nodes: Vec<&str> = it.nodes.iter().map(|node| last_segment(node)).collect();
        let limit = it
            .start_time
            .filter(|_| it.limit_s > 0)
            .map(|start| time::from_seconds(start.seconds.saturating_add_unsigned(it.limit_s)));
        let fields = [
            ("Cleared", it.cleared.join(", ")),
            ("User", it.user.clone()),
            ("Cluster", ids(&it.cluster)),
            ("Nodes", nodes.join(", ")),
            ("Started", whole_seconds(it.start_time)),
            ("Time limit ends", whole_seconds(limit)),
            ("Time", whole_seconds(it.time)),
        ];
        let fields = fields.into_iter().filter(|(_, value)| !value.is_empty());
        lines.extend(fields.map(|(name, value)| format!("{name}: {value}")));
        if let [_, workspace, _, experiment, _, job] =
            it.resource.split('/').collect::<Vec<_>>()[..]
        {
            lines.push(format!(
                "Details: trainyard job show -n {workspace}/{experiment}/{job}"
            ));
            if it.stall.is_some() {
                lines.push(format!(
                    "Stacks: trainyard job stacks -n {workspace}/{experiment}/{job}"
                ));
            }
        }
        // A line break in a cause could imitate one of the other lines.
        lines
            .iter()
            .map(|line| escape::line(line).into_owned())
            .collect()
    }
}

fn whole_seconds(at: Option<Timestamp>) -> String {
    at.map_or_else(String::new, |at| time::readable(&at))
}

fn is_end(it: &Notification) -> bool {
    matches!(it.event(), Event::Ended | Event::Failed)
}

fn state(notification: &Notification) -> &'static str {
    let state = match notification.state() {
        _ if notification.cancelled => DisplayedState::Cancelled,
        ExecutionState::Unspecified => DisplayedState::Queued,
        state => state.into(),
    };
    state.word()
}

/// What is blamed for the end of the attempt, such as `gpu` or `user`.
fn kind(it: &Notification) -> Option<&str> {
    let mut details = it.cause.iter().flat_map(|cause| &cause.details);
    details.find(|it| it.name == "kind").map(|it| &*it.value)
}

/// It contains only names and codes, never a job's output.
fn summary(it: &Notification) -> String {
    let code = it
        .cause
        .as_ref()
        .map_or_else(String::new, |it| format!(": {}", it.code));
    let code = match kind(it) {
        Some("gpu") => format!("{code} (a GPU failed)"),
        _ => code,
    };
    let what = match it.event() {
        _ if !it.summarized.is_empty() => return summary::title(&it.summarized),
        Event::Unspecified => return "Test message".to_owned(),
        Event::Node => return node_summary(it),
        Event::Started if it.attempt > 1 => format!("started again (attempt {})", it.attempt),
        Event::Started => "started".to_owned(),
        Event::Ended if it.cancelled => "was cancelled".to_owned(),
        Event::Ended => "succeeded".to_owned(),
        Event::Failed => format!("failed{code}"),
        Event::Preempted => "was preempted and is queued again".to_owned(),
        Event::Requeued => format!("is queued again{code}"),
        Event::Stalled | Event::Idle if it.state() == ExecutionState::Failed => {
            format!("was stopped{code}")
        }
        Event::Stalled => "is making no progress".to_owned(),
        Event::Idle if it.idle_gpus.is_some_and(|idle| idle.idle_count > 0) => {
            "is not using all of its GPUs".to_owned()
        }
        Event::Idle => "is not using its GPUs".to_owned(),
        Event::Timelimit => "is near its time limit".to_owned(),
    };
    match &it.array {
        None => format!("Job {} {what}", ids(&it.resource)),
        Some(array) if is_end(it) => {
            format!("Array {} finished: {}", ids(&array.name), results(array))
        }
        Some(array) if it.event() == Event::Started => {
            format!(
                "Array {} started ({})",
                ids(&array.name),
                plural::count(array.size.into(), "job")
            )
        }
        Some(array) => format!(
            "Array {}: job {} {what}",
            ids(&array.name),
            last_segment(&it.resource)
        ),
    }
}

/// `8 succeeded, 2 failed`.
fn results(array: &ArraySummary) -> String {
    let deleted = array
        .size
        .saturating_sub(array.succeeded + array.failed + array.cancelled);
    let counts = [
        (array.succeeded, "succeeded"),
        (array.failed, "failed"),
        (array.cancelled, "cancelled"),
        (deleted, "deleted"),
    ];
    let counts = counts.iter().filter(|(count, _)| *count > 0);
    let parts: Vec<String> = counts
        .map(|(count, word)| format!("{count} {word}"))
        .collect();
    parts.join(", ")
}

fn node_summary(it: &Notification) -> String {
    let node = last_segment(&it.resource);
    let mut names: Vec<&str> = it.problems.iter().map(|it| it.name.as_str()).collect();
    names.sort_unstable();
    names.dedup();
    if let [name] = names[..]
        && let Some(phase) = repair::phase_named(name)
    {
        return format!("Automatic repair of node {node}: {}", repair::word(phase));
    }
    match names[..] {
        [] => format!("Node {node} no longer reports: {}", it.cleared.join(", ")),
        _ => format!("Node {node} has a problem: {}", names.join(", ")),
    }
}

/// The last lines as a terminal would show them: a progress bar keeps only its last state.
fn last_lines(output: &str) -> Vec<String> {
    let output = escape::without_terminal_codes(output);
    let lines = output
        .lines()
        .filter_map(|line| line.rsplit('\r').find(|it| !it.trim().is_empty()));
    let lines = lines.rev().take(MAX_LINES);
    let mut lines: Vec<String> = lines
        .map(|it| escape::bounded(&it.replace('\t', "    "), MAX_LINE))
        .collect();
    lines.reverse();
    lines
}

/// Slack's escapes. A zero-width space after `@` keeps compatible services, which read `@channel`
/// in any text, from notifying anyone.
fn for_slack(text: &str) -> String {
    let text = text
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;");
    shorten::cut(&text.replace('@', "@\u{200b}"), MAX_BLOCK).into_owned()
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::BatchAiError;

    use super::*;

    const HOSTILE: &str =
        "x\r\nBcc: eve@other.example\u{202e}\u{7} <!channel> <https://other.example|ok> @here";

    fn failure() -> Notification {
        Notification {
            event: Event::Failed.into(),
            resource: "workspaces/w/experiments/e/jobs/j-1".to_owned(),
            state: ExecutionState::Failed.into(),
            cause: Some(BatchAiError {
                code: "JobFailed".to_owned(),
                message: HOSTILE.to_owned(),
                details: Vec::new(),
            }),
            ..Notification::default()
        }
    }

    #[test]
    fn text_of_users_stays_text() {
        let content = Content::new("q", failure(), &format!("{HOSTILE}\n{}", "<".repeat(9_000)));
        assert_eq!(content.summary, "Job w/e/j-1 failed: JobFailed");
        let text = content.text();
        assert!(
            !text.contains(|c| escape::is_unsafe(c) && c != '\n'),
            "{text}"
        );
        assert!(!text.contains("\nBcc"), "{text}");
        let slack = content.slack();
        let body = slack.to_string();
        assert!(
            body.contains("&lt;!channel&gt;") && !body.contains('<') && !body.contains("@here"),
            "{body}"
        );
        for block in slack["blocks"].as_array().unwrap() {
            assert_eq!(block["text"]["type"], "plain_text");
            assert!(block["text"]["text"].as_str().unwrap().len() <= MAX_BLOCK);
        }
    }

    #[test]
    fn output_is_reduced_to_its_last_lines() {
        let output = format!(
            "{}1%\r\u{1b}[31m99%\u{1b}[0m\r\n\nlast",
            "early\n".repeat(50)
        );
        let lines = last_lines(&output);
        assert_eq!(lines[MAX_LINES - 3..], ["early", "99%", "last"]);
    }

    #[test]
    fn an_array_has_counts_and_each_recipient_its_own_id() {
        let mut facts = failure();
        facts.array = Some(ArraySummary {
            name: "workspaces/w/experiments/e/jobs/j".to_owned(),
            size: 10,
            succeeded: 7,
            failed: 2,
            cancelled: 0,
        });
        let content = Content::new("q", facts.clone(), "");
        assert_eq!(
            content.summary,
            "Array w/e/j finished: 7 succeeded, 2 failed, 1 deleted"
        );
        assert_eq!(content.json()["array"]["failed"], 2);
        assert_eq!(
            content.id,
            Content::new("q", facts.clone(), "other output").id
        );
        assert_ne!(content.id, Content::new("r", facts, "").id);
    }

    #[test]
    fn a_fault_of_a_gpu_is_told_from_an_error_of_the_program() {
        let mut facts = failure();
        let kind = trainyard_shared::job::accessors::detail("kind", "gpu");
        facts.cause.as_mut().unwrap().details.push(kind);
        let body = Content::new("q", facts, "").json();
        assert_eq!(body["cause"]["kind"], "gpu");
        assert_eq!(
            body["summary"],
            "Job w/e/j-1 failed: JobFailed (a GPU failed)"
        );
    }

    #[test]
    fn a_problem_of_several_gpus_is_named_once() {
        let problem = trainyard_proto::v1::NodeCondition {
            name: "GpuNotOffered".to_owned(),
            ..Default::default()
        };
        let facts = Notification {
            resource: "nodes/a".to_owned(),
            problems: vec![problem; 2],
            ..Notification::default()
        };
        assert_eq!(node_summary(&facts), "Node a has a problem: GpuNotOffered");
    }
}
