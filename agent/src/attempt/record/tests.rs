use trainyard_proto::v1::{
    BatchAiError, EnvironmentVariableWithSecretValue, JobSpec, NameValuePair,
};

use super::*;

fn assignment() -> Assignment {
    Assignment {
        job: "workspaces/w/experiments/e/jobs/j".to_owned(),
        uid: "u-1".to_owned(),
        attempt: 2,
        epoch: 7,
        spec: Some(JobSpec {
            secrets: vec![EnvironmentVariableWithSecretValue {
                name: "TOKEN".to_owned(),
                value: "hush".to_owned(),
                ..Default::default()
            }],
            ..JobSpec::default()
        }),
        ..Assignment::default()
    }
}

fn stored(status: &AttemptNodeStatus) -> Status {
    Status {
        missing_files: vec!["a warning".to_owned()],
        phase: status.phase().as_str_name().to_owned(),
        exit_code: status.exit_code,
        exit_signal: status.exit_signal,
        errors: status.errors.iter().map(Problem::from).collect(),
        files: status.files.clone(),
        rendezvous_port: status.rendezvous_port,
        set_port: 7,
        is_listening: true,
        has_reset_output: true,
        failure_time: status.failure_time.as_ref().map(|t| (t.seconds, t.nanos)),
        peak_memory_bytes: status.peak_memory_bytes,
        oom_kills: status.oom_kills,
        preparation_seconds: status.preparation_seconds,
        step_images: status.step_images.clone(),
        image: status.image.as_deref().cloned().unwrap_or_default(),
        metrics: as_texts(&status.metrics),
        run_time: status.run_time.and_then(|time| time.try_into().ok()),
        usage: status
            .usage
            .as_deref()
            .map(encode_usage)
            .unwrap_or_default(),
        steps: encode_steps(&status.steps),
        subtasks: status.subtasks.as_deref().cloned().unwrap_or_default(),
        task_totals: status.task_totals.as_deref().copied().unwrap_or_default(),
        account: status.account.clone(),
        has_write_cache: status.has_write_cache,
    }
}

#[test]
fn an_attempt_is_found_again_without_its_secrets() {
    let root = tempfile::tempdir().unwrap();
    let dirs = Dirs::new(root.path().to_owned());
    let dir = dirs.state_dir("u-1", 2);
    begin(&dir, &assignment()).unwrap();
    let status = AttemptNodeStatus {
        missing_files: vec!["a warning".to_owned()],
        // Exhaustive: a new field must be stored in the record, or left out on purpose.
        phase: AttemptNodePhase::Exited.into(),
        exit_code: Some(3),
        exit_signal: 9,
        has_write_cache: true,
        account: "ann".to_owned(),
        errors: vec![BatchAiError {
            code: "JobFailed".to_owned(),
            message: "no".to_owned(),
            details: vec![NameValuePair {
                name: "a".to_owned(),
                value: "b".to_owned(),
            }],
        }],
        files: vec!["stdout.txt".to_owned()],
        rendezvous_port: 5,
        set_port: 7,
        is_listening: true,
        has_reset_output: true,
        failure_time: Some(Timestamp {
            seconds: 1,
            nanos: 2,
        }),
        peak_memory_bytes: 7,
        oom_kills: 2,
        steps: vec![trainyard_proto::v1::Step {
            number: 4,
            ..Default::default()
        }],
        gpus_idle_seconds: 0,
        idle_gpu_count: 0,
        standby: false,
        task_totals: Some(Box::new(trainyard_proto::v1::TaskTotals {
            script: Some(Default::default()),
            ..Default::default()
        })),
        subtasks: Some(Box::new(Subtasks {
            last_run_step: Some(4),
            ..Subtasks::default()
        })),
        usage: Some(Box::new(trainyard_proto::v1::AttemptNodeUsage {
            checkpoint_seconds: 3,
            ..Default::default()
        })),
        run_time: Duration::from_millis(1_500).try_into().ok(),
        time_limit_reached: None,
        time_limit_seconds: None,
        preparation_seconds: 3,
        step_images: vec![ImageVersion::default()],
        image: Some(Box::new(ImageVersion {
            name: "r.example/x".to_owned(),
            ..ImageVersion::default()
        })),
        metrics: vec![PrintedMetric {
            name: "loss".to_owned(),
            last: f64::INFINITY,
            last_is_nan: true,
            lowest: 1e-9,
            highest: 3.0,
            ..Default::default()
        }],
    };
    let progress = Progress {
        boot_id: "b".to_owned(),
        launched: true,
        status: stored(&status),
        ..Progress::default()
    };
    store(&dir, &progress).unwrap();

    let Scan {
        found, unreadable, ..
    } = scan(&dirs).unwrap();
    assert!(unreadable.is_empty());
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].progress, progress);
    assert_eq!(found[0].progress.status.to_proto(), status);
    assert_eq!(found[0].assignment.epoch, 7);
    let bytes = fs::read(dir.join(ASSIGNMENT)).unwrap();
    assert!(!bytes.windows(4).any(|w| w == b"hush"));

    for files in [0, 1_000, 3] {
        let mut progress = progress.clone();
        progress.closed_files = vec!["stdout.txt".to_owned(); files];
        store(&dir, &progress).unwrap();
        assert_eq!(read(&dir).unwrap().progress, progress, "{files} files");
    }
}

#[test]
fn damaged_and_misplaced_records_are_told_apart() {
    let root = tempfile::tempdir().unwrap();
    let dirs = Dirs::new(root.path().to_owned());
    begin(&dirs.state_dir("u-1", 2), &assignment()).unwrap();
    let copy = dirs.state_dir("other", 2);
    begin(&copy, &assignment()).unwrap();
    store(&copy, &Progress::default()).unwrap();
    let theirs = dirs.attempts().join("run-1");
    fs::create_dir(&theirs).unwrap();
    fs::write(theirs.join("results"), "").unwrap();
    let mut scanned = scan(&dirs).unwrap();
    assert!(scanned.found.is_empty());
    assert_eq!(scanned.unreadable.len(), 1);
    scanned.foreign.sort();
    assert_eq!(scanned.foreign, [copy, theirs.clone()]);
    let refused = begin(&theirs, &assignment()).unwrap_err();
    assert!(
        refused.to_string().contains("move them elsewhere"),
        "{refused}"
    );
    assert!(theirs.join("results").exists());
    let nothing = scan(&Dirs::new(root.path().join("nothing"))).unwrap();
    assert!(nothing.found.is_empty());
}

#[test]
fn an_attempt_from_before_the_released_agent_stays_outdated_when_it_is_stored_again() {
    let root = tempfile::tempdir().unwrap();
    let dir = Dirs::new(root.path().to_owned()).state_dir("u-1", 2);
    begin(&dir, &assignment()).unwrap();
    let is_outdated = |fields: &str| {
        let record = format!(
            r#"{{"boot_id": "b", "prepared": true, "launched": true, "log_on_share": false,
            "closed_files": [], "directories": [], {fields}
            "status": {{"phase": "", "errors": [], "files": [], "rendezvous_port": 0}}}}"#
        );
        fs::write(dir.join(PROGRESS), record).unwrap();
        store(&dir, &read(&dir).unwrap().progress).unwrap();
        read(&dir).unwrap().progress.is_outdated
    };
    let released = |mounts: bool, named: bool| {
        format!(
            r#""has_earlier_files": false,
            "private": {{"shm": true, "tmp": true, "mounts": {mounts}, "named_mounts": {named}}},"#
        )
    };
    assert!(is_outdated(""));
    assert!(is_outdated(&released(true, false)), "adopted by 0.2.0");
    assert!(!is_outdated(&released(true, true)));
    assert!(!is_outdated(&released(false, false)));
}
