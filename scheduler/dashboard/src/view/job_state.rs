//! A job's state as a symbol and a word, and other small facts about jobs that several pages show.

use maud::{Markup, html};
use prost_types::Timestamp;
use trainyard_proto::v1::{ExecutionState, Job};
use trainyard_shared::job::accessors::{CANCELLED, is_cancelled};

use crate::view::text::{count, length, seconds};

/// In one word.
fn word(state: ExecutionState) -> &'static str {
    match state {
        ExecutionState::Unspecified => "unknown",
        ExecutionState::Queued => "queued",
        ExecutionState::Running => "running",
        ExecutionState::Terminating => "terminating",
        ExecutionState::Succeeded => "succeeded",
        ExecutionState::Failed => "failed",
    }
}

/// Sign and word for a job.
pub(crate) fn badge(job: &Job) -> Markup {
    badge_of(match is_cancelled(job) {
        true => CANCELLED,
        false => word(job.execution_state()),
    })
}

/// Sign and word for the name of a state.
pub(crate) fn badge_of(word: &str) -> Markup {
    html! { span class=(format!("state {word}")) { (word) } }
}

/// Resource name of the cluster of a job; empty if it names none.
pub(crate) fn cluster(job: &Job) -> &str {
    let cluster = job.spec.as_ref().and_then(|spec| spec.cluster.as_ref());
    cluster.map_or("", |cluster| &cluster.id)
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

/// For how long it has run, or ran; for one that waits, how long it has waited.
pub(crate) fn duration(job: &Job, now: &Timestamp) -> String {
    let info = job.execution_info.as_ref();
    let (start, end) = match job.execution_state() {
        ExecutionState::Queued => (job.creation_time.as_ref(), None),
        _ => (
            info.and_then(|info| info.start_time.as_ref()),
            info.and_then(|info| info.end_time.as_ref()),
        ),
    };
    start.map_or_else(String::new, |start| {
        length(seconds(start, end.unwrap_or(now)))
    })
}

/// Why it failed, in a few words; empty unless it did.
pub(crate) fn fault(job: &Job) -> String {
    let info = job.execution_info.as_ref();
    if job.execution_state() != ExecutionState::Failed || is_cancelled(job) {
        return String::new();
    }
    match info.map(|info| (info.exit_code, info.errors.first())) {
        Some((Some(code), _)) if code != 0 => format!("exit code {code}"),
        Some((_, Some(error))) => error.code.clone(),
        _ => String::new(),
    }
}
