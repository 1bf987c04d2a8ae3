//! Decides whether a failed subtask (a task of a step, or a command of `trainyard-run`) is the
//! cause of its job's failure.
//!
//! The result of a subtask goes to the job's own program, which may handle it. So each node only
//! reports its latest failures, and they are weighed once, when the attempt has ended. All nodes
//! have reported by then, so the order of their reports does not matter.
//!
//! | the job's program failed, and a recent subtask | the attempt |
//! |---|---|
//! | was ended by its node, or its node could not start it | gets that node's error, and is queued again |
//! | could not start on a node, although its program ran on another | the same |
//! | failed in another way | fails as it did, but its error names the node of the first such task |

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Attempt, AttemptOutcome, BatchAiError, Step, SubtaskFailure, SubtaskFailureKind, Subtasks,
};
use trainyard_shared::job::accessors::detail;
use trainyard_shared::job::error_code::ErrorCode;

use crate::model::cause::node_in;

/// A program that continues for more seconds than this after a step or a command has failed has
/// handled the failure.
const HANDLED_S: i64 = 60;
/// The same if the program then exits with the step's status, as after a trap that saves results.
const PASSED_ON_S: i64 = 600;

/// Gives the attempt the error of the subtask that made it fail.
pub(super) fn attribute(attempt: &mut Attempt) {
    if let Some((cause, is_of_node)) = cause(attempt) {
        if is_of_node {
            if cause.code == ErrorCode::NodeLost {
                attempt.set_outcome(AttemptOutcome::NodeLost);
                attempt.exit_code = None;
            }
            attempt.errors.insert(0, cause);
        } else {
            name_node(attempt, &cause);
        }
    }
}

fn reports(attempt: &Attempt) -> impl Iterator<Item = &Subtasks> {
    let statuses = attempt.nodes.iter().flat_map(|part| &part.status);
    statuses.filter_map(|status| status.subtasks.as_deref())
}

/// The error of the subtask that made the job's program fail, and whether the subtask's node is at
/// fault.
fn cause(attempt: &Attempt) -> Option<(BatchAiError, bool)> {
    let exit = ProgramExit::of(attempt)?;
    let failures = reports(attempt).flat_map(|report| &report.failures);
    let mut recent: Vec<&SubtaskFailure> = failures.filter(|it| exit.is_recent(it)).collect();
    recent.sort_by_key(|failure| failure.time.as_ref().map(order));
    let of_node = recent.iter().find(|failure| is_of_node(attempt, failure));
    let first = || recent.iter().find(|failure| exit.follows(failure));
    let error = of_node.or_else(first)?.error.clone()?;
    Some((error, of_node.is_some()))
}

fn is_of_node(attempt: &Attempt, failure: &SubtaskFailure) -> bool {
    let has_run = |report: &Subtasks| {
        let is_unstarted = |other: &SubtaskFailure| {
            other.step == failure.step && other.kind() == SubtaskFailureKind::Start
        };
        report.last_run_step == failure.step && !report.failures.iter().any(is_unstarted)
    };
    match failure.kind() {
        SubtaskFailureKind::Node => true,
        SubtaskFailureKind::Start => failure.step.is_some() && reports(attempt).any(has_run),
        SubtaskFailureKind::Program | SubtaskFailureKind::Unspecified => false,
    }
}

/// Puts a subtask's failure at the start of the attempt's error, which keeps its code, its exit
/// status and its file.
fn name_node(attempt: &mut Attempt, cause: &BatchAiError) {
    let Some(error) = attempt.errors.first_mut() else {
        return;
    };
    error.message = format!("{} {}", cause.message, error.message);
    for new in &cause.details {
        let old = error.details.iter_mut().find(|old| old.name == new.name);
        match old {
            Some(old) if old.name == "node" => old.value.clone_from(&new.value),
            Some(_) => {}
            None => error.details.push(detail(&new.name, new.value.as_str())),
        }
    }
}

fn order(time: &Timestamp) -> (i64, i32) {
    (time.seconds, time.nanos)
}

/// The failure of the job's own program, such as its script.
struct ProgramExit<'a> {
    time: Timestamp,
    exit_code: i32,
    /// The latest steps. Their times are by the first node's clock, like that of a script.
    steps: &'a [Step],
}

impl<'a> ProgramExit<'a> {
    /// `None` unless a program's exit status is all that is known of the attempt's failure.
    fn of(attempt: &'a Attempt) -> Option<Self> {
        let error = attempt.errors.first()?;
        let has_cause = error.details.iter().any(|detail| detail.name == "cause");
        if attempt.outcome() != AttemptOutcome::Failed
            || error.code != ErrorCode::JobFailed
            || has_cause
        {
            return None;
        }
        let node = node_in(error)?;
        let part = attempt.nodes.iter().find(|part| part.node == node)?;
        Some(Self {
            time: part.status.as_ref()?.failure_time?,
            exit_code: attempt.exit_code?,
            steps: &attempt.nodes.first()?.status.as_ref()?.steps,
        })
    }

    fn step_of(&self, failure: &SubtaskFailure) -> Option<&Step> {
        let number = failure.step?;
        self.steps.iter().find(|step| step.number == number)
    }

    /// When the program learned of the failure. The other tasks of a step may hang for long after
    /// one has failed.
    fn learned(&self, failure: &SubtaskFailure) -> Timestamp {
        match self.step_of(failure) {
            Some(step) => step.end_time.unwrap_or(self.time),
            None => failure.time.unwrap_or_default(),
        }
    }

    /// The steps that were started after the step of this failure had ended.
    fn later_steps(&self, failure: &SubtaskFailure) -> impl Iterator<Item = &Step> {
        let end = self.step_of(failure).and_then(|step| step.end_time);
        self.steps.iter().filter(move |step| {
            let times = step.start_time.zip(end);
            Some(step.number) > failure.step
                && times.is_some_and(|(start, end)| order(&start) >= order(&end))
        })
    }

    /// Whether nothing shows that the program has handled the failure.
    fn is_recent(&self, failure: &SubtaskFailure) -> bool {
        let learned = self.learned(failure);
        let age_s = self.time.seconds.saturating_sub(learned.seconds);
        let has_status = (self.step_of(failure)).is_some_and(|it| it.exit_code == self.exit_code);
        let has_succeeded = |step: &Step| step.end_time.is_some() && step.exit_code == 0;
        let has_continued = self.later_steps(failure).any(has_succeeded);
        match (has_status, has_continued) {
            (true, false) => age_s <= PASSED_ON_S,
            (true, true) | (false, false) => age_s <= HANDLED_S,
            (false, true) => false,
        }
    }

    /// Whether the program failed after this task, and no later step has failed in between.
    fn follows(&self, failure: &SubtaskFailure) -> bool {
        let mut times = failure.time.into_iter().chain([self.learned(failure)]);
        let has_failed = |step: &Step| step.end_time.is_some() && step.exit_code != 0;
        times.any(|time| order(&time) < order(&self.time))
            && !self.later_steps(failure).any(has_failed)
    }
}
