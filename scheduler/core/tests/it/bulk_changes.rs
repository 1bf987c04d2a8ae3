//! Changes of running jobs and of many jobs at once, and dependencies on failures and on arrays.

use AttemptNodePhase::{Cleaned, Preparing, Running};
use DependencyCondition::{End, Failure, Success};
use ExecutionState::{Failed, Queued};
use trainyard_core::deadlines;
use trainyard_core::{Refusal, Reply, Selection};
use trainyard_proto::v1::*;
use trainyard_store::v1::{self as store, command::Kind};

use crate::world::{E, World, job, spec, status};

fn world(nodes: u32) -> World {
    let mut w = World::new(nodes, 0);
    w.rise();
    w
}

fn action(action: JobAction) -> JobChange {
    JobChange {
        action: action.into(),
        ..JobChange::default()
    }
}

fn with_limit(what: JobAction, seconds: i64) -> JobChange {
    JobChange {
        max_wall_clock_time: Some(prost_types::Duration { seconds, nanos: 0 }),
        ..action(what)
    }
}

fn usr1() -> JobChange {
    JobChange {
        signal: "SIGUSR1".into(),
        ..action(JobAction::Signal)
    }
}

/// Returns the skipped jobs.
fn change(w: &mut World, ids: &[&str], change: JobChange) -> Result<Vec<String>, Refusal> {
    let reply = w.apply(Kind::ChangeJobs(store::ChangeJobs {
        secrets: Vec::new(),
        experiment: E.into(),
        job_ids: ids.iter().map(|id| (*id).to_owned()).collect(),
        revision: w.state.index(),
        change: Some(change),
    }));
    w.check();
    match reply.reply? {
        Reply::Skipped(jobs) => Ok(jobs.into_iter().map(|(name, _)| name).collect()),
        other => panic!("{other:?}"),
    }
}

fn refused(w: &mut World, id: &str, wanted: JobChange, words: &str) {
    let refusal = change(w, &[id], wanted).unwrap_err();
    assert!(refusal.message.contains(words), "{refusal}");
}

fn report(w: &mut World, phase: AttemptNodePhase, limit: Option<u32>, reached: bool) {
    let status = AttemptNodeStatus {
        time_limit_seconds: limit,
        time_limit_reached: Some(reached),
        ..status(phase)
    };
    w.report_status("n1", "j", status);
}

/// The job `j` has been placed with a limit of 60 s and a warning 30 s before it.
fn started() -> World {
    let mut w = world(1);
    let constraints = JobConstraints {
        max_wall_clock_time: with_limit(JobAction::Update, 60).max_wall_clock_time,
        warning_time: with_limit(JobAction::Update, 30).max_wall_clock_time,
        ..JobConstraints::default()
    };
    let constraints = Some(Box::new(constraints));
    w.try_job(
        "j",
        JobSpec {
            constraints,
            ..spec(1)
        },
        "",
    )
    .unwrap();
    w.plan();
    w
}

fn overdue(w: &World) -> Option<store::TerminateJob> {
    deadlines::overdue(&w.state).pop()
}

fn assignment(w: &World) -> Assignment {
    w.state.desired("nodes/n1").assignments.remove(0)
}

fn array(w: &mut World, id: &str, size: u32, spec: JobSpec) {
    let parameter = SweepParameter {
        name: "N".into(),
        values: (0..size).map(|n| n.to_string()).collect(),
        ..SweepParameter::default()
    };
    w.ok(Kind::CreateJobArray(store::CreateJobArray {
        job: Some(Job {
            name: job(id),
            uid: id.into(),
            spec: Some(spec),
            ..Job::default()
        }),
        sweep: Some(ParameterSweep {
            parameters: vec![parameter],
            ..ParameterSweep::default()
        }),
        ..store::CreateJobArray::default()
    }));
}

fn after(id: &str, condition: DependencyCondition) -> JobSpec {
    JobSpec {
        depends_on: vec![JobDependency {
            job: Some(ResourceId { id: id.into() }),
            condition: condition.into(),
            array: false,
            ..Default::default()
        }],
        ..spec(1)
    }
}

fn is_released(w: &World, id: &str) -> bool {
    w.execution(id) == Queued && w.job(id).waiting_for.is_empty()
}

#[test]
fn an_extension_counts_even_if_the_old_limit_was_already_reported() {
    let mut w = started();
    report(&mut w, Running, Some(60), true);
    let late = overdue(&w).unwrap();
    change(&mut w, &["j"], with_limit(JobAction::Update, 600)).unwrap();
    assert_eq!(overdue(&w), None);
    w.ok(Kind::TerminateJob(late));
    assert_eq!(w.execution("j"), ExecutionState::Running);
    let told = assignment(&w).spec.unwrap().constraints.unwrap();
    assert_eq!(told.max_wall_clock_time.unwrap().seconds, 600);
    assert_eq!(told.warning_time.unwrap().seconds, 30);

    report(&mut w, Running, Some(600), true);
    w.ok(Kind::TerminateJob(overdue(&w).unwrap()));
    report(&mut w, Cleaned, Some(600), true);
    assert_eq!(w.error_code("j"), "JobWallClockTimeExceeded");
    refused(&mut w, "j", with_limit(JobAction::Update, 900), "job retry");
    change(&mut w, &["j"], with_limit(JobAction::Retry, 900)).unwrap();
    let limits = w.job("j").spec.unwrap().constraints.unwrap();
    assert_eq!(limits.max_wall_clock_time.unwrap().seconds, 900);
}

#[test]
fn an_extension_does_not_reach_into_a_reservation_of_the_node() {
    let mut w = started();
    report(&mut w, Running, Some(60), false);
    let start = prost_types::Timestamp {
        seconds: w.now + 600,
        nanos: 0,
    };
    w.ok(Kind::ReserveNode(store::ReserveNode {
        node: "nodes/n1".into(),
        reservation: Some(NodeReservation {
            start_time: Some(start),
            ..Default::default()
        }),
        clear_deadline: false,
    }));
    refused(
        &mut w,
        "j",
        with_limit(JobAction::Update, 3_600),
        "would run into a reservation of nodes/n1",
    );
    change(&mut w, &["j"], with_limit(JobAction::Update, 300)).unwrap();
}

#[test]
fn changes_that_a_running_job_cannot_follow_are_refused() {
    let mut w = started();
    report(&mut w, Preparing, Some(60), false);
    refused(&mut w, "j", usr1(), "still starting");
    refused(
        &mut w,
        "j",
        with_limit(JobAction::Update, 20),
        "warningTime",
    );
    let urgent = JobChange {
        scheduling_priority: SchedulingPriority::High.into(),
        ..action(JobAction::Update)
    };
    refused(&mut w, "j", urgent, "apart from its time limit");
    report(&mut w, Running, None, false);
    refused(&mut w, "j", with_limit(JobAction::Update, 600), "too old");
    refused(&mut w, "j", usr1(), "too old");
    w.exit("n1", "j", 0);
    refused(&mut w, "j", action(JobAction::Requeue), "already stopping");
}

#[test]
fn signals_are_numbered_and_a_requeue_counts_no_retry() {
    let mut w = started();
    report(&mut w, Running, Some(60), false);
    for _ in 0..20 {
        change(&mut w, &["j"], usr1()).unwrap();
    }
    let numbers = assignment(&w).signals.into_iter().map(|it| it.number);
    assert_eq!(Vec::from_iter(numbers), Vec::from_iter(5..=20));
    change(&mut w, &["j"], action(JobAction::Requeue)).unwrap();
    assert_eq!(assignment(&w).phase(), AttemptPhase::Stop);
    refused(&mut w, "j", usr1(), "only a running job");
    report(&mut w, Cleaned, Some(60), false);
    assert_eq!(w.attempt("j").cause(), FailureCause::User);
    w.plan();
    let next = assignment(&w);
    assert_eq!(
        (next.attempt, next.signals.len(), w.job("j").retry_count),
        (2, 0, 0)
    );
}

#[test]
fn a_job_that_cannot_be_changed_does_not_stop_the_others() {
    let mut w = world(1);
    array(&mut w, "a", 3, spec(1));
    array(&mut w, "a-1x", 2, spec(1));
    w.submit("a-7", 1);
    let name = job("a");
    let (first, next) = w.state.select_jobs(Selection::Array(&name), "", 2);
    let (rest, end) = w
        .state
        .select_jobs(Selection::Array(&name), &next.unwrap(), 100);
    let names = first.into_iter().chain(rest).map(|job| job.name);
    assert_eq!(
        (Vec::from_iter(names), end),
        (["a-0", "a-1", "a-2"].map(job).into(), None)
    );

    w.plan();
    let skipped = change(&mut w, &["a-0", "gone", "a-1"], action(JobAction::Hold));
    assert_eq!(skipped.unwrap(), [job("a-0"), job("gone")]);
    assert!(w.job("a-1").held && !w.job("a-2").held);
    // The job that has this name now is not the one that was selected.
    let stale = w.apply(Kind::ChangeJobs(store::ChangeJobs {
        secrets: Vec::new(),
        experiment: E.into(),
        job_ids: vec!["a-7".into()],
        revision: w.job("a-7").sequence - 1,
        change: Some(action(JobAction::Delete)),
    }));
    assert!(stale.reply.is_err());
    change(&mut w, &["a-2", "a-1", "a-0"], action(JobAction::Delete)).unwrap();
    assert!(w.state.job(&job("a-1")).is_none());
    assert_eq!(w.execution("a-0"), ExecutionState::Terminating);
}

#[test]
fn a_job_runs_only_after_the_failure_that_it_depends_on() {
    for code in [0, 1] {
        let mut w = world(1);
        w.submit("train", 1);
        w.try_job("early", after("train", Failure), "").unwrap();
        w.run("train", code);
        w.try_job("late", after("train", Failure), "").unwrap();
        for id in ["early", "late"] {
            assert_eq!(is_released(&w, id), code == 1);
            if code == 0 {
                assert_eq!(w.error_code(id), "DependencyFailed");
                refused(&mut w, id, action(JobAction::Retry), "only after a failure");
            }
        }
    }
}

#[test]
fn an_array_is_one_dependency() {
    for codes in [[0, 0], [1, 0], [0, 1]] {
        let mut w = world(1);
        array(&mut w, "a", 2, spec(1));
        for (id, condition) in [("success", Success), ("failure", Failure), ("end", End)] {
            w.try_job(id, after("a", condition), "").unwrap();
        }
        assert!(
            w.try_job("a-5", after("a", End), "").is_err(),
            "it would wait for itself"
        );
        w.run("a-0", codes[0]);
        w.check();
        assert_eq!(w.execution("success") == Failed, codes[0] == 1);
        assert!(!is_released(&w, "failure") && !is_released(&w, "end"));
        // Its result still counts for the jobs that waited.
        w.delete(&job("a-0")).unwrap();
        assert!(w.try_job("late", after("a", Success), "").is_err());
        w.run("a-1", codes[1]);
        w.check();
        let failed = codes != [0, 0];
        assert!(is_released(&w, "end"));
        assert_eq!(
            (is_released(&w, "success"), is_released(&w, "failure")),
            (!failed, failed)
        );
        assert_eq!(
            w.error_code(if failed { "success" } else { "failure" }),
            "DependencyFailed"
        );
    }
}

#[test]
fn a_failure_passes_through_a_chain_of_large_arrays() {
    let mut w = world(1);
    array(&mut w, "a", 1_001, spec(1));
    array(&mut w, "b", 1_001, after("a", Success));
    w.try_job("alert", after("b", Failure), "").unwrap();
    assert_eq!(w.job("b-1000").waiting_for, [job("a-*")]);
    w.terminate("a-500");
    w.check();
    assert_eq!(w.error_code("b-1000"), "DependencyFailed");
    assert!(is_released(&w, "alert"));
    let dependents = w.state.failed_dependents("", &[job("a-500")]);
    assert_eq!(dependents.len(), 1_001);
    assert_eq!(w.state.groups_of(&dependents), [job("b")]);
    refused(
        &mut w,
        "b-3",
        action(JobAction::Retry),
        "retry that job first",
    );
    let skipped = change(&mut w, &["b-2", "a-500", "b-3"], action(JobAction::Retry));
    assert_eq!(skipped.unwrap(), [job("b-2")]);
    assert_eq!(w.job("b-3").waiting_for, [job("a-*")]);
}

#[test]
fn the_reason_of_a_pause_lasts_until_the_release_and_that_of_a_cancellation_stays() {
    let because = |what, reason: &str| JobChange {
        reason: reason.to_owned(),
        hold: what == JobAction::Requeue,
        ..action(what)
    };
    let mut w = world(1);
    w.submit("j", 1);
    w.plan();
    w.report("n1", "j", Running);
    change(&mut w, &["j"], because(JobAction::Requeue, "a demo")).unwrap();
    assert!(w.attempt("j").errors[0].message.ends_with("Reason: a demo"));
    w.report("n1", "j", Cleaned);
    w.plan();
    assert_eq!(w.execution("j"), Queued);
    assert!(w.explain("j").summary.contains("a demo"));
    change(&mut w, &["j"], because(JobAction::Hold, "a deadline")).unwrap();
    change(&mut w, &["j"], action(JobAction::Hold)).unwrap();
    assert_eq!(w.job("j").hold_reason, "a deadline");
    change(&mut w, &["j"], action(JobAction::Release)).unwrap();
    assert_eq!(w.job("j").hold_reason, "");

    change(&mut w, &["j"], because(JobAction::Terminate, "wrong data")).unwrap();
    let job = w.job("j");
    let reason = trainyard_shared::job::accessors::cancel_reason(&job);
    assert_eq!(reason, Some("wrong data"));
}

#[test]
fn a_pause_of_a_job_that_is_stopping_keeps_its_result_and_holds_its_retry() {
    for (exit_code, state) in [(0, ExecutionState::Succeeded), (1, Queued)] {
        let mut w = world(1);
        w.submit("j", 1);
        let retry = JobChange {
            max_retry_count: Some(1),
            ..action(JobAction::Update)
        };
        change(&mut w, &["j"], retry).unwrap();
        w.plan();
        w.report("n1", "j", Running);
        w.exit("n1", "j", exit_code);
        let pause = JobChange {
            hold: true,
            ..action(JobAction::Requeue)
        };
        change(&mut w, &["j"], pause).unwrap();
        w.report("n1", "j", Cleaned);
        w.now += 3_600;
        w.plan();
        assert_eq!((w.execution("j"), w.job("j").attempts.len()), (state, 1));
    }
}
