//! The shim's copy of a task's output on the share, which may hang or refuse.

use std::time::{Duration, Instant};

use crate::shim::{Scene, until, wait};

#[tokio::test]
async fn ten_megabytes_reach_the_share_complete() {
    let scene = Scene::new("seq 1 1400000; seq 1 1400000 >&2");
    let record = scene.run().await;
    assert_eq!((record.exit_code, record.share_error), (0, None));
    let spool = std::fs::read(scene.path("spool/stdout.txt")).unwrap();
    assert!(spool.len() > 10_000_000);
    for name in ["stdout.txt", "stderr.txt"] {
        assert!(
            std::fs::read(scene.path("share").join(name)).unwrap() == spool,
            "{name} differs"
        );
    }
}

#[tokio::test]
async fn the_share_follows_while_the_task_runs() {
    let scene = Scene::new("echo first; while [ ! -e go ]; do sleep 0.02; done; echo second");
    let mut handle = scene.spawn().await;
    let share = scene.path("share/stdout.txt");
    until(|| {
        std::fs::read_to_string(&share)
            .ok()
            .filter(|text| text == "first\n")
    })
    .await;
    std::fs::write(scene.path("work/go"), "").unwrap();
    wait(&mut handle).await;
    assert_eq!(scene.read("share/stdout.txt"), "first\nsecond\n");
}

#[tokio::test]
async fn a_share_that_hangs_delays_only_the_record_and_only_to_its_deadline() {
    // The copier is the shim's other child. Stopped, it is as silent as on a server that does not
    // answer.
    let mut scene = Scene::new(
        "until [ -e ../share/stderr.txt ]; do sleep 0.01; done; \
         for p in $(grep -lx \"PPid:.$PPID\" /proc/[0-9]*/status 2>/dev/null | cut -d/ -f3); do [ $p = $$ ] || kill -STOP $p; done; \
         seq 1 100000; date +%s%N > ended; exit 5",
    );
    scene.spec.copy_deadline_ms = 500;
    let start = Instant::now();
    let record = scene.run().await;
    assert_eq!(record.exit_code, 5);
    assert!(
        record
            .share_error
            .unwrap()
            .contains("did not accept the last bytes within 500 ms")
    );
    assert!(start.elapsed() < Duration::from_secs(4));
    assert_eq!(scene.read("spool/stdout.txt").lines().count(), 100_000);
}

#[tokio::test]
async fn a_share_that_refuses_is_reported_and_the_spool_has_everything() {
    let scene = Scene::new("echo kept");
    std::fs::remove_dir(scene.path("share")).unwrap();
    let record = scene.run().await;
    assert_eq!(record.exit_code, 0);
    assert!(
        record
            .share_error
            .unwrap()
            .contains("share/stdout.txt: No such file")
    );
    assert_eq!(scene.read("spool/stdout.txt"), "kept\n");
}

#[tokio::test]
async fn a_later_attempt_keeps_the_earlier_ones_files() {
    let mut scene = Scene::new("echo new");
    scene.spec.attempt = 3;
    std::fs::write(scene.path("share/stdout.txt"), "old\n").unwrap();
    scene.run().await;
    assert_eq!(scene.read("share/stdout.txt"), "new\n");
    assert_eq!(scene.read("share/stdout.txt.attempt-2"), "old\n");
}

#[tokio::test]
async fn a_task_of_any_user_can_open_its_streams_again() {
    for is_other in [false, true] {
        let mut scene =
            Scene::new("echo a; echo b >/dev/stdout; echo c >&2; echo d | tee /dev/stderr");
        if is_other && scene.spec.user.uid == 0 {
            scene.spec.user.uid = 65_534;
        }
        assert_eq!(scene.run().await.exit_code, 0);
        assert_eq!(scene.read("share/stdout.txt"), "a\nb\nd\n");
        assert_eq!(scene.read("share/stderr.txt"), "c\nd\n");
    }
}

#[tokio::test]
async fn a_filter_writes_its_last_lines_although_a_background_process_holds_its_input() {
    let scene = Scene::new(
        "exec > >(: >started; sleep 0.5; sort); sleep 200 & until [ -e started ]; do sleep 0.01; done; echo b; echo a; exit 3",
    );
    assert_eq!(scene.run().await.exit_code, 3);
    assert_eq!(scene.read("share/stdout.txt"), "a\nb\n");
}

#[tokio::test]
async fn a_filter_that_never_ends_is_killed() {
    let scene =
        Scene::new("exec > >(: >started; sleep 200); until [ -e started ]; do sleep 0.01; done");
    let record = scene.run().await;
    assert_eq!((record.exit_code, record.leftover.len()), (0, 0));
    let stderr = scene.read("share/stderr.txt");
    assert!(stderr.contains("output may be missing"), "{stderr}");
}

#[tokio::test]
async fn a_task_gets_no_file_that_the_agent_inherited() {
    let file = tempfile::NamedTempFile::with_suffix("inherited").unwrap();
    let _inherited = nix::unistd::dup(&file).unwrap();
    let scene = Scene::new("ls -l /proc/self/fd");
    scene.run().await;
    let files = scene.read("share/stdout.txt");
    assert!(
        files.contains("pipe:") && !files.contains("inherited"),
        "{files}"
    );
}
