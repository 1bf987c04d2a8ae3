//! Trace spans of an attempt on this node: one span per step, and one for all steps below the
//! schedulers' span of the attempt.
//!
//! The start time of each step is in the attempt's record, so a restarted agent sends the complete
//! span.

use trainyard_proto::v1::{Assignment, AttemptNodePhase};
use trainyard_runtime::daemon::traces::{Span, SpanId, TraceId, Traces, now};

pub(crate) use crate::attempt::record::Step;
use crate::attempt::record::{Progress, Status, Times};
use crate::config::Config;
use crate::layout::spans::{RUN, id, node};

impl Step {
    fn name(self) -> &'static str {
        match self {
            Step::Mount => "mount",
            Step::Container => "container",
            Step::Prepare => "prepare",
            Step::Barrier => "wait for other nodes",
            Step::Run => RUN,
            Step::CleanUp => "clean up",
        }
    }
}

/// Connects to the configured collector.
pub(crate) fn start(config: &Config) -> Result<Traces, String> {
    Traces::start(
        config.traces.as_ref(),
        &[
            ("service.name", "trainyard-agent"),
            ("service.version", env!("CARGO_PKG_VERSION")),
            ("host.name", &config.node),
        ],
    )
}

/// Starts a step's span and finishes the previous one. A step that a restarted agent repeats is
/// ignored.
pub(crate) fn enter(traces: &Traces, assignment: &Assignment, progress: &mut Progress, step: Step) {
    if !traces.includes(TraceId::of(&assignment.uid))
        || progress.times.as_ref().is_some_and(|it| it.step >= step)
    {
        return;
    }
    leave(traces, assignment, progress);
    let since = now();
    progress.times = Some(Times {
        begun: progress.times.as_ref().map_or(since, |times| times.begun),
        step,
        since: Some(since),
    });
}

/// The attempt has reached a phase, which may end its step, or be its end. To be called before the
/// phase is stored.
pub(crate) fn reach(
    traces: &Traces,
    assignment: &Assignment,
    progress: &mut Progress,
    phase: AttemptNodePhase,
) {
    match phase {
        AttemptNodePhase::Exited | AttemptNodePhase::Failed => leave(traces, assignment, progress),
        AttemptNodePhase::Cleaned => {
            leave(traces, assignment, progress);
            if let Some(times) = progress.times.take() {
                traces.send([whole(assignment, &progress.status, times.begun)]);
            }
        }
        _ => {}
    }
}

fn leave(traces: &Traces, assignment: &Assignment, progress: &mut Progress) {
    let Some(times) = &mut progress.times else {
        return;
    };
    let Some(since) = times.since.take() else {
        return;
    };
    let step = times.step;
    let span = Span::new(
        TraceId::of(&assignment.uid),
        id(assignment, step.name()),
        Some(id(assignment, "")),
        step.name(),
        (since, now()),
    );
    let span = span
        .with("trainyard.job", &*assignment.job)
        .with("trainyard.node", node(assignment));
    traces.send([match step {
        // Errors belong to the earlier steps.
        Step::CleanUp => span,
        _ => with_result(span, &progress.status),
    }]);
}

/// The span of all steps.
fn whole(assignment: &Assignment, status: &Status, begun: u64) -> Span {
    let node = node(assignment);
    let index = usize::try_from(assignment.node_index).unwrap_or(usize::MAX);
    let gpus = assignment.nodes.get(index).map_or(0, |it| it.gpus.len());
    let attempt = SpanId::of_attempt(&assignment.uid, assignment.attempt);
    let span = Span::new(
        TraceId::of(&assignment.uid),
        id(assignment, ""),
        Some(attempt),
        format!("on {node}"),
        (begun, now()),
    );
    let span = span
        .with("trainyard.job", &*assignment.job)
        .with("trainyard.attempt", assignment.attempt)
        .with("trainyard.node", node)
        .with("trainyard.gpus", gpus);
    with_result(span, status)
}

fn with_result(span: Span, status: &Status) -> Span {
    let span = match status.exit_code {
        Some(code) => span.with("trainyard.exit_code", code),
        None => span,
    };
    match status.errors.first() {
        Some(error) => span.failed(&error.code, &error.message),
        None => span,
    }
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::AttemptNode;
    use trainyard_runtime::daemon::traces::collector::TestCollector;
    use trainyard_runtime::daemon::traces::{Context, Ratio, Table};

    use super::*;
    use crate::layout::spans::parent_of_tasks;
    use crate::observed::problem::Problem;

    fn assignment() -> Assignment {
        Assignment {
            job: "workspaces/w/experiments/e/jobs/j".to_owned(),
            uid: "3f2b8a1c-9d4e-4f60-8a7b-1c2d3e4f5a6b".to_owned(),
            attempt: 2,
            epoch: 7,
            nodes: vec![AttemptNode {
                node: "nodes/a".to_owned(),
                ..AttemptNode::default()
            }],
            ..Assignment::default()
        }
    }

    #[tokio::test]
    async fn an_agent_that_starts_again_sends_each_step_once_and_as_a_whole() {
        let collector = TestCollector::start("127.0.0.1:0".parse().unwrap())
            .await
            .unwrap();
        let table = Table {
            endpoint: Some(collector.endpoint()),
            ..Table::default()
        };
        let traces = Traces::start(Some(&table.settings(|_| None).unwrap()), &[]).unwrap();
        let assignment = assignment();
        let mut progress = Progress::default();
        let enter = |progress: &mut Progress, step| enter(&traces, &assignment, progress, step);
        for step in [Step::Mount, Step::Run] {
            enter(&mut progress, step);
        }
        let begun = now();
        let stored = serde_json::to_vec(&progress).unwrap();
        let mut progress: Progress = serde_json::from_slice(&stored).unwrap();
        for step in [Step::Mount, Step::Run] {
            enter(&mut progress, step);
        }
        progress.status.exit_code = Some(3);
        progress.status.errors = vec![Problem {
            code: "JobFailed".to_owned(),
            ..Problem::default()
        }];
        for phase in [AttemptNodePhase::Running, AttemptNodePhase::Exited] {
            reach(&traces, &assignment, &mut progress, phase);
        }
        enter(&mut progress, Step::CleanUp);
        let cleaned = AttemptNodePhase::Cleaned;
        reach(&traces, &assignment, &mut progress, cleaned);
        reach(&traces, &assignment, &mut progress, cleaned);
        traces.finish().await;

        let spans = collector.spans();
        let names: Vec<&str> = spans.iter().map(|span| span.name.as_str()).collect();
        assert_eq!(names, ["mount", "run", "clean up", "on a"]);
        assert!(spans[1].start_time_unix_nano <= begun);
        assert_eq!(spans[1].attribute("error.type"), "JobFailed");
        assert_eq!(spans[3].attribute("trainyard.exit_code"), "3");
        assert!(
            spans[..3]
                .iter()
                .all(|it| it.parent_span_id == spans[3].span_id)
        );
        let attempt = SpanId::of_attempt(&assignment.uid, 2);
        assert_eq!(spans[3].parent_span_id, attempt.to_bytes());
        let parent = parent_of_tasks(Ratio::default(), &assignment);
        let parent = Context::read(&parent).unwrap();
        assert_eq!(parent.span.to_bytes(), spans[1].span_id);
    }
}
