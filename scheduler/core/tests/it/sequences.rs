//! Names that are used again, jobs that continue others, and the inputs of dependencies.

use trainyard_core::{Refusal, Reply};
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
    let earlier = w.state.job_to_continue(user, &job(id));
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
    let find = |w: &World, user, id: &str| w.state.find_job(user, (E, id), |_| true);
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
    assert!(
        apply(&mut w, fork)
            .unwrap_err()
            .message
            .contains("continue that job")
    );
    w.delete(&third.name).unwrap();
    retry(&mut w, "train").unwrap();
}

#[test]
fn a_dependency_is_one_record_until_a_retry_follows_its_files() {
    let mut w = world();
    let train = ("ann", "train");
    let first = create(&mut w, train, IfExists::New, &[]);
    create(&mut w, ("ann", "test"), IfExists::Unspecified, &["train"]);
    create(&mut w, ("ann", "report"), IfExists::Unspecified, &["test"]);
    w.terminate("train");
    let dependents = w.state.failed_dependents(std::slice::from_ref(&first.name));
    assert_eq!(dependents, (2, vec![&*job("test"), &job("report")]));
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
