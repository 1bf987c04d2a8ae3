//! Job numbers, names that are made of them, and arrays without parameters.

use trainyard_core::filter::{self, Filter};

use super::*;
use crate::world::spec;

fn numbered(w: &mut World, request_id: &str) -> Job {
    let (reply, _) = w.ok(Kind::CreateJob(store::CreateJob {
        job: Some(Job {
            name: job("job"),
            uid: format!("uid-{}", w.log.len()),
            spec: Some(script()),
            held: true,
            ..Default::default()
        }),
        request_id: request_id.into(),
        append_number: true,
        ..Default::default()
    }));
    let Reply::Job(job) = reply else {
        panic!("{reply:?}")
    };
    *job
}

#[test]
fn a_number_is_never_given_twice() {
    let mut w = world(1);
    w.submit("job-10001", 1);
    let first = numbered(&mut w, "r");
    assert_eq!(
        (first.name.clone(), first.number),
        (job("job-10002"), 10_002)
    );
    assert_eq!(numbered(&mut w, "r"), first);
    w.plan();
    assert!(w.job("job-10002").held && w.job("job-10002").attempts.is_empty());
    let filter = Filter::parse(filter::Kind::Job, "number > 10000").unwrap();
    assert!(filter.matches_job(&first) && !filter.matches_job(&w.job("job-10001")));

    w.delete(&first.name).unwrap();
    assert_eq!(w.state.job_by_number(10_002), None);
    w.state = State::from_snapshot(&w.state.to_snapshot()).unwrap();
    assert_eq!(numbered(&mut w, "").number, 10_003);
    w.ok(Kind::StartRecovery(store::StartRecovery::default()));
    assert_eq!(numbered(&mut w, "").number, 1_010_004);
}

#[test]
fn unfinished_jobs_get_numbers_when_the_level_rises() {
    let mut w = World::new(1, 0);
    w.submit("failed", 1);
    w.run("failed", 1);
    w.submit("running", 1);
    w.plan();
    w.ok(Kind::CreateJobArray(array("a", "0-2", script())));
    w.terminate("a-1");
    w.try_job("queued", spec(1), "").unwrap();
    w.rise();
    w.check();
    let numbers = ["failed", "running", "a-0", "a-1", "a-2", "queued"].map(|id| w.job(id).number);
    assert_eq!(numbers, [0, 10_000, 10_001, 0, 10_003, 10_004]);
    change(&mut w, "failed", action(JobAction::Retry)).unwrap();
    assert_eq!(w.job("failed").number, 10_005);
    invariants(&w.state).unwrap();
}

#[test]
fn an_array_stores_its_script_once_and_keeps_its_texts() {
    let mut w = world(1);
    let named = JobSpec {
        display_name: "$PARAM_X".into(),
        ..script()
    };
    let mut command = store::CreateJobArray {
        request_id: "r".into(),
        append_number: true,
        secrets: vec![7; 100_000],
        ..array("job", "1-1999:2", named.clone())
    };
    let (reply, _) = w.ok(Kind::CreateJobArray(command.clone()));
    assert_eq!(w.ok(Kind::CreateJobArray(command.clone())).0, reply);
    let Reply::JobArray(made) = reply else {
        panic!("{reply:?}")
    };
    assert_eq!((made.number, made.size), (10_000, 1_000));
    assert_eq!(
        w.state.job_by_number(10_999).unwrap().name,
        job("job-10000-999")
    );
    let bytes = w.state.to_snapshot().len();
    assert!(bytes < 200_000, "{bytes}");
    w.check();

    command = array("swept", "4", named);
    let mut parameter = SweepParameter {
        name: "X".into(),
        values: vec!["1".into()],
        ..Default::default()
    };
    command.sweep.as_mut().unwrap().parameters = vec![parameter.clone()];
    w.ok(Kind::CreateJobArray(command.clone()));
    let swept = w.job("swept-0");
    assert_eq!(
        (swept.number, &*swept.spec.unwrap().display_name),
        (11_000, "$PARAM_X")
    );
    parameter.values.push("2".into());
    command.sweep.as_mut().unwrap().parameters = vec![parameter];
    let refusal = w.apply(Kind::CreateJobArray(command)).reply.unwrap_err();
    assert!(refusal.message.contains("arrayIndexes"), "{refusal}");
}

#[test]
fn an_array_can_have_a_number_that_none_of_its_jobs_has() {
    let mut w = world(1);
    let command = store::CreateJobArray {
        request_id: "r".into(),
        append_number: true,
        own_number: true,
        ..array("job", "0-2", script())
    };
    let (reply, _) = w.ok(Kind::CreateJobArray(command.clone()));
    assert_eq!(w.ok(Kind::CreateJobArray(command)).0, reply);
    assert_eq!(w.state.job_by_number(10_000), None);
    let last = w.job("job-10000-2");
    assert_eq!((last.number, last.array.unwrap().number), (10_003, 10_000));
    assert_eq!(numbered(&mut w, "").number, 10_004);
    w.check();
}
