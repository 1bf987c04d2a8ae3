//! Requeues, signals, steps and failures of running jobs.

use AttemptNodePhase::{Cleaned, Running};
use ExecutionState::{Failed, Queued};
use trainyard_core::sessions::Session;

use super::*;
use crate::world::{spec, status};

fn assignment(w: &World) -> Assignment {
    w.state.desired("nodes/n1").assignments.remove(0)
}

#[test]
fn a_job_requeues_itself_whatever_it_then_exits_with() {
    let mut w = world(1);
    w.ok(Kind::CreateJob(store::CreateJob {
        job: Some(Job {
            name: job("j"),
            uid: "u".into(),
            user: "ann".into(),
            spec: Some(script()),
            ..Default::default()
        }),
        ..Default::default()
    }));
    for (restarts, code, at_limit) in [(0, 1, false), (1, 0, false), (2, 143, true)] {
        w.plan();
        let given = assignment(&w);
        assert_eq!((given.number, given.restart_count), (10_000, restarts));
        let wanted = VouchForJobRequest {
            job: given.job,
            uid: given.uid,
            attempt: given.attempt,
        };
        let ticket = w.state.job_ticket("n1", &wanted, &w.time()).unwrap();
        if at_limit {
            w.ok(Kind::TerminateJob(store::TerminateJob {
                name: job("j"),
                cause: store::TerminateCause::WallClock.into(),
                uid: String::new(),
            }));
        }
        for hold in [false, at_limit] {
            w.state.check_ticket(&ticket, None).unwrap();
            change(
                &mut w,
                "j",
                JobChange {
                    hold,
                    ..action(JobAction::Requeue)
                },
            )
            .unwrap();
        }
        w.exit("n1", "j", code);
        assert_eq!(w.execution("j"), Queued);
        w.report("n1", "j", Cleaned);
        assert_eq!((w.execution("j"), w.job("j").retry_count), (Queued, 0));
        assert!(w.state.check_ticket(&ticket, None).is_err());
    }
    assert!(w.job("j").held);
    change(&mut w, "j", action(JobAction::Release)).unwrap();
    w.plan();
    w.terminate("j");
    change(&mut w, "j", action(JobAction::Requeue)).unwrap_err();
    w.report("n1", "j", Cleaned);
    let refusal = change(&mut w, "j", action(JobAction::Retry)).unwrap_err();
    assert!(refusal.message.contains("submit it again"), "{refusal}");
}

#[test]
fn a_job_with_no_requeue_fails_with_its_node() {
    let mut w = world(3);
    let mut once = spec(2);
    once.constraints.get_or_insert_default().no_requeue = true;
    w.try_job("j", once, "").unwrap();
    w.plan();
    change(&mut w, "j", action(JobAction::Requeue)).unwrap_err();
    let nodes = w.nodes_of("j");
    w.lose(&nodes[0]);
    assert_eq!(w.execution("j"), ExecutionState::Running);
    w.report(&nodes[1], "j", Cleaned);
    assert_eq!(
        (w.execution("j"), &*w.error_code("j")),
        (Failed, "NodeLost")
    );
    assert!(!w.attempt("j").errors[0].message.contains("queued again"));

    change(&mut w, "j", action(JobAction::Retry)).unwrap();
    w.plan();
    assert_eq!(w.attempt("j").number, 2);
}

#[test]
fn only_slurm_jobs_take_audiences_and_all_signals() {
    let mut w = world(2);
    w.try_job("slurm", script(), "").unwrap();
    w.plan();
    w.submit("plain", 1);
    w.plan();
    w.report(&w.nodes_of("plain")[0], "plain", Running);
    for (signal, audience) in [
        ("SIGSTOP", SignalAudience::Unspecified),
        ("SIGUSR1", SignalAudience::Script),
    ] {
        let wanted = JobChange {
            signal: signal.into(),
            audience: audience.into(),
            ..action(JobAction::Signal)
        };
        change(&mut w, "plain", wanted.clone()).unwrap_err();
        change(&mut w, "slurm", wanted).unwrap();
        let sent = assignment(&w).signals.pop().unwrap();
        assert_eq!((sent.audience(), &*sent.signal), (audience, signal));
    }
}

#[test]
fn thousands_of_steps_make_few_and_small_reports() {
    let mut w = world(1);
    w.try_job("j", script(), "").unwrap();
    w.plan();
    let mut session = Session::new("nodes/n1", w.state.node("nodes/n1").unwrap().session_epoch);
    let pass_on = |w: &mut World, session: &mut Session| {
        let report = session.next_report(&w.state);
        report.map(|it| w.ok(Kind::ReportAttempts(it))).is_some()
    };
    let (mut now, mut reports) = (status(Running), 0);
    let observe = |w: &World, session: &mut Session, now: &AttemptNodeStatus| {
        session.observed(Observed {
            attempts: vec![w.observed("j", now.clone())],
            ..Default::default()
        });
    };
    for number in 0..300 {
        now.steps.push(Step {
            number,
            name: "ä".repeat(100),
            ..Default::default()
        });
        observe(&w, &mut session, &now);
        reports += u32::from(pass_on(&mut w, &mut session));
    }
    assert_eq!(reports, 5);
    session.renewed(1, 0);
    assert!(pass_on(&mut w, &mut session));
    let steps = w.attempt("j").nodes.remove(0).status.unwrap().steps;
    assert_eq!(
        (steps.len(), steps[63].number, steps[0].name.len()),
        (64, 299, 64)
    );
}

#[test]
fn failures_of_unrelated_scripts_are_not_blamed_on_a_node() {
    let mut w = world(2);
    for round in 0..12 {
        for (node, code) in [("n1", 7), ("n2", 0)] {
            let (id, mut wrap) = (format!("{node}-{round}"), script());
            wrap.display_name = "wrap".into();
            wrap.node_selector.get_or_insert_default().nodes = vec![node.into()];
            w.try_job(&id, wrap, "").unwrap();
            // Submitted together, as a loop does.
            w.now = 100;
            w.run(&id, code);
            assert!(has_ended(&w.job(&id)));
        }
    }
    assert_eq!(w.state.node("nodes/n1").unwrap().quarantine, None);
}
