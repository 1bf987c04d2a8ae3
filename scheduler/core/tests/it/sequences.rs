//! Names that are used again, jobs that continue others, and the inputs of dependencies.

use trainyard_core::{Predecessor, Refusal, Reply};
use trainyard_proto::v1::*;
use trainyard_store::v1::{self as store, command::Kind};

use crate::world::{E, World, job, spec};

fn world() -> World {
    let mut w = World::new(1, 0);
    w.rise();
    w
}

/// The command as the leader proposes it.
fn command(w: &World, (user, id): (&str, &str), reuse: IfExists, on: &[&str]) -> store::CreateJob {
    let depends_on = on.iter().map(|id| JobDependency {
        job: Some(ResourceId { id: (*id).into() }),
        ..JobDependency::default()
    });
    let earlier = match w.state.predecessor(user, &job(id)) {
        Some(Predecessor::Job(job)) => Some(job),
        _ => None,
    };
    let uid = format!("uid-{}", w.state.index());
    store::CreateJob {
        request_id: uid.clone(),
        job: Some(Job {
            name: job(id),
            uid,
            user: user.into(),
            continuation: earlier.map(|earlier| {
                Box::new(JobContinuation {
                    uid: earlier.uid.clone(),
                    ..JobContinuation::default()
                })
            }),
            spec: Some(JobSpec {
                if_exists: reuse.into(),
                depends_on: depends_on.collect(),
                output_storage: "none".into(),
                ..spec(1)
            }),
            ..Job::default()
        }),
        ..Default::default()
    }
}

fn apply(w: &mut World, command: store::CreateJob) -> Result<Job, Refusal> {
    let reply = w.apply(Kind::CreateJob(command)).reply;
    w.check();
    match reply? {
        Reply::Job(job) => Ok(*job),
        other => panic!("{other:?}"),
    }
}

fn create(w: &mut World, name: (&str, &str), reuse: IfExists, on: &[&str]) -> Job {
    let command = command(w, name, reuse, on);
    apply(w, command).unwrap()
}

fn id(job: &Job) -> &str {
    job.name.rsplit('/').next().unwrap()
}

fn retry(w: &mut World, id: &str) -> Result<Reply, Refusal> {
    let job = Some(store::JobReference {
        name: job(id),
        uid: String::new(),
    });
    let reply = w.apply(Kind::RetryJob(store::RetryJob { job })).reply;
    w.check();
    reply
}

#[test]
fn a_short_name_refers_to_its_users_newest_job() {
    let mut w = world();
    let first = create(&mut w, ("ann", "train"), IfExists::New, &[]);
    assert_eq!(id(&first), "train");
    let find =
        |w: &World, user, id: &str| w.state.find_job((user, false), (E, id), |_| true).unwrap();
    assert_eq!(find(&w, "bob", "train"), [job("train")]);
    let of_bob = create(&mut w, ("bob", "train"), IfExists::New, &[]);
    let second = create(&mut w, ("ann", "train"), IfExists::New, &[]);
    assert_eq!(id(&second), format!("train-{}", second.number));
    // A name that only looks numbered is another name.
    let similar = format!("train-{}", second.number + 1);
    create(&mut w, ("ann", &similar), IfExists::Unspecified, &[]);
    assert_eq!(find(&w, "ann", "train"), [&*second.name]);
    assert_eq!(find(&w, "bob", "train"), [of_bob.name]);
    assert_eq!(
        find(&w, "ann", &format!("train-{}", first.number)),
        [job("train")]
    );
    w.delete(&second.name).unwrap();
    assert_eq!(find(&w, "ann", "train"), [job("train")]);
}

#[test]
fn only_the_newest_job_with_the_same_files_can_run() {
    let mut w = world();
    let train = ("ann", "train");
    let first = create(&mut w, train, IfExists::Continue, &[]);
    let early = command(&w, train, IfExists::Continue, &[]);
    assert!(
        apply(&mut w, early)
            .unwrap_err()
            .message
            .contains("two jobs")
    );
    w.terminate("train");

    let wanted = command(&w, train, IfExists::Continue, &[]);
    let mut rival = wanted.clone();
    rival.request_id = "rival".into();
    let second = apply(&mut w, wanted.clone()).unwrap();
    assert_eq!(
        apply(&mut w, wanted).unwrap().uid,
        second.uid,
        "a repeated request"
    );
    assert!(
        apply(&mut w, rival)
            .unwrap_err()
            .message
            .contains("at the same time")
    );
    w.terminate(id(&second));
    let third = create(&mut w, train, IfExists::Continue, &[]);
    let segment = &third.continuation.as_ref().unwrap().path_segment;
    assert_eq!(*segment, first.job_output_directory_path_segment);

    w.terminate(id(&third));
    w.delete(&second.name).unwrap();
    assert!(
        retry(&mut w, "train")
            .unwrap_err()
            .message
            .contains(&third.name)
    );
    let fork = command(
        &w,
        ("ann", &format!("train-{}", first.number)),
        IfExists::Continue,
        &[],
    );
    let fourth = apply(&mut w, fork).unwrap();
    assert_eq!(id(&fourth), format!("train-{}", fourth.number));
    assert_eq!(fourth.continuation.as_ref().unwrap().job, third.name);
    w.terminate(id(&fourth));
    w.delete(&fourth.name).unwrap();
    retry(&mut w, id(&third)).unwrap();
    w.run(id(&third), 1);
    w.delete(&third.name).unwrap();
    let refusal = retry(&mut w, "train").unwrap_err();
    assert!(refusal.message.contains("was then deleted"), "{refusal:?}");
    assert!(w.state.taken_over(&first.name, "output").is_some());
}

#[test]
fn a_dependency_is_one_record_until_a_retry_follows_its_files() {
    let mut w = world();
    let train = ("ann", "train");
    let first = create(&mut w, train, IfExists::New, &[]);
    create(&mut w, ("ann", "test"), IfExists::Unspecified, &["train"]);
    create(&mut w, ("ann", "report"), IfExists::Unspecified, &["test"]);
    w.terminate("train");
    let dependents = w
        .state
        .failed_dependents("ann", std::slice::from_ref(&first.name));
    assert_eq!(dependents, [job("test"), job("report")]);
    assert_eq!(w.explain("report").first_failure, first.name);
    let second = create(&mut w, train, IfExists::Continue, &[]);
    let unrelated = create(&mut w, train, IfExists::New, &[]);
    assert_eq!(w.job("test").inputs[0].uid, first.uid);

    retry(&mut w, "test").unwrap();
    let test = w.job("test");
    assert_eq!(test.waiting_for, [&*second.name]);
    assert_eq!(
        (&*test.inputs[0].name, &test.inputs[0].uid),
        ("train", &second.uid)
    );

    let both = create(
        &mut w,
        ("ann", "both"),
        IfExists::New,
        &[&second.name, "train"],
    );
    let names: Vec<&str> = both.inputs.iter().map(|input| &*input.name).collect();
    let experiment = E.rsplit('/').next().unwrap();
    assert_eq!(
        names,
        [&second, &unrelated].map(|job| format!("{experiment}.{}", id(job)))
    );
}

#[test]
fn an_order_tells_which_optional_dependencies_have_succeeded() {
    let mut w = world();
    for (id, code) in [("good", 0), ("bad", 1)] {
        create(&mut w, ("ann", id), IfExists::Unspecified, &[]);
        w.run(id, code);
    }
    let mut report = command(
        &w,
        ("ann", "report"),
        IfExists::Unspecified,
        &["good", "bad"],
    );
    let spec = report.job.as_mut().unwrap().spec.as_mut().unwrap();
    spec.custom_toolkit_settings.as_mut().unwrap().command_line = "ls $TRAINYARD_INPUTS".into();
    for dependency in &mut spec.depends_on {
        dependency.set_condition(DependencyCondition::End);
    }
    apply(&mut w, report).unwrap();
    w.plan();
    let node = format!("nodes/{}", w.nodes_of("report")[0]);
    let spec = w.state.desired(&node).assignments.remove(0).spec.unwrap();
    let dependencies = spec.depends_on.iter();
    let succeeded = dependencies.filter_map(trainyard_shared::job::inputs::succeeded);
    assert_eq!(Vec::from_iter(succeeded), [job("good")]);
}

#[test]
fn an_order_hides_the_output_that_an_earlier_attempt_left_on_the_node() {
    let mut w = World::new(2, 0);
    w.rise();
    create(&mut w, ("ann", "prepare"), IfExists::Unspecified, &[]);
    w.plan();
    let first = w.nodes_of("prepare").remove(0);
    w.lose(&first);
    w.run("prepare", 0);
    let last = w.nodes_of("prepare").remove(0);
    assert_ne!(first, last);
    for (id, node, is_there) in [("here", &last, true), ("there", &first, false)] {
        if !is_there {
            w.lose(&last);
            w.hello(&first, 0, "boot-1", vec![]);
        }
        create(&mut w, ("ann", id), IfExists::Unspecified, &["prepare"]);
        w.plan();
        let order = w
            .state
            .desired(&format!("nodes/{node}"))
            .assignments
            .remove(0);
        assert_eq!(order.inputs[0].uid == w.job("prepare").uid, is_there);
        w.run(id, 0);
    }
}

/// Submits a sweep with these values of `X`, and returns its jobs.
fn sweep(
    w: &mut World,
    name: (&str, &str),
    reuse: IfExists,
    values: &[&str],
) -> Result<CreateJobArrayResponse, Refusal> {
    let mut single = command(w, name, reuse, &[]);
    let earlier = match w.state.predecessor(name.0, &job(name.1)) {
        Some(Predecessor::Sweep(_, jobs)) if reuse == IfExists::Continue => jobs[0].array.clone(),
        _ => None,
    };
    single.job.as_mut().unwrap().continuation = earlier.map(|array| {
        Box::new(JobContinuation {
            uid: array.uid,
            ..JobContinuation::default()
        })
    });
    let parameter = SweepParameter {
        name: "X".into(),
        values: values.iter().map(ToString::to_string).collect(),
        ..SweepParameter::default()
    };
    let array = Kind::CreateJobArray(store::CreateJobArray {
        job: single.job,
        request_id: single.request_id,
        sweep: Some(ParameterSweep {
            parameters: vec![parameter],
            max_running_jobs: 1,
            ..ParameterSweep::default()
        }),
        ..Default::default()
    });
    let reply = w.apply(array.clone()).reply?;
    assert_eq!(
        w.apply(array).reply.as_ref(),
        Ok(&reply),
        "a repeated request"
    );
    w.check();
    match reply {
        Reply::JobArray(array) => Ok(array),
        other => panic!("{other:?}"),
    }
}

fn find(w: &World, user: &str, id: &str) -> Option<String> {
    w.state
        .find_job((user, false), (E, id), |_| true)
        .ok()?
        .pop()
}

fn last(name: &str) -> &str {
    name.rsplit('/').next().unwrap()
}

#[test]
fn a_member_belongs_to_the_newest_sweep() {
    let mut w = world();
    sweep(&mut w, ("ann", "sft"), IfExists::New, &["a", "b", "c"]).unwrap();
    let second = sweep(&mut w, ("ann", "sft"), IfExists::New, &["a", "b"]).unwrap();
    for user in ["ann", "bob"] {
        assert_eq!(find(&w, user, "sft-1").as_ref(), second.jobs.get(1));
        assert_eq!(find(&w, user, "sft-2"), None);
        assert_eq!(find(&w, user, "sft-10000-2"), Some(job("sft-2")));
    }
    let outdated = command(&w, ("ann", "eval"), IfExists::New, &["sft-2"]);
    let refusal = apply(&mut w, outdated).unwrap_err();
    assert!(
        format!("{refusal:?}").contains("write sft-2-10002"),
        "{refusal:?}"
    );
    let deletion = w.state.find_job(("bob", true), (E, "sft"), |_| true);
    assert!(deletion.unwrap_err().message.contains("full name"));
}

#[test]
fn a_continued_sweep_keeps_its_successes_and_its_limit() {
    let mut w = World::new(3, 0);
    w.rise();
    let (sft, values) = (("ann", "sft"), ["a", "b", "c"]);
    sweep(&mut w, sft, IfExists::New, &values).unwrap();
    create(&mut w, ("ann", "merge"), IfExists::New, &["sft"]);
    let early = sweep(&mut w, sft, IfExists::Continue, &values).unwrap_err();
    assert!(early.message.contains("two jobs"), "{early:?}");
    for (id, code) in [("sft-0", 1), ("sft-1", 0), ("sft-2", 1)] {
        w.run(id, code);
    }
    for other in [&["a", "b"][..], &["a", "x", "c"]] {
        let refusal = sweep(&mut w, sft, IfExists::Continue, other).unwrap_err();
        assert!(
            refusal.message.contains("repeat the parameters"),
            "{refusal:?}"
        );
    }
    let repaired = sweep(&mut w, sft, IfExists::Continue, &values).unwrap();
    assert_eq!((repaired.kept, &repaired.jobs[1]), (1, &job("sft-1")));
    assert_eq!(w.job("sft-0").continued_by, repaired.jobs[0]);
    assert_eq!(find(&w, "ann", "sft-2").as_ref(), repaired.jobs.get(2));
    assert_eq!(
        w.state.failed_dependents("ann", &repaired.jobs),
        [job("merge")]
    );
    retry(&mut w, "merge").unwrap();
    for index in [0, 2] {
        w.plan();
        assert_eq!(w.execution("merge"), ExecutionState::Queued);
        assert_eq!(w.job(last(&repaired.jobs[2])).attempts.len(), index / 2);
        w.run(last(&repaired.jobs[index]), 0);
    }
    w.run("merge", 0);
    assert_eq!(
        sweep(&mut w, sft, IfExists::Continue, &values)
            .unwrap()
            .kept,
        3
    );
}

#[test]
fn files_have_one_writer_or_many_readers() {
    let mut w = world();
    let prepare = ("ann", "prepare");
    create(&mut w, prepare, IfExists::New, &[]);
    w.run("prepare", 0);
    create(&mut w, ("bob", "running"), IfExists::New, &["prepare"]);
    create(&mut w, ("bob", "queued"), IfExists::New, &["prepare"]);
    w.plan();
    let wanted = command(&w, prepare, IfExists::Continue, &[]);
    let refusal = apply(&mut w, wanted).unwrap_err();
    assert!(
        refusal.message.contains("running of bob is reading"),
        "{refusal:?}"
    );

    // It may wait for the reader, and the other dependent then waits for it.
    let second = create(&mut w, prepare, IfExists::Continue, &["running"]);
    assert_eq!(w.job("queued").waiting_for, [&*second.name]);
    let late = create(&mut w, ("bob", "late"), IfExists::New, &[&job("prepare")]);
    assert_eq!(late.waiting_for, [&*second.name]);
    w.run("running", 0);
    w.run(id(&second), 1);
    assert_eq!(w.error_code("queued"), "DependencyFailed");
}

#[test]
fn a_continuation_that_waits_for_a_dependent_is_not_followed_by_it() {
    let mut w = world();
    let train = ("ann", "train");
    create(&mut w, train, IfExists::New, &[]);
    w.run("train", 0);
    create(&mut w, ("ann", "eval"), IfExists::New, &["train"]);
    create(&mut w, ("ann", "select"), IfExists::New, &["eval"]);
    let second = create(&mut w, train, IfExists::Continue, &["select"]);
    for id in ["eval", "select", id(&second)] {
        w.run(id, 0);
    }
}

#[test]
fn every_shown_name_leads_to_its_job() {
    for seed in 0..20 {
        let (mut w, mut random) = (world(), fastrand::Rng::with_seed(seed));
        for _ in 0..25 {
            let user = random.choice(["ann", "bob"]).unwrap();
            let name = random.choice(["a", "a-0", "a-1", "a-10001", "b"]).unwrap();
            let reuse = random.choice([IfExists::New, IfExists::Continue]).unwrap();
            let stored = w.state.jobs(E, "", usize::MAX);
            let any = random.choice(&stored).map(|job| id(job).to_owned());
            match (random.u32(..6), any) {
                (0, _) => drop(sweep(&mut w, (user, name), reuse, &["x", "y"])),
                (1, Some(any)) => drop(w.delete(&job(&any))),
                (2, Some(any)) => drop(retry(&mut w, &any)),
                (3, _) => stored.iter().for_each(|job| w.terminate(id(job))),
                (_, any) => {
                    let on = Vec::from_iter(any.as_deref().filter(|_| random.bool()));
                    let command = command(&w, (user, name), reuse, &on);
                    drop(apply(&mut w, command));
                }
            }
            for mut job in w.state.jobs(E, "", usize::MAX) {
                w.state.show_job(&mut job);
                let shown = trainyard_shared::job::accessors::short_name(&job);
                for user in ["ann", "bob", "carl"]
                    .into_iter()
                    .filter(|_| !shown.contains('/'))
                {
                    let found = find(&w, user, shown);
                    assert_eq!(
                        found.as_ref(),
                        Some(&job.name),
                        "seed {seed}: {shown} for {user}"
                    );
                }
            }
        }
    }
}
