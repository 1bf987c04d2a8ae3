//! A job's state as a symbol and a word, and other small facts about jobs that several pages show.

use maud::{Html, html};
use prost_types::Timestamp;
use trainyard_proto::v1::{ExecutionState, Job, JobSpec, SchedulingPriority};
use trainyard_shared::job::displayed_state::DisplayedState;
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::limits::{DEFAULT_WALL_CLOCK_S, UNLIMITED_TIME_S};

use crate::view::text::{count, length, seconds};

/// The symbol and label of a job's state.
pub(crate) fn badge(job: &Job) -> Html {
    job_badge(DisplayedState::of(job).word())
}

/// The symbol and label for a job state's name. An idle job is a warning, unlike an idle node.
pub(crate) fn job_badge(word: &str) -> Html {
    match DisplayedState::parse(word) {
        DisplayedState::Idle => html! { span.state.warning { (word) } },
        state @ DisplayedState::Terminating => html! { span.state.terminating { (state.label()) } },
        _ => badge_of(word),
    }
}

/// The symbol and label for a state's name.
pub(crate) fn badge_of(word: &str) -> Html {
    html! { span class=(format!("state {word}")) { (word) } }
}

/// Resource name of the cluster of a job; empty if it names none.
pub(crate) fn cluster(job: &Job) -> &str {
    let cluster = job.spec.as_ref().and_then(|spec| spec.cluster.as_ref());
    cluster.map_or("", |cluster| &cluster.id)
}

/// The job's priority as a word.
pub(crate) fn priority(job: &Job) -> &'static str {
    match job.spec.as_ref().map(JobSpec::scheduling_priority) {
        Some(SchedulingPriority::Low) => "low",
        Some(SchedulingPriority::High) => "high",
        _ => "normal",
    }
}

/// The seconds for which an attempt may run. `None`: without limit.
pub(crate) fn limit_s(job: &Job) -> Option<u64> {
    let constraints = job.spec.as_ref().and_then(|spec| spec.constraints.as_ref());
    let limit = constraints.and_then(|it| it.max_wall_clock_time);
    let seconds = limit.map_or(DEFAULT_WALL_CLOCK_S, |limit| limit.seconds);
    (seconds < UNLIMITED_TIME_S).then_some(seconds.unsigned_abs())
}

/// The same in words.
pub(crate) fn time_limit(job: &Job) -> String {
    limit_s(job).map_or_else(|| "unlimited".to_owned(), length)
}

/// What the job asks for: `2 nodes × 4 GPUs`.
pub(crate) fn size(job: &Job) -> String {
    let Some(spec) = &job.spec else {
        return String::new();
    };
    let nodes = count(spec.node_count.into(), "node");
    match spec.resources_per_node.as_ref().and_then(|part| part.gpus) {
        Some(gpus) => format!("{nodes} × {}", count(gpus.into(), "GPU")),
        None => nodes,
    }
}

/// The run time of the latest attempt or, for a queued job, its time in the queue.
pub(crate) fn duration(job: &Job, now: &Timestamp) -> String {
    let info = job.execution_info.as_ref();
    let (start, end) = match job.execution_state() {
        ExecutionState::Queued => (job.creation_time.as_ref(), None),
        _ => (
            (job.attempts
                .last()
                .and_then(|attempt| attempt.start_time.as_ref()))
            .or(info.and_then(|info| info.start_time.as_ref())),
            info.and_then(|info| info.end_time.as_ref()),
        ),
    };
    start.map_or_else(String::new, |start| {
        length(seconds(start, end.unwrap_or(now)))
    })
}

/// A failure in a few plain words, from the job's exit code and the code of its first error.
pub(crate) fn cause(exit_code: Option<i32>, error_code: &str) -> String {
    let known = match error_code {
        "" => Some(ErrorCode::JobFailed),
        code => ErrorCode::parse(code),
    };
    match (known, exit_code) {
        (Some(ErrorCode::JobWallClockTimeExceeded), _) => "time limit reached".to_owned(),
        (Some(ErrorCode::LossIsNaN), _) => "loss is NaN".to_owned(),
        (Some(ErrorCode::GpusIdle), _) => "stopped for idle GPUs".to_owned(),
        (Some(ErrorCode::JobFailed), Some(127)) => "command not found (exit code 127)".to_owned(),
        (Some(ErrorCode::JobFailed), Some(code)) if code != 0 => format!("exit code {code}"),
        // The other codes are words already, such as `DependencyFailed`.
        _ => {
            let mut words = String::new();
            for letter in error_code.chars() {
                if letter.is_ascii_uppercase() && !words.is_empty() {
                    words.push(' ');
                }
                words.push(letter.to_ascii_lowercase());
            }
            words
        }
    }
}

#[cfg(test)]
mod tests {
    use super::cause;

    #[test]
    fn a_failure_is_named_by_its_cause_and_not_by_the_signal_that_followed() {
        assert_eq!(
            cause(Some(143), "JobWallClockTimeExceeded"),
            "time limit reached"
        );
        assert_eq!(cause(Some(3), "JobFailed"), "exit code 3");
        assert_eq!(cause(None, "DependencyFailed"), "dependency failed");
    }
}
