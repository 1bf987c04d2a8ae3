//! The shim with Slurm tasks: their start, their output files, and their signals.

use std::time::Duration;

use nix::sys::stat::Mode;
use trainyard_agent::process::shim::{self, ExitReason, SlurmTask, StreamFiles};

use super::shim::{Scene, lease, until, wait};

/// A task of a step that runs these words in the directory `work`.
fn scene(words: &[&[u8]], change: impl FnOnce(&mut SlurmTask)) -> Scene {
    let mut scene = Scene::new("");
    let directory = scene.path("work").into_os_string().into_encoded_bytes();
    let mut task = SlurmTask {
        argv: words.iter().map(|word| word.to_vec()).collect(),
        directory: directory.clone(),
        files: StreamFiles {
            directory,
            ..StreamFiles::default()
        },
        ..SlurmTask::default()
    };
    change(&mut task);
    scene.spec.slurm = Some(Box::new(task));
    (scene.spec.stdout.share, scene.spec.stderr.share) = (None, None);
    scene
}

pub(super) fn bash(command: &str, change: impl FnOnce(&mut SlurmTask)) -> Scene {
    scene(&[b"bash", b"-c", command.as_bytes()], change)
}

fn to_file(task: &mut SlurmTask) {
    task.files.stdout = Some("logs/out".into());
    task.files.stderr = task.files.stdout.clone();
}

#[tokio::test]
async fn bytes_arrive_unchanged_and_one_file_keeps_the_order_of_both_streams() {
    let command = br#"printf %s "$0$ODD$SECRET"; echo 1 >&2; echo 2; echo 3 >/dev/stderr; cat; echo 5 >>logs/out"#;
    let scene = scene(&[b"bash", b"-c", command, b"\xfe"], |task| {
        task.is_script = true;
        task.environment = vec![b"ODD=\xff$A\n".to_vec(), b"SECRET=replaced".to_vec()];
        task.files.stdin = Some("input".into());
        to_file(task);
    });
    std::fs::write(scene.path("work/input"), "4\n").unwrap();
    let record = wait(&mut scene.spawn().await).await;
    assert_eq!((record.exit_code, record.share_error), (0, None));
    let expected = b"\xfe\xff$A\ns3cret1\n2\n3\n4\n";
    let spool = std::fs::read(scene.path("spool/stdout.txt")).unwrap();
    assert_eq!(spool, expected);
    let mut file = std::fs::read(scene.path("work/logs/out")).unwrap();
    let other_writer = file.windows(2).position(|it| it == b"5\n").unwrap();
    file.drain(other_writer..other_writer + 2);
    assert_eq!(file, expected);
}

#[tokio::test]
async fn secrets_are_masked_in_logs_and_in_no_other_output() {
    // Each part must reach the log before the next one is printed.
    let command = "await() { until grep -q \"$1\" ../spool/stdout.txt; do sleep 0.02; done; }
        printf '50%% steps'; await steps; printf ' a=s3cr'; await a=; printf 'et b=s3c'";
    let mut step = bash(command, to_file);
    let log = step.path("spool/stdout.txt");
    step.spec.slurm.as_mut().unwrap().files.logs[0] = Some(log);
    step.spec.stdout.spool = step.path("spool/step");
    let script = bash(command, |task| {
        task.is_script = true;
        to_file(task);
    });
    let (masked, plain) = ("50% steps a=*** b=s3c", "50% steps a=s3cret b=s3c");
    for (mut scene, files) in [
        (Scene::new(command), &[("share/stdout.txt", masked)][..]),
        (
            script,
            &[("spool/stdout.txt", masked), ("work/logs/out", plain)],
        ),
        (
            step,
            &[("spool/stdout.txt", masked), ("work/logs/out", plain)],
        ),
        (bash(command, |_| {}), &[("spool/stdout.txt", plain)]),
    ] {
        scene.spec.masked = vec!["s3cret".to_owned()];
        assert_eq!(scene.run().await.exit_code, 0);
        for (file, expected) in files {
            assert_eq!(scene.read(file), *expected, "{file}");
        }
    }
}

#[tokio::test]
async fn the_tasks_of_a_step_truncate_their_common_file_once() {
    let mut scene = bash("echo new", to_file);
    std::fs::create_dir(scene.path("work/logs")).unwrap();
    std::fs::write(scene.path("work/logs/out"), "old\n").unwrap();
    scene.spec.slurm.as_mut().unwrap().files.truncated = Some(scene.path("truncated"));
    for task in ["first", "second"] {
        scene.spec.dir = scene.path(task);
        wait(&mut scene.spawn().await).await;
    }
    assert_eq!(scene.read("work/logs/out"), "new\nnew\n");
}

#[tokio::test]
async fn a_background_process_does_not_keep_a_task_alive() {
    let scene = bash("sleep 600 & exit 3", |_| {});
    assert_eq!(wait(&mut scene.spawn().await).await.exit_code, 3);
}

#[tokio::test]
async fn a_task_that_cannot_start_has_a_reason() {
    let missing_directory = bash("true", |task| {
        task.files.directory.extend(b"/missing");
        to_file(task);
    });
    let directory_as_output = bash("true", |task| task.files.stdout = Some(".".into()));
    let cases = [
        (scene(&[b"no-such-program"], |_| {}), 2, "no-such-program"),
        (scene(&[b"/etc/passwd"], |_| {}), 13, "Permission denied"),
        (missing_directory, 1, "working directory"),
        (directory_as_output, 1, "output file"),
    ];
    for (scene, code, words) in cases {
        let record = wait(&mut scene.spawn().await).await;
        assert_eq!(
            (record.reason, record.exit_code),
            (ExitReason::NotStarted, code)
        );
        assert!(record.message.contains(words), "{}", record.message);
    }
}

#[tokio::test]
async fn an_output_file_that_hangs_blocks_neither_the_agent_nor_the_lease() {
    let mut scene = bash("touch ran", |task| task.files.stdout = Some("fifo".into()));
    nix::unistd::mkfifo(&scene.path("work/fifo"), Mode::S_IRWXU).unwrap();
    scene.spec.copy_deadline_ms = 100;
    lease(&mut scene, Duration::from_secs(1));
    // On a busy host the lease may expire before the start.
    if let Ok(mut handle) = shim::spawn(
        std::path::Path::new(env!("CARGO_BIN_EXE_trainyard-agent")),
        &scene.spec,
    )
    .await
    {
        wait(&mut handle).await;
    }
    let record = shim::read_exit(&scene.spec.dir).unwrap().unwrap();
    assert_eq!(record.reason, ExitReason::Lease);
    assert!(!scene.path("work/ran").exists());
}

#[tokio::test]
async fn a_numbered_signal_is_delivered_once_and_a_stop_keeps_its_grace_period() {
    let command = "trap 'echo usr1' USR1; trap 'echo usr2' USR2; trap 'echo term' TERM; echo 1 >ready; while :; do sleep 0.05; done";
    let mut scene = bash(command, |_| {});
    scene.spec.stop_grace_ms = 60_000;
    let mut handle = scene.spawn().await;
    scene.number("work/ready").await;
    let control = handle.control();
    let send = |number, signal, unless_stopping| {
        shim::send_signal(&scene.spec.dir, number, signal, unless_stopping).unwrap();
        control.reload_signals();
    };
    let shows = async |text| until(|| (scene.read("spool/stdout.txt") == text).then_some(())).await;
    send(1, libc::SIGUSR1, false);
    shows("usr1\n").await;
    send(1, libc::SIGUSR1, false);
    control.stop();
    shows("usr1\nterm\n").await;
    send(2, libc::SIGKILL, true);
    send(3, libc::SIGUSR2, false);
    shows("usr1\nterm\nusr2\n").await;
    send(4, libc::SIGKILL, false);
    assert_eq!(wait(&mut handle).await.signal, Some(libc::SIGKILL));
}
