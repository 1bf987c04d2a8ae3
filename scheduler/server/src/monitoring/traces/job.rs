//! Builds the spans of a job from the job resource.

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Attempt, AttemptOutcome, AttemptPhase, BatchAiError, ExecutionState, FailureCause, Job,
};
use trainyard_runtime::daemon::traces::{Span, SpanId, TraceId, nanos};
use trainyard_shared::job::accessors::has_ended;
use trainyard_shared::job::error_code::ErrorCode;

use super::waits::Reason;

/// The spans that ended with the entry of the log that has this index and time: a wait, an attempt,
/// the job itself.
pub(super) fn ended(job: &Job, index: u64, time: &Timestamp, reasons: &[Reason]) -> Vec<Span> {
    let mut spans = Vec::new();
    let mut waits_since = job.creation_time;
    for attempt in &job.attempts {
        let begun = attempt.start_time.unwrap_or_default();
        if attempt.epoch == index {
            let wait = wait(job, attempt.number, (waits_since, &begun), reasons);
            spans.push(wait);
        }
        if has_just_ended(attempt, time) {
            spans.push(of_attempt(job, attempt, time));
        }
        waits_since = released(attempt);
    }
    let info = job.execution_info.as_ref();
    let end = info.and_then(|info| info.end_time);
    let last = job.attempts.last();
    let release = last.and_then(|attempt| attempt.release_time);
    if has_ended(job) && [end, release].contains(&Some(*time)) {
        if last.is_none_or(|attempt| !has_just_ended(attempt, time)) {
            let number = last.map_or(0, |attempt| attempt.number) + 1;
            let wait = wait(job, number, (waits_since, time), reasons);
            spans.push(wait);
        }
        spans.push(of_job(job, time));
    }
    spans
}

/// The time of the log entry that ended the attempt.
fn released(attempt: &Attempt) -> Option<Timestamp> {
    attempt.release_time.or(attempt.end_time)
}

fn has_just_ended(attempt: &Attempt, time: &Timestamp) -> bool {
    attempt.phase() == AttemptPhase::Ended && released(attempt) == Some(*time)
}

/// Whether the job is queued after an attempt.
pub(super) fn waits_again(job: &Job) -> bool {
    job.execution_state() == ExecutionState::Queued && !job.attempts.is_empty()
}

/// The job as it was last seen, ended by its deletion at this time.
pub(super) fn deleted(mut job: Job, time: &Timestamp) -> Job {
    let mut info = job.execution_info.take().unwrap_or_default();
    if let Some(attempt) = job.attempts.last_mut()
        && attempt.phase() != AttemptPhase::Ended
    {
        attempt.set_phase(AttemptPhase::Ended);
        attempt.end_time = Some(*time);
        info.errors.clone_from(&attempt.errors);
        info.exit_code = attempt.exit_code;
    }
    if info.errors.is_empty() {
        info.errors.push(BatchAiError {
            code: ErrorCode::JobTerminated.into(),
            message: "The job was deleted.".to_owned(),
            details: Vec::new(),
        });
    }
    info.end_time = Some(*time);
    job.execution_info = Some(info);
    job.set_execution_state(ExecutionState::Failed);
    job
}

fn span(job: &Job, id: SpanId, name: String, times: (u64, u64)) -> Span {
    let root = SpanId::of_job(&job.uid);
    let parent = (id != root).then_some(root);
    Span::new(TraceId::of(&job.uid), id, parent, name, times).with("trainyard.job", &*job.name)
}

fn wait(
    job: &Job,
    number: u32,
    (since, until): (Option<Timestamp>, &Timestamp),
    reasons: &[Reason],
) -> Span {
    let (since, until) = (nanos(&since.unwrap_or_default()), nanos(until));
    let id = SpanId::of(&job.uid, &["wait", &number.to_string()]);
    let reasons = reasons
        .iter()
        .filter(|reason| (since..=until).contains(&reason.since));
    let mut span = span(job, id, "wait".to_owned(), (since, until));
    let mut last = None;
    for reason in reasons {
        span = span.with_event(reason.since, &reason.text);
        last = Some(reason);
    }
    match last {
        Some(reason) => span
            .with("trainyard.wait.reason", reason.code)
            .with("trainyard.wait.explanation", &*reason.text),
        // The wait ended before it was sampled.
        None => span,
    }
}

fn of_attempt(job: &Job, attempt: &Attempt, time: &Timestamp) -> Span {
    let id = SpanId::of_attempt(&job.uid, attempt.number);
    let begun = nanos(&attempt.start_time.unwrap_or_default());
    let name = format!("attempt {}", attempt.number);
    let span = span(job, id, name, (begun, nanos(time)))
        .with("trainyard.attempt", attempt.number)
        .with("trainyard.outcome", outcome(attempt.outcome()))
        .with("trainyard.nodes", nodes(attempt))
        .with("trainyard.gpus", gpus(attempt));
    let span = with_exit_code(span, attempt.exit_code);
    with_error(span, &attempt.errors, attempt.cause())
}

fn of_job(job: &Job, time: &Timestamp) -> Span {
    let begun = nanos(&job.creation_time.unwrap_or_default());
    let cluster = job.spec.as_ref().and_then(|spec| spec.cluster.as_ref());
    let last = job.attempts.last();
    let info = job.execution_info.clone().unwrap_or_default();
    let state = match job.execution_state() {
        ExecutionState::Succeeded => "succeeded",
        _ => "failed",
    };
    let id = SpanId::of_job(&job.uid);
    let mut span = span(job, id, "job".to_owned(), (begun, nanos(time)))
        .with("trainyard.state", state)
        .with("trainyard.user", &*job.user)
        .with(
            "trainyard.cluster",
            cluster.map_or("", |cluster| cluster.id.as_str()),
        )
        .with("trainyard.toolkit", &*job.tool_type)
        .with("trainyard.attempts", last.map_or(0, |last| last.number));
    if let Some(last) = last {
        span = span
            .with("trainyard.nodes", nodes(last))
            .with("trainyard.gpus", gpus(last));
    }
    if let Some(array) = &job.array {
        let uid = &array.uid;
        span = span
            .with("trainyard.array", &**uid)
            .linked(TraceId::of(uid), SpanId::of_submission(uid));
    }
    let span = with_exit_code(span, info.exit_code);
    let cause = last.map_or(FailureCause::Unspecified, |last| last.cause());
    with_error(span, &info.errors, cause)
}

fn nodes(attempt: &Attempt) -> Vec<&str> {
    let nodes = attempt.nodes.iter().map(|node| node.node.as_str());
    nodes.filter(|node| !node.is_empty()).collect()
}

fn gpus(attempt: &Attempt) -> usize {
    attempt.nodes.iter().map(|node| node.gpus.len()).sum()
}

fn with_exit_code(span: Span, exit_code: Option<i32>) -> Span {
    match exit_code {
        Some(code) => span.with("trainyard.exit_code", code),
        None => span,
    }
}

fn with_error(span: Span, errors: &[BatchAiError], cause: FailureCause) -> Span {
    let Some(error) = errors.first() else {
        return span;
    };
    let cause = match cause {
        FailureCause::Unspecified => "",
        FailureCause::User => "user",
        FailureCause::Node => "node",
        FailureCause::Gpu => "gpu",
        FailureCause::Storage => "storage",
        FailureCause::Platform => "platform",
        FailureCause::Preemption => "preemption",
        FailureCause::TimeLimit => "timeLimit",
        FailureCause::Stall => "stall",
        FailureCause::Nan => "nan",
    };
    span.failed(&error.code, &error.message)
        .with("trainyard.cause", cause)
}

fn outcome(outcome: AttemptOutcome) -> &'static str {
    match outcome {
        AttemptOutcome::Unspecified => "",
        AttemptOutcome::Succeeded => "succeeded",
        AttemptOutcome::Failed => "failed",
        AttemptOutcome::Terminated => "terminated",
        AttemptOutcome::NodeLost => "nodeLost",
        AttemptOutcome::Preempted => "preempted",
    }
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{AttemptNode, ExecutionInfo};

    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanos: 0 }
    }

    fn attempt(number: u32, epoch: u64, (begun, end): (i64, i64)) -> Attempt {
        let node = AttemptNode {
            node: "nodes/a".to_owned(),
            gpus: vec![0, 1],
            ..AttemptNode::default()
        };
        Attempt {
            number,
            epoch,
            nodes: vec![node],
            start_time: Some(at(begun)),
            end_time: Some(at(end)),
            phase: AttemptPhase::Ended.into(),
            ..Attempt::default()
        }
    }

    /// Lost a node, ran again and failed.
    fn job() -> Job {
        let error = BatchAiError {
            code: "JobFailed".to_owned(),
            message: "task 0 exited with status 3".to_owned(),
            details: Vec::new(),
        };
        let mut job = Job {
            name: "workspaces/w/experiments/e/jobs/j".to_owned(),
            uid: "3f2b8a1c-9d4e-4f60-8a7b-1c2d3e4f5a6b".to_owned(),
            creation_time: Some(at(10)),
            attempts: vec![attempt(1, 100, (20, 30)), attempt(2, 200, (35, 50))],
            execution_info: Some(ExecutionInfo {
                end_time: Some(at(50)),
                exit_code: Some(3),
                errors: vec![error],
                ..ExecutionInfo::default()
            }),
            ..Job::default()
        };
        job.set_execution_state(ExecutionState::Failed);
        job.attempts[1].set_cause(FailureCause::User);
        job
    }

    fn named(spans: &[Span]) -> Vec<(&str, u64, u64)> {
        let seconds = |nanos: u64| nanos / 1_000_000_000;
        let times = |s: &Span| {
            (
                seconds(s.start_time_unix_nano),
                seconds(s.end_time_unix_nano),
            )
        };
        let named = spans.iter().map(|span| (span.name.as_str(), times(span)));
        named
            .map(|(name, (begun, end))| (name, begun, end))
            .collect()
    }

    #[test]
    fn each_span_is_told_by_the_entry_that_ends_it_however_late_the_job_is_read() {
        let job = job();
        let reasons = [(5, "held"), (12, "held"), (32, "notEnoughNodes")];
        let reasons = reasons.map(|(since, code)| Reason {
            since: nanos(&at(since)),
            code,
            text: format!("it is {code}"),
        });
        let told = |index, time| ended(&job, index, &at(time), &reasons);
        let first = told(100, 20);
        assert_eq!(named(&first), [("wait", 10, 20)]);
        assert_eq!(first[0].events.len(), 1, "a reason of that time alone");
        assert_eq!(named(&told(150, 30)), [("attempt 1", 20, 30)]);
        assert_eq!(named(&told(200, 35)), [("wait", 30, 35)]);
        assert!(told(201, 36).is_empty());
        let last = told(300, 50);
        assert_eq!(named(&last), [("attempt 2", 35, 50), ("job", 10, 50)]);
        let root = &last[1];
        assert!(root.parent_span_id.is_empty());
        assert!(first.iter().all(|span| span.parent_span_id == root.span_id));
        let keys: Vec<&str> = root.attributes.iter().map(|it| it.key.as_str()).collect();
        for key in ["trainyard.exit_code", "error.type", "trainyard.cause"] {
            assert!(keys.contains(&key), "{keys:?}");
        }
    }

    #[test]
    fn an_end_that_is_reported_after_an_outage_has_its_spans() {
        let mut job = job();
        job.attempts[1].release_time = Some(at(90));
        let spans = ended(&job, 300, &at(90), &[]);
        assert_eq!(named(&spans), [("attempt 2", 35, 90), ("job", 10, 90)]);
    }

    #[test]
    fn a_job_that_is_deleted_or_ended_before_it_runs_has_its_root_as_well() {
        let mut waiting = job();
        waiting.attempts.clear();
        let spans = ended(&waiting, 300, &at(50), &[]);
        assert_eq!(named(&spans), [("wait", 10, 50), ("job", 10, 50)]);
        let mut running = job();
        running.set_execution_state(ExecutionState::Terminating);
        running.execution_info = None;
        running.attempts[1].set_phase(AttemptPhase::Stop);
        running.attempts[1].end_time = None;
        assert!(ended(&running, 250, &at(40), &[]).is_empty());
        let spans = ended(&deleted(running, &at(60)), 300, &at(60), &[]);
        assert_eq!(named(&spans), [("attempt 2", 35, 60), ("job", 10, 60)]);
    }
}
