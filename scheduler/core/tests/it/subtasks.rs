//! Failures in steps and commands: when they are the cause of a job's failure, and which node is
//! named.

use AttemptNodePhase::{Cleaned, Exited, Prepared, Running};
use SubtaskFailureKind::{Node, Program, Start};
use prost_types::Timestamp;
use trainyard_core::sessions::prepare_report;
use trainyard_proto::v1::*;
use trainyard_shared::job::accessors::detail;

use crate::world::{World, status};

/// When the script exits.
const END: i64 = 10_000;

fn at(seconds: i64) -> Option<Timestamp> {
    Some(Timestamp { seconds, nanos: 0 })
}

fn error(code: &str, node: &str) -> BatchAiError {
    BatchAiError {
        code: code.to_owned(),
        message: format!("{code} on {node}."),
        details: vec![detail("node", format!("nodes/{node}"))],
    }
}

fn failure(kind: SubtaskFailureKind, code: &str, node: &str, step: u32, time: i64) -> Subtasks {
    let mut error = error(code, node);
    error
        .details
        .extend([detail("subtask", "t"), detail("gpus", "1")]);
    Subtasks {
        failures: vec![SubtaskFailure {
            kind: kind.into(),
            error: Some(error),
            time: at(time),
            step: Some(step),
            ..Default::default()
        }],
        ..Subtasks::default()
    }
}

fn step(number: u32, start: i64, end: i64, exit_code: i32) -> Step {
    Step {
        number,
        start_time: at(start),
        end_time: at(end),
        exit_code,
        ..Step::default()
    }
}

/// What the log gets of an agent's report.
fn stored(w: &World, status: AttemptNodeStatus) -> AttemptNodeStatus {
    let mut observed = Observed {
        attempts: vec![w.observed("j", status)],
        ..Observed::default()
    };
    prepare_report(&mut observed);
    observed.attempts.remove(0).status.unwrap()
}

/// A job whose script runs on n1, and which has no task on n2.
fn running() -> World {
    let mut w = World::new(3, 4);
    w.rise();
    w.submit("j", 2);
    w.plan();
    w.report("n1", "j", Prepared);
    w.report("n2", "j", Prepared);
    w.report("n1", "j", Running);
    let standby = stored(&w, status(Exited));
    w.report_status("n2", "j", standby);
    w
}

/// The script exits with this status. The second node reports its subtasks only after the first has
/// cleaned up.
fn ended(exit_code: i32, steps: Vec<Step>, first: Subtasks, second: Subtasks) -> World {
    let mut w = running();
    let has_failed = exit_code != 0;
    let mut script = AttemptNodeStatus {
        exit_code: Some(exit_code),
        failure_time: at(END).filter(|_| has_failed),
        errors: Vec::from_iter(has_failed.then(|| error("JobFailed", "n1"))),
        steps,
        subtasks: Some(Box::new(first)),
        ..status(Exited)
    };
    w.report_status("n1", "j", script.clone());
    script.set_phase(Cleaned);
    w.report_status("n1", "j", script);
    let cleaned = AttemptNodeStatus {
        subtasks: Some(Box::new(second)),
        ..status(Cleaned)
    };
    w.report_status("n2", "j", cleaned);
    let nodes = w.attempt("j").nodes;
    assert!(
        nodes
            .iter()
            .flat_map(|it| &it.status)
            .all(|it| it.subtasks.is_none())
    );
    w
}

/// The job's state, and the cause and the node of its attempt.
fn result(w: &World) -> (ExecutionState, FailureCause, String) {
    let attempt = w.attempt("j");
    let mut details = attempt.errors.iter().flat_map(|error| &error.details);
    let node = details.find(|detail| detail.name == "node");
    let node = node.map_or("", |node| node.value.trim_start_matches("nodes/"));
    (w.execution("j"), attempt.cause(), node.to_owned())
}

fn requeued(cause: FailureCause) -> (ExecutionState, FailureCause, String) {
    (ExecutionState::Queued, cause, "n2".to_owned())
}

fn failed_on(node: &str) -> (ExecutionState, FailureCause, String) {
    (ExecutionState::Failed, FailureCause::User, node.to_owned())
}

#[test]
fn a_fault_of_the_second_node_requeues_the_job_although_it_is_reported_last() {
    for (code, cause) in [
        ("TaskLost", FailureCause::Platform),
        ("NodeError", FailureCause::Node),
        ("NodeLost", FailureCause::Node),
        ("LaunchError", FailureCause::Node),
        ("FileServerMountError", FailureCause::Storage),
    ] {
        // The task on the first node hung for an hour, and then failed too.
        let first = failure(Program, "JobFailed", "n1", 0, END - 1);
        let second = failure(Node, code, "n2", 0, END - 3_600);
        let w = ended(1, vec![step(0, 0, END, 1)], first, second);
        assert_eq!(result(&w), requeued(cause), "{code}");
    }
}

#[test]
fn a_script_that_handles_a_lost_task_succeeds() {
    let second = failure(Node, "TaskLost", "n2", 0, END);
    let w = ended(0, vec![step(0, 0, END, 1)], Subtasks::default(), second);
    assert_eq!(w.execution("j"), ExecutionState::Succeeded);
}

#[test]
fn a_failure_that_the_script_has_survived_blames_no_node() {
    let lost = requeued(FailureCause::Platform);
    // The script's status, the age of the failed step, the status of a later step, and the result.
    for (exit_code, age, later, expected) in [
        (3, 30, None, lost.clone()),
        (3, 90, None, failed_on("n1")),
        (3, 30, Some(0), failed_on("n1")),
        (3, 30, Some(3), lost.clone()),
        (1, 30, Some(0), lost.clone()),
        (1, 90, Some(0), failed_on("n1")),
        (1, 500, None, lost.clone()),
        (1, 700, None, failed_on("n1")),
    ] {
        let mut steps = vec![step(0, 0, END - age, 1)];
        steps.extend(later.map(|status| step(1, END - 2, END - 1, status)));
        let second = failure(Node, "TaskLost", "n2", 0, END - age);
        let w = ended(exit_code, steps, Subtasks::default(), second);
        assert_eq!(result(&w), expected, "{exit_code} {age} {later:?}");
    }
}

#[test]
fn the_error_names_the_node_and_the_gpus_of_the_first_task_that_failed() {
    let first = failure(Program, "JobFailed", "n1", 0, END - 2);
    let second = failure(Program, "JobFailed", "n2", 0, END - 3);
    let w = ended(127, vec![step(0, 0, END - 1, 127)], first, second);
    assert_eq!(result(&w), failed_on("n2"));
    let info = w.job("j").execution_info.unwrap();
    assert_eq!(info.exit_code, Some(127));
    assert_eq!(info.errors[0].message, "JobFailed on n2. JobFailed on n1.");
    assert!(info.errors[0].details.contains(&detail("gpus", "1")));
}

#[test]
fn a_later_step_that_fails_replaces_an_earlier_one() {
    let steps = vec![step(0, 0, END - 9, 1), step(1, END - 8, END - 1, 1)];
    let first = failure(Program, "JobFailed", "n1", 1, END - 2);
    let second = failure(Program, "JobFailed", "n2", 0, END - 10);
    assert_eq!(result(&ended(1, steps, first, second)), failed_on("n1"));
}

#[test]
fn a_task_that_fails_only_after_the_script_is_not_its_cause() {
    let second = failure(Program, "JobFailed", "n2", 0, END + 1);
    let w = ended(1, vec![step(0, 0, END + 2, 1)], Subtasks::default(), second);
    assert_eq!(result(&w), failed_on("n1"));
}

#[test]
fn a_missing_program_is_the_fault_of_a_node_only_if_it_ran_on_another() {
    for (last_run_step, expected) in [
        (Some(1), requeued(FailureCause::Node)),
        (Some(0), failed_on("n2")),
        (None, failed_on("n2")),
    ] {
        let first = Subtasks {
            last_run_step,
            ..Subtasks::default()
        };
        let second = failure(Start, "LaunchError", "n2", 1, END - 2);
        let w = ended(2, vec![step(1, 0, END - 1, 2)], first, second);
        assert_eq!(result(&w), expected, "{last_run_step:?}");
    }
}

#[test]
fn a_node_without_a_task_is_shown_as_running_but_is_not_waited_for() {
    let mut w = running();
    let second = w.attempt("j").nodes[1].status.clone().unwrap();
    assert_eq!((second.phase(), second.standby), (Running, true));
    w.exit("n1", "j", 0);
    assert_eq!(w.attempt("j").outcome(), AttemptOutcome::Succeeded);
}
