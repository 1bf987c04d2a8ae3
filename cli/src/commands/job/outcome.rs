//! Describes how a job finished, why it failed, and which log has the details. Pure, so that
//! `job explain`, `job logs` and `job wait` report the same cause.

use prost_types::Timestamp;
use trainyard_proto::v1::{BatchAiError, ExecutionState, Job};
use trainyard_shared::job::accessors::{
    cancel_reason, is_cancelled, is_late_replica, output_warnings, short_name,
};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::{log_metrics, oom_kills};
use trainyard_shared::names::JobName;

use crate::args::job_name::flags;
use crate::output::text::{last_segment, length, seconds_between, short};

/// Causes outside the job, which its logs do not explain.
const OUTSIDE: &[ErrorCode] = &[ErrorCode::NodeLost, ErrorCode::JobTerminated];

/// The result of a finished job: one sentence, and a line for each further error.
pub(crate) fn result(job: &Job) -> Vec<String> {
    let mut lines = own_result(job);
    if !job.continued_by.is_empty() {
        lines.push(format!(
            "  it was continued by {}",
            last_segment(&job.continued_by)
        ));
    }
    lines
}

fn own_result(job: &Job) -> Vec<String> {
    let info = job.execution_info.clone().unwrap_or_default();
    let took = took(info.start_time.as_ref(), info.end_time.as_ref());
    let name = short_name(job);
    if job.execution_state() == ExecutionState::Succeeded && !is_late_replica(job) {
        let mut lines = vec![format!("{name} succeeded{took}")];
        lines.extend(
            info.errors
                .iter()
                .map(|error| format!("  {}", error_text(error))),
        );
        lines.extend(warnings(job));
        return lines;
    }
    if is_cancelled(job) || is_late_replica(job) {
        let by = match job.ended_by.as_str() {
            "" => String::new(),
            user => format!(" by {user}"),
        };
        let reason = cancel_reason(job).map(|it| format!(": {it}"));
        let reason = reason.unwrap_or_default();
        let others = info
            .errors
            .iter()
            .filter(|it| it.code != ErrorCode::JobTerminated);
        let mut lines = vec![format!("{name} was cancelled{by}{took}{reason}")];
        lines.extend(others.map(|error| format!("  {}", error_text(error))));
        lines.extend(warnings(job));
        return lines;
    }
    let how = match info.exit_code {
        Some(code) => format!("failed with exit code {code}{took}"),
        None => format!(
            "{}{took}",
            short(job.execution_state().as_str_name(), "EXECUTION_STATE_")
        ),
    };
    let mut errors = info.errors.iter().map(error_text);
    let first = errors
        .next()
        .map(|error| format!(": {error}"))
        .unwrap_or_default();
    let mut lines = vec![format!("{name} {how}{first}")];
    lines.extend(errors.map(|error| format!("  {error}")));
    lines.extend(warnings(job));
    lines
}

/// What the nodes of the last attempt report about lost output, killed processes and a missing
/// loss, which is no part of the job's result.
fn warnings(job: &Job) -> impl Iterator<Item = String> {
    let kills = oom_kills::warnings(job).into_iter();
    let unchecked =
        log_metrics::unchecked(job).filter(|_| job.execution_state() == ExecutionState::Succeeded);
    output_warnings(job)
        .map(|warning| format!("  {}: {}", warning.code, warning.message))
        .chain(kills.map(|warning| format!("  OutOfMemory: {warning}")))
        .chain(unchecked.map(|warning| format!("  {warning}")))
}

fn took(start: Option<&Timestamp>, end: Option<&Timestamp>) -> String {
    match (start, end) {
        (Some(start), Some(end)) => format!(" after {}", length(seconds_between(start, end))),
        _ => String::new(),
    }
}

/// An error as a sentence: code, message, and those details that the message does not hold already.
pub(crate) fn error_text(error: &BatchAiError) -> String {
    let details: Vec<String> = error
        .details
        .iter()
        .filter(|pair| !pair.value.is_empty() && !error.message.contains(&pair.value))
        .map(|pair| format!("{}={}", pair.name, pair.value))
        .collect();
    let details = if details.is_empty() {
        String::new()
    } else {
        format!(" ({})", details.join(", "))
    };
    // The job's user chooses parts of the message, which must not look like further lines of the
    // command.
    format!("{}: {}{details}", error.code, error.message).replace('\n', "\n    ")
}

/// In a few words, why the job has failed, or why it was cancelled or is held. Empty otherwise.
pub(super) fn cause(job: &Job) -> &str {
    if job.held && job.execution_state() == ExecutionState::Queued {
        return &job.hold_reason;
    }
    let mut errors = job.execution_info.iter().flat_map(|info| &info.errors);
    let first = errors
        .next()
        .filter(|_| job.execution_state() == ExecutionState::Failed);
    match first {
        None => "",
        Some(error) if error.code == ErrorCode::JobTerminated => {
            cancel_reason(job).unwrap_or_default()
        }
        Some(error) => trainyard_shared::job::accessors::exception(error).unwrap_or(&error.code),
    }
}

/// The result of a finished job, followed by how to read the log of its first error.
pub(super) fn reasons(job: &Job) -> Vec<String> {
    let mut lines = result(job);
    if job.execution_state() == ExecutionState::Failed
        && let Some(file) = log_of_cause(job)
        && let Ok(name) = job.name.parse::<JobName>()
    {
        let hint = format!("  see: trainyard job logs {} --file {file}", flags(&name));
        lines.insert(1.min(lines.len()), hint);
    }
    lines
}

/// The file that a node named with the first cause, or the log of that node's steps.
fn log_of_cause(job: &Job) -> Option<String> {
    let cause = job.execution_info.as_ref()?.errors.first()?;
    if let Some(file) = detail(cause, "file") {
        return Some(file.to_owned());
    }
    if OUTSIDE.iter().any(|code| cause.code == *code) {
        return None;
    }
    let node = detail(cause, "node")?;
    let mut nodes = job.attempts.last()?.nodes.iter();
    let files = &nodes
        .find(|known| known.node == node)?
        .status
        .as_ref()?
        .files;
    files
        .iter()
        .find(|file| file.starts_with("execution") && file.ends_with(".log"))
        .cloned()
}

fn detail<'a>(error: &'a BatchAiError, name: &str) -> Option<&'a str> {
    let found = error.details.iter().find(|pair| pair.name == name)?;
    (!found.value.is_empty()).then_some(found.value.as_str())
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{
        Attempt, AttemptNode, AttemptNodeStatus, ExecutionInfo, NameValuePair,
    };

    use super::*;

    fn failed(code: &str, details: &[(&str, &str)]) -> Job {
        let details = details.iter().map(|(name, value)| NameValuePair {
            name: (*name).to_owned(),
            value: (*value).to_owned(),
        });
        let errors = vec![
            BatchAiError {
                code: code.to_owned(),
                message: "the cause".to_owned(),
                details: details.collect(),
            },
            BatchAiError {
                code: "JobFailed".to_owned(),
                message: "what followed".to_owned(),
                details: vec![],
            },
        ];
        let node = |name: &str| AttemptNode {
            node: format!("nodes/{name}"),
            status: Some(AttemptNodeStatus {
                files: vec![format!("execution-{name}.log"), "stdout.txt".to_owned()],
                ..AttemptNodeStatus::default()
            }),
            ..AttemptNode::default()
        };
        Job {
            name: "workspaces/w/experiments/e/jobs/j".to_owned(),
            execution_state: ExecutionState::Failed.into(),
            execution_info: Some(ExecutionInfo {
                errors,
                ..ExecutionInfo::default()
            }),
            attempts: vec![Attempt {
                nodes: vec![node("a"), node("b")],
                ..Attempt::default()
            }],
            ..Job::default()
        }
    }

    #[test]
    fn the_first_cause_comes_with_its_log() {
        let see = |file: &str| format!("  see: trainyard job logs -n w/e/j --file {file}");
        for (code, details, log) in [
            (
                "JobFailed",
                &[("node", "nodes/b"), ("file", "stderr-1.txt")][..],
                Some("stderr-1.txt"),
            ),
            (
                "LaunchError",
                &[("node", "nodes/b")],
                Some("execution-b.log"),
            ),
            ("NodeLost", &[("node", "nodes/b")], None),
            ("ClusterDeleted", &[], None),
        ] {
            let lines = reasons(&failed(code, details));
            assert!(
                lines[0].ends_with("the cause") || lines[0].contains("the cause ("),
                "{lines:?}"
            );
            assert_eq!(
                lines.iter().find(|line| line.contains("see:")),
                log.map(see).as_ref()
            );
            assert_eq!(lines.len(), 2 + usize::from(log.is_some()), "{lines:?}");
        }
    }

    #[test]
    fn results() {
        let job = |state: ExecutionState| Job {
            name: "workspaces/w/experiments/e/jobs/j".to_owned(),
            execution_state: state.into(),
            ..Job::default()
        };
        let mut failed = job(ExecutionState::Failed);
        failed.execution_info = Some(ExecutionInfo {
            exit_code: Some(3),
            start_time: Some(Timestamp {
                seconds: 10,
                nanos: 0,
            }),
            end_time: Some(Timestamp {
                seconds: 22,
                nanos: 0,
            }),
            errors: vec![BatchAiError {
                code: "JobFailed".into(),
                message: "rank 1 ended with 3".into(),
                details: vec![],
            }],
            ..Default::default()
        });
        assert_eq!(
            result(&failed),
            ["j failed with exit code 3 after 12s: JobFailed: rank 1 ended with 3"]
        );
        assert_eq!(result(&job(ExecutionState::Succeeded)), ["j succeeded"]);
    }
}
