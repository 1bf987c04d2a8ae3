//! What an operator decides about a job is not the user's to undo.

use SchedulingPriority::{Low, Normal};
use trainyard_core::State;
use trainyard_proto::v1::*;
use trainyard_store::v1::{self as store, command::Kind};

use crate::access::ask;
use crate::borders::{grant, revoke, user};
use crate::world::{E, W, World, job, spec};

/// The contributor ann has the queued job `j`, and olga is an operator.
fn site() -> World {
    let mut w = World::new(1, 0);
    w.rise();
    let roles = [grant(Role::Contributor, W), grant(Role::Reader, "")];
    user(&mut w, "ann", &roles);
    user(&mut w, "olga", &[grant(Role::Operator, "")]);
    let create = Kind::CreateJob(store::CreateJob {
        job: Some(Job {
            name: job("j"),
            uid: "j".into(),
            user: "ann".into(),
            spec: Some(spec(1)),
            ..Job::default()
        }),
        ..Default::default()
    });
    ask(&mut w, "ann", create).unwrap();
    w
}

fn action(action: JobAction) -> JobChange {
    JobChange {
        action: action.into(),
        ..JobChange::default()
    }
}

fn priority(priority: SchedulingPriority) -> JobChange {
    JobChange {
        scheduling_priority: priority.into(),
        ..action(JobAction::Update)
    }
}

fn time(seconds: i64) -> JobChange {
    JobChange {
        max_wall_clock_time: Some(prost_types::Duration { seconds, nanos: 0 }),
        ..action(JobAction::Update)
    }
}

fn stall(seconds: i64) -> JobChange {
    JobChange {
        stall_timeout: time(seconds).max_wall_clock_time,
        ..action(JobAction::Update)
    }
}

fn change(w: &mut World, caller: &str, change: JobChange) -> Result<(), String> {
    let command = Kind::ChangeJobs(store::ChangeJobs {
        secrets: Vec::new(),
        experiment: E.into(),
        job_ids: vec!["j".into()],
        revision: w.state.index(),
        change: Some(change),
    });
    let reply = ask(w, caller, command);
    w.check();
    reply.map(drop).map_err(|refusal| refusal.message)
}

#[test]
fn a_user_undoes_only_their_own_decisions() {
    for (lower, raise) in [
        (action(JobAction::Hold), action(JobAction::Release)),
        (priority(Low), priority(Normal)),
        (time(60), time(120)),
        (stall(600), stall(0)),
        (stall(600), stall(900)),
    ] {
        let mut w = site();
        change(&mut w, "ann", lower.clone()).unwrap();
        change(&mut w, "ann", raise.clone()).unwrap();
        change(&mut w, "olga", lower.clone()).unwrap();
        w.state = State::from_snapshot(&w.state.to_snapshot()).unwrap();
        // Repeating the decision does not make it the user's.
        let _ = change(&mut w, "ann", lower.clone());
        let refusal = change(&mut w, "ann", raise.clone()).unwrap_err();
        assert!(refusal.contains("ask an operator"), "{refusal}");
        change(&mut w, "olga", raise.clone()).unwrap();
        change(&mut w, "ann", lower).unwrap();
        change(&mut w, "ann", raise).unwrap();
    }
}

#[test]
fn a_longer_grace_time_does_not_extend_an_operators_time_limit() {
    let mut w = site();
    change(&mut w, "olga", time(60)).unwrap();
    let grace = JobChange {
        stop_grace_time: time(600).max_wall_clock_time,
        ..action(JobAction::Update)
    };
    let refusal = change(&mut w, "ann", grace).unwrap_err();
    assert!(refusal.contains("lowered the time limit"), "{refusal}");
}

#[test]
fn a_retry_does_not_end_an_operators_hold() {
    let mut w = site();
    change(&mut w, "olga", action(JobAction::Hold)).unwrap();
    change(&mut w, "ann", action(JobAction::Terminate)).unwrap();
    let refusal = change(&mut w, "ann", action(JobAction::Retry)).unwrap_err();
    assert!(refusal.contains("an operator has held"), "{refusal}");
}

#[test]
fn an_operator_cannot_restart_the_job_of_a_user_without_a_role() {
    let mut w = site();
    w.terminate("j");
    revoke(&mut w, "ann", &grant(Role::Contributor, W));
    let refusal = change(&mut w, "olga", action(JobAction::Retry)).unwrap_err();
    assert!(refusal.contains("no longer a contributor"), "{refusal}");
}

#[test]
fn a_change_counts_towards_the_size_of_a_job() {
    let mut w = site();
    let before = w.job("j").size;
    let mut changed = w.job("j");
    changed.spec.as_mut().unwrap().comment = "x".repeat(500);
    let update = store::UpdateJob {
        job: Some(changed),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["spec.comment".into()],
        }),
    };
    ask(&mut w, "ann", Kind::UpdateJob(update)).unwrap();
    w.check();
    assert_ne!(w.job("j").size, before);
}
