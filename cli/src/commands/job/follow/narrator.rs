//! Describes in sentences what happens to a job, by comparing each state with the previous one.
//! Pure, so that following, waiting and tests produce the same text.

use std::collections::{BTreeMap, BTreeSet};

use trainyard_proto::v1::{Attempt, AttemptOutcome, AttemptPhase, ExecutionState, Job};
use trainyard_shared::job::accessors::{all_parts, failed_to_join, is_held};
use trainyard_shared::job::{continuation, image_version, trial};
use trainyard_shared::text::escape;

use crate::commands::job::attempt_lines::departure;
use crate::commands::job::outcome::error_text;
use crate::output::text::last_segment;

/// A progress message about a job.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Line {
    /// An event, which stays on screen.
    Happened(String),
    /// An event that every job has.
    Routine(String),
    /// An ongoing state, shown until the next line.
    Lasts(String),
    /// It waits in the queue; an explanation says why.
    Queued,
}

#[derive(Debug, Default)]
pub(super) struct Narrator {
    state: ExecutionState,
    /// The phase and outcome that were last reported for each attempt.
    attempts: BTreeMap<u32, (AttemptPhase, AttemptOutcome)>,
    /// The arrivals and departures of nodes that were reported, each with its attempt and epoch.
    node_changes: BTreeSet<(u32, u64, String)>,
    /// The warnings about the job's image, and the news of its trial, that were reported.
    warnings: BTreeSet<String>,
}

impl Narrator {
    /// What is new in this state of the job.
    pub(super) fn tell(&mut self, job: &Job) -> Vec<Line> {
        let mut lines = Vec::new();
        for attempt in &job.attempts {
            let is_last = job
                .attempts
                .last()
                .is_some_and(|last| last.number == attempt.number);
            let runs_again = !is_last || job.execution_state() == ExecutionState::Queued;
            self.tell_attempt(attempt, runs_again, &mut lines);
        }
        for warning in [image_version::warnings(job), continuation::warnings(job)].concat() {
            if self.warnings.insert(warning.clone()) {
                lines.push(Line::Happened(format!(
                    "warning: {}",
                    escape::line(&warning)
                )));
            }
        }
        // Its attempt reports how a trial has ended.
        let is_underway = job
            .attempts
            .first()
            .is_some_and(|it| it.outcome() == AttemptOutcome::Unspecified);
        let news =
            trial::describe(job).filter(|news| is_underway && self.warnings.insert(news.clone()));
        lines.extend(news.map(Line::Happened));
        let state = job.execution_state();
        if state != self.state {
            // The attempts describe a job that runs or stops, and the result is printed at the end.
            if state == ExecutionState::Queued {
                lines.push(Line::Queued);
            }
            self.state = state;
        }
        lines
    }

    fn tell_attempt(&mut self, attempt: &Attempt, runs_again: bool, lines: &mut Vec<Line>) {
        let now = (attempt.phase(), attempt.outcome());
        let before = self.attempts.insert(attempt.number, now);
        if before.is_none() {
            let nodes: Vec<&str> = attempt
                .nodes
                .iter()
                .map(|node| last_segment(&node.node))
                .filter(|node| !node.is_empty())
                .collect();
            let text = format!("attempt {} on {}", attempt.number, nodes.join(", "));
            lines.push(if attempt.number > 1 {
                Line::Happened(text)
            } else {
                Line::Routine(text)
            });
        }
        if before.is_none_or(|(phase, _)| phase != now.0) {
            match now.0 {
                AttemptPhase::Prepare => lines.push(Line::Lasts("preparing".to_owned())),
                AttemptPhase::Run => lines.push(Line::Routine("running".to_owned())),
                AttemptPhase::Stop => lines.push(Line::Lasts("stopping".to_owned())),
                AttemptPhase::Unspecified | AttemptPhase::Ended => {}
            }
        }
        for part in all_parts(attempt).filter(|part| !part.node.is_empty()) {
            let change = if failed_to_join(part) || !is_held(attempt, part) {
                departure(part)
            } else if part.join.iter().any(|join| join.launch_time.is_some()) {
                format!("{} has joined", last_segment(&part.node))
            } else {
                continue;
            };
            if self
                .node_changes
                .insert((attempt.number, part.epoch, change.clone()))
            {
                lines.push(Line::Happened(change));
            }
        }
        // The final result does not explain why an earlier attempt failed, so report that here.
        let is_finished =
            now.0 == AttemptPhase::Ended && before.is_none_or(|(phase, _)| phase != now.0);
        if is_finished && now.1 == AttemptOutcome::Failed && runs_again {
            let errors = attempt.errors.iter().map(error_text);
            let told = errors.map(|error| format!("attempt {} failed: {error}", attempt.number));
            lines.extend(told.map(Line::Happened));
        }
        let is_interrupted = matches!(now.1, AttemptOutcome::NodeLost | AttemptOutcome::Preempted);
        if is_interrupted && before.is_none_or(|(_, outcome)| outcome != now.1) {
            let text = match attempt.errors.first() {
                Some(error) => format!("attempt {} ended: {}", attempt.number, error_text(error)),
                None => format!(
                    "attempt {} lost a node; the job is queued again",
                    attempt.number
                ),
            };
            lines.push(Line::Happened(text));
        }
    }
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::AttemptNode;

    use super::*;

    fn job(state: ExecutionState, attempts: Vec<Attempt>) -> Job {
        Job {
            name: "workspaces/w/experiments/e/jobs/j".into(),
            execution_state: state.into(),
            attempts,
            ..Job::default()
        }
    }

    fn attempt(number: u32, phase: AttemptPhase, outcome: AttemptOutcome) -> Attempt {
        Attempt {
            number,
            phase: phase.into(),
            outcome: outcome.into(),
            nodes: vec![AttemptNode {
                node: "nodes/node-1".into(),
                ..AttemptNode::default()
            }],
            ..Attempt::default()
        }
    }

    #[test]
    fn a_job_from_queue_to_run() {
        let mut story = Narrator::default();
        assert_eq!(
            story.tell(&job(ExecutionState::Queued, vec![])),
            [Line::Queued]
        );
        assert_eq!(story.tell(&job(ExecutionState::Queued, vec![])), []);
        let preparing = attempt(1, AttemptPhase::Prepare, AttemptOutcome::Unspecified);
        assert_eq!(
            story.tell(&job(ExecutionState::Running, vec![preparing])),
            [
                Line::Routine("attempt 1 on node-1".into()),
                Line::Lasts("preparing".into())
            ]
        );
        let running = attempt(1, AttemptPhase::Run, AttemptOutcome::Unspecified);
        assert_eq!(
            story.tell(&job(ExecutionState::Running, vec![running])),
            [Line::Routine("running".into())]
        );
    }

    #[test]
    fn a_job_at_its_time_limit_is_not_called_cancelled() {
        let stopping = attempt(1, AttemptPhase::Stop, AttemptOutcome::Terminated);
        let lines = Narrator::default().tell(&job(ExecutionState::Terminating, vec![stopping]));
        assert_eq!(lines[1..], [Line::Lasts("stopping".into())]);
    }

    #[test]
    fn a_lost_node_queues_the_job_again() {
        let mut story = Narrator::default();
        story.tell(&job(
            ExecutionState::Running,
            vec![attempt(1, AttemptPhase::Run, AttemptOutcome::Unspecified)],
        ));
        let lost = attempt(1, AttemptPhase::Ended, AttemptOutcome::NodeLost);
        assert_eq!(
            story.tell(&job(ExecutionState::Queued, vec![lost])),
            [
                Line::Happened("attempt 1 lost a node; the job is queued again".into()),
                Line::Queued
            ]
        );
    }
}
