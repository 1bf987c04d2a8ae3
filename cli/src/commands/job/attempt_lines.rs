//! The lines of `trainyard job show` about one attempt, its nodes and its steps.

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Attempt, AttemptNode, AttemptNodePhase, AttemptOutcome, AttemptPhase, BatchAiError,
    FailureCause, Step,
};
use trainyard_shared::job::accessors::{failed_to_join, former_nodes, held_nodes, is_held};
use trainyard_shared::job::set::was_stopped_for_set;
use trainyard_shared::job::trial;
use trainyard_shared::text::{escape, plural};

use super::outcome::error_text;
use crate::output::text::{bytes, last_segment, length, seconds_between, short, time};

/// The cause of a failure, if it was not the job itself.
fn fault(attempt: &Attempt) -> &'static str {
    let mut details = attempt.errors.iter().take(1).flat_map(|it| &it.details);
    if details.any(|it| it.name == "cause" && it.value == "Container") {
        return "";
    }
    match attempt.cause() {
        FailureCause::Node if attempt.outcome() == AttemptOutcome::Failed => {
            " because of a node fault"
        }
        FailureCause::Gpu => " by a GPU's fault",
        FailureCause::Storage => " because of a storage fault",
        FailureCause::Platform => " because of a fault in Trainyard",
        FailureCause::Node
        | FailureCause::Unspecified
        | FailureCause::User
        | FailureCause::Preemption
        | FailureCause::Stall
        | FailureCause::Nan
        | FailureCause::TimeLimit => "",
    }
}

/// Describes one attempt. Omits the `known` errors, which are already shown for the job.
pub(super) fn attempt_lines(
    attempt: &Attempt,
    known: &[BatchAiError],
    now: &Timestamp,
) -> Vec<String> {
    let end = attempt.end_time.as_ref().unwrap_or(now);
    let took = attempt
        .start_time
        .as_ref()
        .map_or_else(String::new, |start| length(seconds_between(start, end)));
    let how = match attempt.outcome() {
        AttemptOutcome::Unspecified => match attempt.phase() {
            AttemptPhase::Unspecified => "starting".to_owned(),
            AttemptPhase::Prepare => "preparing".to_owned(),
            AttemptPhase::Run => "running".to_owned(),
            AttemptPhase::Stop => "stopping".to_owned(),
            AttemptPhase::Ended => "ended".to_owned(),
        },
        AttemptOutcome::Terminated if attempt.cause() == FailureCause::TimeLimit => {
            "timed out".to_owned()
        }
        AttemptOutcome::Terminated => "cancelled".to_owned(),
        AttemptOutcome::Preempted if was_stopped_for_set(attempt) => "interrupted".to_owned(),
        AttemptOutcome::Preempted if trial::was_stopped(attempt) => "stopped".to_owned(),
        outcome => short(outcome.as_str_name(), "ATTEMPT_OUTCOME_"),
    };
    let code = attempt
        .exit_code
        .filter(|code| *code != 0)
        .map_or_else(String::new, |code| format!(" with exit code {code}"));
    let since = match &attempt.start_time {
        Some(start) => format!(", started {}", time(Some(start))),
        None => String::new(),
    };
    let kind = if trial::is_trial(attempt) {
        "trial, "
    } else {
        ""
    };
    let mut lines = vec![format!(
        "{kind}{how}{code}{} after {took}{since}",
        fault(attempt)
    )];
    let causes: Vec<&BatchAiError> = attempt
        .errors
        .iter()
        .filter(|error| !known.contains(error))
        .collect();
    lines.extend(causes.iter().map(|error| error_text(error)));
    // Do not repeat the attempt's errors for each node.
    let known: Vec<&BatchAiError> = known.iter().chain(&attempt.errors).collect();
    lines.extend(held_nodes(attempt).map(|node| node_line(node, &known)));
    let unfilled = attempt.nodes.iter().filter(|node| !is_held(attempt, node));
    let free = unfilled.clone().count();
    let departed = former_nodes(attempt).iter().chain(unfilled);
    lines.extend(
        departed
            .filter(|node| !node.node.is_empty())
            .map(|node| format!("earlier: {}", departure(node))),
    );
    if free > 0 && attempt.outcome() == AttemptOutcome::Unspecified {
        lines.push(format!(
            "{free} more can join; `trainyard job explain` says what prevents it"
        ));
    }
    let statuses = attempt.nodes.iter().filter_map(|node| node.status.as_ref());
    lines.extend(
        statuses
            .flat_map(|status| &status.steps)
            .map(|step| step_line(step, attempt, now)),
    );
    lines
}

/// Why a node has left an elastic attempt.
pub(super) fn departure(node: &AttemptNode) -> String {
    let name = last_segment(&node.node);
    if !failed_to_join(node) {
        return format!("{name} was lost, and the job continued without it");
    }
    let error = node
        .status
        .as_ref()
        .and_then(|status| status.errors.first());
    let reason = error.map_or_else(String::new, |error| format!(": {}", error_text(error)));
    let join = node.join.clone().unwrap_or_default();
    let what = join
        .launch_time
        .map_or("could not join", |_| "had joined but failed");
    let when = time(join.failure_time.as_ref());
    let hint = join.launch_time.map_or("", |_| " If other nodes now fail with RendezvousClosedError, `trainyard job requeue` lets the job grow again.");
    format!("{name} {what} at {when}, and the job continued without it{reason}{hint}")
}

/// `step 0 (python): 4 tasks on 2 nodes, exit code 0 after 5s`.
fn step_line(step: &Step, attempt: &Attempt, now: &Timestamp) -> String {
    let how = match (step.end_time, attempt.end_time) {
        (Some(_), _) if step.usage.is_some_and(|usage| usage.out_of_memory) => {
            format!("out of memory with exit code {} after", step.exit_code)
        }
        (Some(_), _) if step.timed_out => {
            format!("timed out with exit code {} after", step.exit_code)
        }
        (Some(_), _) => format!("exit code {} after", step.exit_code),
        (None, Some(_)) => "stopped with the job after".to_owned(),
        (None, None) => "running for".to_owned(),
    };
    let end = step.end_time.or(attempt.end_time).unwrap_or(*now);
    format!(
        "step {} ({}): {} on {}, {how} {}",
        step.number,
        escape::line(&step.name),
        plural::count(step.task_count.into(), "task"),
        plural::count(step.nodes.len() as u64, "node"),
        length(seconds_between(&step.start_time.unwrap_or(end), &end))
    )
}

fn node_line(node: &AttemptNode, known: &[&BatchAiError]) -> String {
    let status = node.status.clone().unwrap_or_default();
    let phase = match status.phase() {
        AttemptNodePhase::Unspecified => "not reported yet".to_owned(),
        phase => short(phase.as_str_name(), "ATTEMPT_NODE_PHASE_"),
    };
    let gpus: Vec<String> = node.gpus.iter().map(ToString::to_string).collect();
    let gpus = if gpus.is_empty() {
        String::new()
    } else {
        format!(", GPUs {}", gpus.join(","))
    };
    let code = status
        .exit_code
        .map_or_else(String::new, |code| format!(", exit code {code}"));
    let errors: String = status
        .errors
        .iter()
        .chain(status.subtasks.iter().flat_map(|it| &it.unreachable))
        .filter(|error| !known.contains(error))
        .map(|error| format!(", {}", error_text(error)))
        .collect();
    let memory = match status.peak_memory_bytes {
        0 => String::new(),
        peak => format!(", at most {} of memory", bytes(peak)),
    };
    let kills = match status.oom_kills {
        0 => String::new(),
        kills => format!(", {kills} killed for lack of memory"),
    };
    let account = match status.account.as_str() {
        "" => String::new(),
        name => format!(", account {}", escape::line(name)),
    };
    format!(
        "{}: {phase}{gpus}{code}{memory}{kills}{account}{errors}",
        last_segment(&node.node)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_at_its_time_limit_was_not_cancelled() {
        for (cause, words) in [
            (FailureCause::TimeLimit, "timed out after"),
            (FailureCause::User, "cancelled after"),
        ] {
            let attempt = Attempt {
                outcome: AttemptOutcome::Terminated.into(),
                cause: cause.into(),
                ..Attempt::default()
            };
            let lines = attempt_lines(&attempt, &[], &Timestamp::default());
            assert!(lines[0].starts_with(words), "{lines:?}");
        }
    }
}
