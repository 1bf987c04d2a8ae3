//! Arrays of jobs: all or none, the same array for a repeated request, the same jobs on every
//! member.

use std::collections::BTreeSet;

use prost::Message;
use trainyard_builders::custom_toolkit;
use trainyard_core::levels::Feature;
use trainyard_core::{Refusal, RefusalKind, Reply, State, filter};
use trainyard_proto::v1::*;
use trainyard_store::v1 as store;
use trainyard_store::v1::command::Kind;

use crate::world::{E, World, job, spec};

pub(crate) fn sweep(values: &[&str]) -> ParameterSweep {
    ParameterSweep {
        parameters: vec![SweepParameter {
            name: "LR".into(),
            values: values.iter().map(|&v| v.into()).collect(),
            ..Default::default()
        }],
        ..Default::default()
    }
}

pub(crate) fn command(
    id: &str,
    uid: &str,
    spec: JobSpec,
    sweep: ParameterSweep,
    request_id: &str,
) -> Kind {
    Kind::CreateJobArray(store::CreateJobArray {
        own_number: false,
        job: Some(Job {
            name: job(id),
            uid: uid.into(),
            user: "ann".into(),
            spec: Some(spec),
            ..Default::default()
        }),
        sweep: Some(sweep),
        request_id: request_id.into(),
        ..Default::default()
    })
}

fn template() -> JobSpec {
    JobSpec {
        custom_toolkit_settings: Some(custom_toolkit("train --lr $PARAM_LR")),
        ..spec(1)
    }
}

fn create(w: &mut World, kind: Kind) -> Result<CreateJobArrayResponse, Refusal> {
    w.apply(kind).reply.map(|reply| match reply {
        Reply::JobArray(array) => array,
        other => panic!("{other:?}"),
    })
}

#[test]
fn an_array_keeps_its_name_until_its_last_job_is_deleted() {
    let mut w = World::new(0, 0);
    w.rise();
    let array = |id, uid, values: &[&str]| command(id, uid, template(), sweep(values), "");
    create(&mut w, array("a", "first", &["1", "2"])).unwrap();
    // Neither of these has a member of `a`.
    w.submit("a-7", 1);
    create(&mut w, array("a-8", "other", &["1"])).unwrap();
    w.terminate("a-1");
    w.delete(&job("a-0")).unwrap();
    let refusal = create(&mut w, array("a", "second", &["3"])).unwrap_err();
    assert_eq!(refusal.kind, RefusalKind::AlreadyExists, "{refusal}");
    w.delete(&job("a-1")).unwrap();
    create(&mut w, array("a", "second", &["3"])).unwrap();
}

#[test]
fn one_create_makes_jobs_that_run_in_order_of_their_index() {
    let mut w = World::new(1, 0);
    let array = create(
        &mut w,
        command("a", "uid-a", template(), sweep(&["0.1", "0.2", "0.3"]), ""),
    )
    .unwrap();
    assert_eq!((array.uid.as_str(), array.size), ("uid-a", 3));
    assert_eq!(array.jobs, [job("a-0"), job("a-1"), job("a-2")]);
    let mut uids = BTreeSet::new();
    for (index, lr) in (0..).zip(["0.1", "0.2", "0.3"]) {
        let j = w.job(&format!("a-{index}"));
        let member = j.array.unwrap();
        assert_eq!(
            (member.uid.as_str(), member.index, member.size),
            ("uid-a", index, 3)
        );
        let made = j.spec.unwrap();
        let variable = &made.environment_variables[0];
        assert_eq!(
            (variable.name.as_str(), variable.value.as_str()),
            ("PARAM_LR", lr)
        );
        let line = made.custom_toolkit_settings.unwrap().command_line;
        assert_eq!(line, format!("train --lr {lr}"));
        assert_eq!(j.user, "ann");
        assert!(j.job_output_directory_path_segment.ends_with(&j.uid));
        uids.insert(j.uid);
    }
    assert_eq!(uids.len(), 3);
    w.check();
    for index in 0..3 {
        let id = format!("a-{index}");
        w.run(&id, 0);
        assert_eq!(w.execution(&id), ExecutionState::Succeeded);
    }
}

#[test]
fn an_array_is_made_wholly_or_not_at_all() {
    let mut w = World::new(1, 0);
    w.submit("a-1", 1);
    let refusal = create(
        &mut w,
        command("a", "u", template(), sweep(&["1", "2"]), ""),
    )
    .unwrap_err();
    assert_eq!(refusal.kind, RefusalKind::AlreadyExists);
    assert_eq!(refusal.resource, job("a-1"));
    let nowhere = JobSpec {
        cluster: Some(ResourceId {
            id: "$PARAM_LR".into(),
        }),
        ..template()
    };
    // The second job names a cluster that does not exist.
    let refusal = create(&mut w, command("b", "u", nowhere, sweep(&["c", "d"]), "")).unwrap_err();
    assert_eq!(refusal.violations[0].field, "cluster.id");
    let bad_path = JobSpec {
        std_out_err_path_prefix: "$PARAM_LR".into(),
        ..template()
    };
    let refusal = create(
        &mut w,
        command("b", "u", bad_path, sweep(&["/logs", "logs"]), ""),
    )
    .unwrap_err();
    assert_eq!(refusal.violations[0].field, "stdOutErrPathPrefix");
    assert!(refusal.message.contains(&job("b-1")), "{}", refusal.message);
    let own = JobSpec {
        environment_variables: vec![EnvironmentVariable {
            name: "PARAM_LR".into(),
            value: "1".into(),
        }],
        ..template()
    };
    let refusal = create(&mut w, command("b", "u", own, sweep(&["1"]), "")).unwrap_err();
    assert!(
        refusal.violations[0]
            .field
            .starts_with("environmentVariables"),
        "{}",
        refusal.message
    );
    let long = "x".repeat(63);
    let refusal = create(&mut w, command(&long, "u", template(), sweep(&["1"]), "")).unwrap_err();
    assert!(refusal.message.contains("NAME-0"), "{}", refusal.message);
    let refusal = create(&mut w, command("b", "u", template(), sweep(&[]), "")).unwrap_err();
    assert_eq!(
        refusal.violations[0].field,
        "parameterSweep.parameters[0].values"
    );
    assert_eq!(
        w.state.jobs(E, "", 10).len(),
        1,
        "none of them made anything"
    );
    w.check();
}

#[test]
fn the_jobs_of_an_array_are_bounded_in_number_and_size() {
    let mut w = World::new(1, 0);
    let many = ParameterSweep {
        mode: SweepMode::Random.into(),
        samples: 10_001,
        ..sweep(&["1"])
    };
    let refusal = create(&mut w, command("a", "u", template(), many, "")).unwrap_err();
    assert_eq!(refusal.violations[0].field, "parameterSweep.samples");
    let large = JobSpec {
        custom_toolkit_settings: Some(custom_toolkit("x".repeat(120 << 10))),
        ..spec(1)
    };
    let heavy = ParameterSweep {
        mode: SweepMode::Random.into(),
        samples: 1_000,
        ..sweep(&["1"])
    };
    let refusal = create(&mut w, command("a", "u", large, heavy, "")).unwrap_err();
    assert!(
        refusal.message.contains("bytes in total"),
        "{}",
        refusal.message
    );
    assert!(w.state.jobs(E, "", 10).is_empty());
}

#[test]
fn a_state_with_many_jobs_comes_back_whole() {
    let mut w = World::new(1, 0);
    let values: Vec<String> = (0..9_000).map(|value| value.to_string()).collect();
    let values: Vec<&str> = values.iter().map(String::as_str).collect();
    create(
        &mut w,
        command("a", "uid-a", template(), sweep(&values), ""),
    )
    .unwrap();
    let bytes = w.state.to_snapshot();
    let restored = State::from_snapshot(&bytes).unwrap();
    assert!(restored == w.state && restored.to_snapshot() == bytes);
    assert!(State::from_snapshot(&bytes[..bytes.len() / 2]).is_err());
}

/// A hundred jobs with forty variables each, some of which have run.
fn half_run(raised: bool) -> World {
    let mut w = World::new(2, 0);
    if raised {
        raise(&mut w);
    }
    let variables = (0..40).map(|i| EnvironmentVariable {
        name: format!("VARIABLE_{i}"),
        value: if i % 20 == 3 {
            "lr-$PARAM_LR"
        } else {
            "the same for all jobs"
        }
        .into(),
    });
    let spec = JobSpec {
        environment_variables: variables.collect(),
        ..template()
    };
    let values: Vec<String> = (0..100).map(|value| value.to_string()).collect();
    let values: Vec<&str> = values.iter().map(String::as_str).collect();
    create(&mut w, command("a", "uid-a", spec, sweep(&values), "")).unwrap();
    w.submit("a-100", 1);
    w.run("a-0", 0);
    w.run("a-1", 1);
    w.plan();
    w.delete(&job("a-7")).unwrap();
    w
}

fn raise(w: &mut World) {
    w.ok(Kind::RaiseFeatureLevel(store::RaiseFeatureLevel {
        level: Feature::JOB_GROUPS.level().number(),
    }));
}

#[test]
fn a_snapshot_holds_once_what_the_jobs_of_an_array_share() {
    let mut w = half_run(false);
    let all = w.state.jobs(E, "", 1_000);
    assert_eq!(all.len(), 100);
    for job in all.iter().filter(|job| job.array.is_some()) {
        let spec = job.spec.as_ref().unwrap();
        let index = job.array.as_ref().unwrap().index;
        let value = |place: usize| spec.environment_variables[place].value.as_str();
        assert_eq!(spec.environment_variables.len(), 41);
        assert_eq!(
            (value(3), value(40)),
            (format!("lr-{index}").as_str(), index.to_string().as_str())
        );
        assert_eq!(value(39), "the same for all jobs");
    }
    let runs = |job: &&Job| job.array.is_some() && job.execution_state() == ExecutionState::Running;
    let node = all.iter().find(runs).unwrap();
    let node = &node.attempts[0].nodes[0].node;
    let told = &w.state.desired(node).assignments[0];
    assert_eq!(told.spec.as_ref().unwrap().environment_variables.len(), 41);

    // Releases before that level read every job as it is.
    let old = w.state.to_snapshot();
    let plain = store::Snapshot::decode(old.as_slice()).unwrap();
    assert!(plain.jobs == all && plain.job_groups.is_empty());
    let mut other = World::new(2, 0);
    other.state = State::from_snapshot(&old).unwrap();
    assert!(other.state == w.state && other.state.to_snapshot() == old);

    raise(&mut w);
    let new = w.state.to_snapshot();
    assert!(new.len() * 4 < old.len(), "{} and {}", new.len(), old.len());
    let restored = State::from_snapshot(&new).unwrap();
    assert!(restored == w.state && restored.jobs(E, "", 1_000) == all);
    assert!(restored.to_snapshot() == new);
    // However a member has come by its jobs, its snapshot is the same.
    let index = w.state.index();
    let command = store::Command {
        format: 2,
        time: None,
        caller: None,
        kind: Some(Kind::RaiseFeatureLevel(store::RaiseFeatureLevel {
            level: Feature::JOB_GROUPS.level().number(),
        })),
        request_id: String::new(),
    };
    assert!(other.state.apply(index, &command).reply.is_ok());
    assert!(other.state.to_snapshot() == new);
    for end in [new.len() / 2, new.len() - 1] {
        assert!(State::from_snapshot(&new[..end]).is_err());
    }
}

#[test]
fn jobs_of_an_array_run_alike_at_every_level() {
    let (old, new) = (half_run(false), half_run(true));
    let parts = |job: &Job| (job.name.clone(), job.spec.clone(), job.execution_state);
    let jobs = |w: &World| {
        w.state
            .jobs(E, "", 1_000)
            .iter()
            .map(parts)
            .collect::<Vec<_>>()
    };
    assert!(jobs(&old) == jobs(&new));
}

#[test]
fn a_repeated_request_returns_the_same_array() {
    let mut w = World::new(1, 0);
    let again = |uid: &str| command("a", uid, template(), sweep(&["1", "2", "3"]), "request-1");
    let first = create(&mut w, again("uid-1")).unwrap();
    assert_eq!(create(&mut w, again("uid-2")).unwrap(), first);
    w.state = State::from_snapshot(&w.state.to_snapshot()).unwrap();
    w.delete(&job("a-0")).unwrap();
    assert_eq!(
        create(&mut w, again("uid-3")).unwrap(),
        first,
        "while a job of it is left"
    );
    assert_eq!(w.state.jobs(E, "", 10).len(), 2);
    for id in ["a-1", "a-2"] {
        w.delete(&job(id)).unwrap();
    }
    let refusal = create(&mut w, again("uid-4")).unwrap_err();
    assert_eq!(
        refusal.kind,
        RefusalKind::Aborted,
        "it was deleted since, and is not made anew"
    );
}

#[test]
fn a_dry_run_says_what_a_create_would_and_makes_nothing() {
    let mut w = World::new(1, 0);
    let before = w.state.to_snapshot();
    let check = |w: &World, kind: Kind| {
        w.state.check(&store::Command {
            format: 1,
            time: None,
            caller: None,
            kind: Some(kind),
            request_id: String::new(),
        })
    };
    let wanted = command("a", "u", template(), sweep(&["1", "2"]), "");
    let Ok(Reply::JobArray(array)) = check(&w, wanted.clone()) else {
        panic!()
    };
    assert_eq!(array.jobs, [job("a-0"), job("a-1")]);
    let refused = command("a", "u", template(), sweep(&[]), "");
    let refusal = check(&w, refused.clone()).unwrap_err();
    assert_eq!(w.state.to_snapshot(), before);
    assert_eq!(w.apply(refused).reply.unwrap_err(), refusal);
    assert_eq!(w.apply(wanted).reply, Ok(Reply::JobArray(array)));
    let refusal = check(&w, Kind::Sweep(store::Sweep { limit: 1 })).unwrap_err();
    assert_eq!(refusal.kind, RefusalKind::InvalidArgument);
}

#[test]
fn a_dry_run_of_every_create_agrees_with_the_create() {
    let mut w = World::new(1, 0);
    let name = |kind: &str, id: &str| format!("workspaces/w/{kind}/{id}");
    let kinds = [
        Kind::CreateWorkspace(store::CreateWorkspace {
            workspace: Some(Workspace {
                name: "workspaces/v".into(),
                ..Default::default()
            }),
            request_id: String::new(),
        }),
        Kind::CreateExperiment(store::CreateExperiment {
            experiment: Some(Experiment {
                name: name("experiments", "f"),
                ..Default::default()
            }),
            request_id: String::new(),
        }),
        Kind::CreateCluster(store::CreateCluster {
            cluster: Some(Cluster {
                name: name("clusters", "d"),
                scale_settings: Some(ScaleSettings {
                    manual: Some(ManualScaleSettings::default()),
                    ..Default::default()
                }),
                ..Default::default()
            }),
            ..Default::default()
        }),
        Kind::CreateFileServer(store::CreateFileServer {
            file_server: Some(FileServer {
                name: name("fileServers", "f"),
                kind: Some(file_server::Kind::External(ExternalFileServer {
                    address: "10.0.0.9".into(),
                    export: "/e".into(),
                    ..Default::default()
                })),
                ..Default::default()
            }),
            request_id: String::new(),
        }),
        Kind::CreateJob(store::CreateJob {
            job: Some(Job {
                name: job("j"),
                spec: Some(spec(1)),
                ..Default::default()
            }),
            ..Default::default()
        }),
    ];
    for kind in kinds {
        let command = store::Command {
            format: 1,
            time: None,
            caller: None,
            kind: Some(kind.clone()),
            request_id: String::new(),
        };
        let before = w.state.to_snapshot();
        w.state.check(&command).unwrap();
        assert_eq!(w.state.to_snapshot(), before);
        w.ok(kind);
        let again = w.state.check(&command).map_err(|refusal| refusal.kind);
        assert!(
            matches!(
                again,
                Ok(Reply::Experiment(_)) | Err(RefusalKind::AlreadyExists)
            ),
            "{again:?}"
        );
    }
}

#[test]
fn the_jobs_that_match_are_terminated_and_no_others() {
    let mut w = World::new(1, 0);
    w.set_policy(QueueOrder::Fifo, 1);
    create(
        &mut w,
        command("a", "uid-a", template(), sweep(&["1", "2", "3"]), ""),
    )
    .unwrap();
    w.submit("single", 1);
    w.run("a-0", 0);
    w.plan();
    w.report("n1", "a-1", AttemptNodePhase::Running);
    let filter = filter::Filter::parse(filter::Kind::Job, r#"array = "uid-a""#).unwrap();
    let found = w.state.terminable(E, &filter, 10);
    let names: Vec<&str> = found.iter().map(|j| j.name.as_str()).collect();
    assert_eq!(names, [job("a-1"), job("a-2")]);
    assert_eq!(w.state.terminable(E, &filter, 1).len(), 1);
    assert!(
        w.state
            .terminable("workspaces/w/experiments/f", &filter, 10)
            .is_empty()
    );
    let mut jobs = found;
    jobs.push(store::TerminateJob {
        name: job("single"),
        uid: "of another".into(),
        ..Default::default()
    });
    jobs.push(store::TerminateJob {
        name: job("a-0"),
        ..Default::default()
    });
    let command = Kind::TerminateJobs(store::TerminateJobs { jobs });
    assert_eq!(w.ok(command).0, Reply::Count(2));
    assert_eq!(w.execution("a-0"), ExecutionState::Succeeded);
    assert_eq!(w.execution("a-1"), ExecutionState::Terminating);
    assert_eq!(w.execution("a-2"), ExecutionState::Failed);
    assert_eq!(w.execution("single"), ExecutionState::Queued);
    assert!(
        w.state.terminable(E, &filter, 10).is_empty(),
        "they have been told"
    );
    w.check();
}
