//! Slurm jobs that run again: after a retry by hand, and after a stall.

use trainyard_core::stalls::timed_out;

use super::*;

fn submit(w: &mut World, id: &str, spec: JobSpec, sealed_bytes: usize) {
    w.ok(Kind::CreateJob(store::CreateJob {
        job: Some(Job {
            name: job(id),
            uid: format!("uid-{id}"),
            spec: Some(spec),
            ..Job::default()
        }),
        secrets: vec![7; sealed_bytes],
        ..store::CreateJob::default()
    }));
}

fn has_script(w: &World, id: &str) -> bool {
    w.state.sealed_secrets(&job(id)).is_some()
}

#[test]
fn a_failed_job_keeps_its_script_for_a_retry_until_it_succeeds() {
    let mut w = world(1);
    submit(&mut w, "j", script(), 10);
    w.run("j", 1);
    assert!(has_script(&w, "j"));
    let on_hold = JobChange {
        hold: true,
        ..action(JobAction::Retry)
    };
    change(&mut w, "j", on_hold).unwrap();
    w.plan();
    assert_eq!(
        (w.execution("j"), w.job("j").held),
        (ExecutionState::Queued, true)
    );
    change(&mut w, "j", action(JobAction::Release)).unwrap();
    w.run("j", 0);
    assert_eq!(w.execution("j"), ExecutionState::Succeeded);
    assert!(!has_script(&w, "j"));
}

#[test]
fn scripts_expire_with_age_and_other_secrets_are_never_kept() {
    let mut w = world(1);
    let mut with_secret = script();
    with_secret
        .secrets
        .push(EnvironmentVariableWithSecretValue::default());
    let mut allocation = script();
    allocation.slurm_settings.get_or_insert_default().allocation = true;
    for (id, spec) in [
        ("secret", with_secret),
        ("shell", allocation),
        ("old", script()),
    ] {
        submit(&mut w, id, spec, 10);
        w.terminate(id);
    }
    let before = w.time();
    submit(&mut w, "new", script(), 10);
    w.terminate("new");
    assert!(w.state.has_scripts_before(&before));
    w.ok(Kind::DropScripts(store::DropScripts {
        before: Some(before),
    }));
    for (id, words) in [
        ("secret", "secrets of"),
        ("shell", "allocation"),
        ("old", "at most 7 days"),
    ] {
        assert!(!has_script(&w, id), "{id}");
        let refusal = change(&mut w, id, action(JobAction::Retry)).unwrap_err();
        assert!(refusal.message.contains(words), "{refusal}");
    }
    change(&mut w, "new", action(JobAction::Retry)).unwrap();
    assert!(has_script(&w, "new"));
}

#[test]
fn the_oldest_scripts_go_first_when_there_are_too_many_and_an_array_counts_once() {
    const SIZE: usize = 22 << 20;
    let mut w = world(1);
    w.ok(Kind::CreateJobArray(store::CreateJobArray {
        secrets: vec![7; SIZE],
        ..array("a", "0-3", script())
    }));
    let members = w.state.jobs(E, "", usize::MAX);
    let cancel = |w: &mut World, name: &str| {
        w.ok(Kind::TerminateJob(store::TerminateJob {
            name: name.to_owned(),
            ..store::TerminateJob::default()
        }))
    };
    for member in &members {
        cancel(&mut w, &member.name);
    }
    for (id, kept) in [("b", 5), ("c", 2)] {
        submit(&mut w, id, script(), SIZE);
        cancel(&mut w, &job(id));
        assert_eq!(w.state.all_sealed_secrets().count(), kept);
    }
    assert!(has_script(&w, "b") && has_script(&w, "c"));
}

#[test]
fn a_stalled_job_is_queued_again_three_times_unless_it_forbids_requeues() {
    for (no_requeue, attempts) in [(false, 4), (true, 1)] {
        let mut w = world(1);
        let mut spec = script();
        spec.constraints.get_or_insert_default().no_requeue = no_requeue;
        submit(&mut w, "j", spec, 10);
        for _ in 0..attempts {
            assert_eq!(w.execution("j"), ExecutionState::Queued);
            w.plan();
            w.report("n1", "j", AttemptNodePhase::Running);
            w.now += 300;
            let mark = store::ReportProgress {
                job: job("j"),
                epoch: w.attempt("j").epoch,
                ..store::ReportProgress::default()
            };
            w.ok(Kind::ReportProgress(timed_out(
                mark,
                &JobStacks::default(),
                false,
                None,
            )));
            w.report("n1", "j", AttemptNodePhase::Cleaned);
        }
        assert_eq!(w.error_code("j"), "JobStalled");
    }
}
