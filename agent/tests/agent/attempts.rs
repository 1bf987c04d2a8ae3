//! The life of attempts, with real processes.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;
use std::time::Duration;

use trainyard_proto::v1::{
    AttemptNodePhase as Phase, AttemptPhase, ContainerSettings, EnvironmentVariable,
    PyTorchSettings,
};

use trainyard_agent::accounts::job_users::JobOwners;
use trainyard_agent::config::job_users::JobUsers;
use trainyard_agent::daemon::leftovers;
use trainyard_agent::layout::{Dirs, JobTemp, link_dir};
use trainyard_agent::os::user::TaskUser;

use crate::node::{Agent, Change, Place, host, key, until_file};

#[tokio::test]
async fn a_job_runs_and_leaves_its_output_and_nothing_else() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let job = place.job(
        "echo hello; echo oops >&2; echo weights > $AZ_BATCHAI_OUTPUT_MODEL/w; echo $GREETING",
    );
    let mut job = job.preparing("echo prepared");
    job.spec
        .as_mut()
        .unwrap()
        .environment_variables
        .push(EnvironmentVariable {
            name: "GREETING".to_owned(),
            value: "from $AZ_BATCHAI_CLUSTER_NAME".to_owned(),
        });
    agent.desire(&[&job]).await;
    let status = agent.until(&job, Phase::Exited).await;
    assert_eq!(status.exit_code, Some(0));
    assert!(status.errors.is_empty());
    assert_eq!(
        status.files,
        [
            "execution.log",
            "stdout-job_prep.txt",
            "stderr-job_prep.txt",
            "stdout.txt",
            "stderr.txt"
        ]
    );
    agent.finish(&job).await;

    assert!(place.read("stdout.txt").starts_with("hello\nfrom "));
    assert_eq!(place.read("stderr.txt"), "oops\n");
    assert_eq!(place.read("stdout-job_prep.txt"), "prepared\n");
    let weights = place.share().join("segment/outputs/models/w");
    assert_eq!(fs::read_to_string(weights).unwrap(), "weights\n");
    let log = place.read("execution.log");
    for step in [
        "attempt 1 of workspaces/w/experiments/e/jobs/j on nodes/n1, epoch 10",
        &format!(
            "mounted {} at {} in ",
            place.share().display(),
            place.data().join("mounts/w/c/share").display()
        ),
        "job preparation: exited with status 0",
        "launched ",
        "exited with status 0",
    ] {
        assert!(log.contains(step), "{step:?} is missing in\n{log}");
    }
    assert!(!log.contains("GREETING") && !log.contains("hello"), "{log}");
    for dir in ["jobs", "mounts/w/c"] {
        let left = fs::read_dir(place.data().join(dir)).map_or(0, |entries| entries.count());
        assert_eq!(left, 0, "{dir} is not empty");
    }
    // The scheduler drops it, the logs stay.
    agent.desire(&[]).await;
    let spool = agent.host.dirs.spool_dir(&job.uid, 1).join("stdout.txt");
    assert!(fs::read_to_string(spool).unwrap().starts_with("hello\n"));
    // A view from before asks for it again: it must not run twice.
    agent.desire(&[&job]).await;
    agent.until(&job, Phase::Cleaned).await;
    assert_eq!(place.read("stderr.txt"), "oops\n");
}

#[tokio::test]
async fn failures_name_their_cause() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let good = place.job("exit 3");

    let mut fails = good.clone();
    agent.desire(&[&fails]).await;
    let status = agent.until(&fails, Phase::Exited).await;
    assert_eq!(status.exit_code, Some(3));
    assert_eq!(status.errors[0].code, "JobFailed");
    assert!(status.errors[0].message.contains("stderr.txt"));
    assert!(status.failure_time.is_some());
    agent.finish(&fails).await;

    fails = good.clone().preparing("echo no >&2; exit 4");
    (fails.attempt, fails.epoch) = (2, 20);
    agent.desire(&[&fails]).await;
    let status = agent.until(&fails, Phase::Failed).await;
    assert_eq!(status.exit_code, Some(4));
    assert_eq!(status.errors[0].code, "JobPreparationFailed");
    agent.finish(&fails).await;
    assert_eq!(place.read("stderr-job_prep.txt"), "no\n");

    fails = good.clone();
    (fails.attempt, fails.epoch) = (3, 30);
    fails.cluster_volumes[0].source = Some(trainyard_proto::v1::volume::Source::HostPath(
        "/nowhere/at/all".to_owned(),
    ));
    agent.desire(&[&fails]).await;
    let status = agent.until(&fails, Phase::Failed).await;
    assert_eq!(status.errors[0].code, "MountError");
    assert!(status.errors[0].message.contains("/nowhere/at/all"));
    assert_eq!(status.exit_code, None);
    agent.finish(&fails).await;

    fails = good.clone();
    (fails.attempt, fails.epoch) = (4, 40);
    let spec = fails.spec.as_mut().unwrap();
    spec.custom_toolkit_settings = None;
    spec.py_torch_settings = Some(Box::new(PyTorchSettings {
        python_script_file_path: "$AZ_BATCHAI_MOUNT_ROOT/share/train.py".to_owned(),
        ..PyTorchSettings::default()
    }));
    agent.desire(&[&fails]).await;
    let status = agent.until(&fails, Phase::Failed).await;
    assert_eq!(status.errors[0].code, "LaunchError");
    assert!(status.errors[0].message.contains("train.py"), "{status:?}");
    agent.finish(&fails).await;

    // Each attempt has its own log; the one that lay there is kept aside.
    assert!(place.read("execution.log").contains("attempt 4 of"));
    assert!(
        place
            .read("execution.log.attempt-1")
            .contains("attempt 1 of")
    );
}

#[tokio::test]
async fn several_nodes_meet_before_the_launch() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let job = place
        .job_on(&["n1", "n2"], "echo here > $AZ_BATCHAI_OUTPUT_MODEL/here")
        .phase(AttemptPhase::Prepare);
    agent.desire(&[&job]).await;
    let status = agent.until(&job, Phase::Prepared).await;
    assert_eq!(status.rendezvous_port, 0, "one command has no ranks");
    assert!(status.files.contains(&"execution-n1.log".to_owned()));
    let here = place.share().join("segment/outputs/models/here");
    assert!(!here.exists());

    let mut run = job.clone().phase(AttemptPhase::Run);
    run.rendezvous_port = status.rendezvous_port;
    agent.desire(&[&run]).await;
    agent.until(&job, Phase::Exited).await;
    assert!(here.exists());
    agent.finish(&run).await;

    // A node that is not the first has nothing to run.
    let mut second = run.clone();
    (second.attempt, second.epoch, second.node_index) = (2, 20, 1);
    fs::remove_file(&here).unwrap();
    agent.desire(&[&second]).await;
    let status = agent.until(&second, Phase::Exited).await;
    // Without a status of its own: should it be lost, the job is queued again.
    assert_eq!(status.exit_code, None);
    assert!(!here.exists());
    agent.finish(&second).await;
}

#[tokio::test]
async fn every_node_names_the_files_of_its_ranks() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let script = place.share().join("train.sh");
    fs::write(&script, "echo rank $RANK meets at $MASTER_PORT\n").unwrap();
    let mut job = place
        .job_on(&["n1", "n2"], "")
        .preparing("true")
        .phase(AttemptPhase::Prepare);
    job.node_index = 1;
    let spec = job.spec.as_mut().unwrap();
    spec.custom_toolkit_settings = None;
    spec.py_torch_settings = Some(Box::new(PyTorchSettings {
        python_script_file_path: script.display().to_string(),
        python_interpreter_path: "/bin/bash".to_owned(),
        process_count: 4,
        ..PyTorchSettings::default()
    }));
    let expected = [
        "execution-n2.log",
        "stdout-job_prep-n2.txt",
        "stderr-job_prep-n2.txt",
        "stdout-2.txt",
        "stderr-2.txt",
        "stdout-3.txt",
        "stderr-3.txt",
    ];
    // Readers can wait for them before the port of the ranks is known.
    agent.desire(&[&job]).await;
    let status = agent.until(&job, Phase::Prepared).await;
    assert_eq!(status.files, expected);

    let mut run = job.phase(AttemptPhase::Run);
    run.rendezvous_port = 29_500;
    agent.desire(&[&run]).await;
    let status = agent.until(&run, Phase::Exited).await;
    assert_eq!(status.exit_code, Some(0), "{status:?}");
    assert_eq!(status.files, expected);
    assert_eq!(agent.finish(&run).await.files, expected);
    assert_eq!(place.read("stdout-3.txt"), "rank 3 meets at 29500\n");
}

#[tokio::test]
async fn a_stop_is_graceful() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let ready = place.path().join("ready");
    let job = place.job(&format!(
        "trap 'echo saved; exit 0' TERM; echo x > {}; while :; do sleep 0.02; done",
        ready.display()
    ));
    agent.desire(&[&job]).await;
    until_file(&ready, |text| !text.is_empty()).await;
    agent.until(&job, Phase::Running).await;
    agent.finish(&job).await;
    assert_eq!(place.read("stdout.txt"), "saved\n");
}

#[tokio::test]
async fn an_unknown_attempt_is_stopped_at_once_and_the_next_one_runs() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let job = place.job("true");
    agent
        .desire(&[&job.clone().phase(AttemptPhase::Stop)])
        .await;
    agent.until(&job, Phase::Cleaned).await;
    let mut next = job.clone();
    (next.attempt, next.epoch) = (2, 20);
    agent.desire(&[&next]).await;
    agent.until(&next, Phase::Exited).await;
    agent.finish(&next).await;
}

#[tokio::test]
async fn a_stop_in_the_middle_of_the_preparation_leaves_nothing() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let ready = place.path().join("ready");
    let job = place
        .job("true")
        .preparing(&format!("echo x > {}; exec sleep 1000", ready.display()));
    agent.desire(&[&job]).await;
    until_file(&ready, |text| !text.is_empty()).await;
    let status = agent.finish(&job).await;
    assert!(status.errors.is_empty(), "{status:?}");
    let left = fs::read_dir(place.data().join("jobs")).unwrap().count();
    assert_eq!(left, 0);
}

#[tokio::test]
async fn a_share_that_hangs_ends_the_attempt_and_not_the_agent() {
    let place = Place::new();
    // A helper that never answers, as one in the grip of a dead file server.
    let hung = place.path().join("hung");
    fs::write(&hung, "#!/bin/sh\nexec sleep 1000\n").unwrap();
    fs::set_permissions(&hung, fs::Permissions::from_mode(0o755)).unwrap();
    let mut slow = host(&place);
    slow.share = trainyard_agent::files::job::JobFilesHelper::new(hung, Duration::from_millis(200));
    let mut agent = Agent::start_as(slow, 1 << 30);
    let job = place.job("true");
    agent.desire(&[&job]).await;
    let status = agent.until(&job, Phase::Failed).await;
    assert_eq!(status.errors[0].code, "OutputDirectoryError");
    let error = &status.errors[0];
    assert!(error.message.contains("did not respond"), "{error:?}");
    assert!(error.details.iter().any(|it| it.value == "StorageTimeout"));
    agent.finish(&job).await;
}

#[tokio::test]
async fn old_logs_make_room_for_new_ones() {
    let place = Place::new();
    // Room for one attempt, including its execution log and environment, whose sizes vary.
    let mut agent = Agent::start_as(host(&place), 500_000);
    let mut attempts = Vec::new();
    for attempt in 1..=3 {
        let mut job = place.job("head -c 300000 /dev/urandom");
        (job.attempt, job.epoch) = (attempt, u64::from(attempt) * 10);
        agent.desire(&[&job]).await;
        agent.until(&job, Phase::Exited).await;
        agent.finish(&job).await;
        attempts.push(job);
    }
    agent.desire(&[]).await;
    let spool = |attempt: usize| {
        let job = &attempts[attempt - 1];
        agent.host.dirs.spool_dir(&job.uid, job.attempt)
    };
    let gone = async {
        while spool(1).exists() || spool(2).exists() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(crate::node::PATIENCE, gone)
        .await
        .unwrap();
    assert!(spool(3).join("stdout.txt").exists());
    // What the job wrote to the share can still be found by the record.
    for attempt in &attempts {
        let files = agent.host.observed.files(&key(attempt)).unwrap();
        let logs = files.borrow().directory("stdouterr").cloned();
        assert_eq!(logs, Some(place.stdouterr().into()));
    }
}

#[tokio::test]
async fn what_a_job_leaves_in_its_working_directory_is_kept_and_nothing_else() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let mut job =
        place.job("echo weights > model.pt; mkdir -p .cache/pip empty; echo x > .cache/pip/x");
    job.job_volumes = job.cluster_volumes.clone();
    job.spec.as_mut().unwrap().std_out_err_path_prefix =
        "$AZ_BATCHAI_JOB_MOUNT_ROOT/share".to_owned();
    agent.desire(&[&job]).await;
    agent.until(&job, Phase::Exited).await;
    agent.finish(&job).await;
    let files = agent.host.observed.files(&key(&job)).unwrap();
    let kept = files.borrow().directory("workdir").cloned().unwrap();
    let kept = std::path::PathBuf::from(kept.to_string());
    // Directories on its volumes are found at their sources.
    let logs = files.borrow().directory("stdouterr").cloned();
    assert_eq!(logs, Some(place.stdouterr().into()));
    assert_eq!(
        fs::read_to_string(kept.join("model.pt")).unwrap(),
        "weights\n"
    );
    let mut names: Vec<_> = fs::read_dir(&kept)
        .unwrap()
        .map(|e| e.unwrap().file_name())
        .collect();
    names.sort();
    assert_eq!(names, ["empty", "model.pt"]);
    let log = fs::read_to_string(agent.host.dirs.spool_dir(&job.uid, 1).join("execution.log"));
    let log = log.unwrap();
    assert!(
        log.contains("kept from the working directory: 1 file, "),
        "{log}"
    );

    // A restarted agent still has it; a job without files keeps nothing.
    agent.die().await;
    let host = host(&place);
    let scan = trainyard_agent::attempt::record::scan(&host.dirs).unwrap();
    leftovers::sweep(&host, &scan, None).await;
    assert!(kept.join("model.pt").exists());
    let mut agent = Agent::start_as(host, 1 << 30);
    let mut next = place.job("true");
    (next.attempt, next.epoch) = (2, 20);
    agent.desire(&[&next]).await;
    agent.until(&next, Phase::Exited).await;
    agent.finish(&next).await;
    let files = agent.host.observed.files(&key(&next)).unwrap();
    assert_eq!(files.borrow().directory("workdir"), None);
    assert!(!agent.host.dirs.scratch_dir(&next.uid, 2).exists());
    assert!(kept.join("model.pt").exists());

    // Files above the limit stay until the next job starts.
    let mut large = place.job("head -c 3000000 /dev/zero > large.bin");
    (large.attempt, large.epoch) = (3, 30);
    agent.desire(&[&large]).await;
    agent.until(&large, Phase::Exited).await;
    agent.finish(&large).await;
    agent.desire(&[]).await;
    let larger = agent.host.dirs.scratch_dir(&large.uid, 3);
    assert!(larger.join("large.bin").exists());
    (next.attempt, next.epoch) = (4, 40);
    agent.desire(&[&next]).await;
    agent.until(&next, Phase::Exited).await;
    let gone = async {
        while larger.exists() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(crate::node::PATIENCE, gone)
        .await
        .unwrap();
    assert!(kept.join("model.pt").exists());
    agent.finish(&next).await;
}

#[tokio::test]
async fn a_long_data_directory_leaves_a_job_its_own_tmpdir_with_room_for_sockets() {
    let place = Place::new();
    let host = || {
        let mut host = host(&place);
        host.dirs = Dirs::new(place.path().join("long".repeat(20)));
        host.dirs.prepare().unwrap();
        host.facts.link_dir = link_dir();
        host
    };
    let mut agent = Agent::start_as(host(), 1 << 30);
    let mut job = place.job(
        "python3 -c 'from multiprocessing.connection import Listener; Listener().close()' && \
         echo kept >$TMPDIR/file && echo $TMPDIR $(realpath $TMPDIR)",
    );
    let paths =
        |text: String| -> Vec<PathBuf> { text.split_whitespace().map(Into::into).collect() };
    agent.desire(&[&job]).await;
    let status = agent.until(&job, Phase::Exited).await;
    assert_eq!(status.exit_code, Some(0), "{}", place.read("stderr.txt"));
    let [link, dir] = &paths(place.read("stdout.txt"))[..] else {
        panic!("{}", place.read("stdout.txt"));
    };
    assert_eq!(*dir, agent.host.dirs.scratch_dir(&job.uid, 1).join("tmp"));
    assert!(link.is_symlink());
    agent.finish(&job).await;
    assert!(!link.is_symlink() && !dir.exists());

    // An attempt that began without one gets it from the next agent.
    (job.attempt, job.epoch) = (2, 20);
    agent.desire(&[&job]).await;
    agent.until(&job, Phase::Exited).await;
    let scratch = agent.host.dirs.scratch_dir(&job.uid, 2);
    let temp = JobTemp::of(&scratch, link_dir().as_deref()).unwrap();
    agent.die().await;
    fs::remove_file(temp.path()).unwrap();
    let mut agent = Agent::start_as(host(), 1 << 30);
    agent.desire(&[&job]).await;
    until_file(&temp.path().join("file"), |text| text == "kept\n").await;

    // It also goes with an attempt of which no more than the name is known.
    agent.die().await;
    let host = host();
    leftovers::discard(
        &host,
        &host.dirs.state_dir(&job.uid, 2),
        &trainyard_agent::attempt::record::scan(&host.dirs).unwrap(),
    )
    .await;
    assert!(!temp.path().is_symlink());
}

/// Only root can run tasks as another user.
#[tokio::test]
#[ignore = "needs root"]
async fn tasks_and_their_directories_are_the_users_or_roots_where_it_is_allowed() {
    assert!(nix::unistd::Uid::effective().is_root(), "needs root");
    let place = Place::new();
    // The share belongs to root and lets nobody write: only the mount point's own helper may make
    // directories there.
    for dir in [place.path().to_owned(), place.share()] {
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let user = TaskUser::resolve(None).unwrap();
    let uid = user.credentials.uid;
    assert_ne!(uid, 0, "root is nobody's default");
    let mut other = host(&place);
    other.facts.task_user = user;
    let games = TaskUser::resolve(Some("games")).unwrap().credentials.uid;
    let table = [("alice".to_owned(), "games".to_owned())].into();
    other.facts.owners = JobOwners::open(
        JobUsers::Table(table),
        Default::default(),
        other.dirs.users_file(),
        0,
    );
    let mut agent = Agent::start_as(other, 1 << 30);
    for (client, run_as_root, uid) in [
        ("bob", false, uid),
        ("alice", false, games),
        ("alice", true, 0),
    ] {
        let mut job = place
            .job("id -u; echo x > $AZ_BATCHAI_OUTPUT_MODEL/x; echo y > $AZ_BATCHAI_JOB_TEMP/y")
            .preparing("id -u");
        job.run_as_root = run_as_root;
        job.user = client.to_owned();
        job.uid = format!("{uid:08}-2222-3333-4444-555555555555");
        job.path_segment = format!("segment-{uid}");
        agent.desire(&[&job]).await;
        let status = agent.until(&job, Phase::Exited).await;
        assert_eq!(status.exit_code, Some(0), "{status:?}");
        agent.finish(&job).await;
        let segment = place.share().join(&job.path_segment);
        for name in ["stdout.txt", "stdout-job_prep.txt"] {
            let text = fs::read_to_string(segment.join("stdouterr").join(name)).unwrap();
            assert_eq!(text, format!("{uid}\n"), "{name}");
        }
        for path in ["outputs/models/x", "stdouterr/execution.log"] {
            let metadata = fs::metadata(segment.join(path)).unwrap();
            assert_eq!(metadata.uid(), uid, "{path}");
        }
    }
    assert_eq!(fs::metadata(place.share()).unwrap().uid(), 0);
}

/// Whether the nodes share it depends on where stdouterr lies.
#[tokio::test]
async fn the_shared_directory_is_removed_with_the_attempt_unless_it_is_on_a_volume() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let on_volume = place.share().join("segment/shared-3/met");
    for (attempt, prefix, kept) in [
        (1, "$AZ_BATCHAI_JOB_TEMP", false),
        (2, place.path().to_str().unwrap(), false),
        (3, "$AZ_BATCHAI_MOUNT_ROOT/share", true),
    ] {
        let mut job = place.job_on(&["n1", "n2"], "echo here > $AZ_BATCHAI_SHARED_JOB_TEMP/met");
        (job.attempt, job.epoch) = (attempt, u64::from(attempt) * 10);
        job.spec.as_mut().unwrap().std_out_err_path_prefix = prefix.to_owned();
        agent.desire(&[&job]).await;
        let status = agent.until(&job, Phase::Exited).await;
        assert_eq!(status.exit_code, Some(0), "{status:?}");
        agent.finish(&job).await;
        // Other nodes may still use one on a volume.
        assert_eq!(on_volume.exists(), kept, "{prefix}");
        let beside = place.path().join(format!("segment/shared-{attempt}"));
        assert!(!beside.exists(), "{prefix}");
        let left = fs::read_dir(place.data().join("jobs")).unwrap().count();
        assert_eq!(left, 0, "{prefix}");
    }
}

#[tokio::test]
async fn a_job_that_wants_more_shared_memory_than_the_node_has_is_not_started() {
    let place = Place::new();
    let mut agent = Agent::start(&place);
    let mut job = place.job("echo started");
    job.spec.as_mut().unwrap().container_settings = Some(Box::new(ContainerSettings {
        shm_size: "999999gb".to_owned(),
        ..ContainerSettings::default()
    }));
    agent.desire(&[&job]).await;
    let status = agent.until(&job, Phase::Failed).await;
    let error = &status.errors[0];
    assert!(
        error.message.contains("containerSettings.shmSize"),
        "{}",
        error.message
    );
    agent.finish(&job).await;
    assert_eq!(place.read("stdout.txt"), "");
    agent.die().await;
}
