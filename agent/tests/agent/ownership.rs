//! What is in the data directory and not the agent's: files, file systems, links.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Output;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use trainyard_agent::attempt::record;
use trainyard_agent::daemon::leftovers;
use trainyard_agent::process::shim::{self, Adopted};
use trainyard_agent::storage::volumes::mounts_below;
use trainyard_proto::v1::AttemptNodePhase as Phase;

use crate::daemon::{Daemon, configure, phase, view};
use crate::node::{Agent, Change, PROGRAM, Place, host};
use crate::scheduler::{Manner, Scheduler};

/// Mounts that go with the test, also when it fails.
pub(super) struct Mounts(PathBuf);

impl Mounts {
    /// Panics if the test is not permitted to mount.
    pub(super) fn below(place: &Place) -> Mounts {
        let probe = place.path().join("probe");
        fs::create_dir(&probe).unwrap();
        let mounts = Mounts(place.path().to_owned());
        tmpfs(&probe).expect("needs permission to mount");
        umount2(&probe, MntFlags::empty()).unwrap();
        mounts
    }
}

impl Drop for Mounts {
    fn drop(&mut self) {
        for mounted in mounts_below(&self.0).unwrap_or_default() {
            let _ = umount2(&mounted, MntFlags::MNT_DETACH);
        }
    }
}

/// Mounts an empty file system that has what such a one has.
pub(super) fn tmpfs(target: &Path) -> Option<()> {
    fs::create_dir_all(target).unwrap();
    let (kind, none) = (Some("tmpfs"), None::<&str>);
    mount(kind, target, kind, MsFlags::empty(), none).ok()?;
    fs::create_dir(target.join("lost+found")).unwrap();
    Some(())
}

/// Mounts what a program of this user would serve, and ends that program.
pub(super) fn fuse(target: &Path, user: u32) {
    fs::create_dir(target).unwrap();
    if let Ok(program) = File::options().read(true).write(true).open("/dev/fuse") {
        let fd = program.as_raw_fd();
        let options = format!("fd={fd},rootmode=40000,user_id={user},group_id=0");
        let (kind, flags) = (Some("fuse"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV);
        mount(kind, target, kind, flags, Some(options.as_str())).unwrap();
    }
}

/// Every path below a directory.
fn tree(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut left = vec![dir.to_owned()];
    while let Some(dir) = left.pop() {
        for entry in fs::read_dir(dir).unwrap() {
            let entry = entry.unwrap();
            if entry.file_type().unwrap().is_dir() {
                left.push(entry.path());
            }
            found.push(entry.path());
        }
    }
    found.sort();
    found
}

async fn program(place: &Place, command: &str) -> Output {
    let mut program = tokio::process::Command::new(PROGRAM);
    program
        .args([command, "--scheduler", "127.0.0.1:1", "--config"])
        .arg(place.path().join("agent.toml"))
        .kill_on_drop(true);
    // An agent that is not refused keeps running.
    let output = tokio::time::timeout(crate::node::PATIENCE, program.output()).await;
    output.expect("it was not refused").unwrap()
}

#[tokio::test]
async fn a_directory_with_files_of_others_is_refused_and_stays_as_it_is() {
    let place = Place::new();
    configure(&place);
    for file in ["jobs/alice/thesis", "attempts/2026/results"] {
        let file = place.data().join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "years of work").unwrap();
    }
    let before = tree(&place.data());
    for command in ["run", "check-config"] {
        let output = program(&place, command).await;
        let message = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{message}");
        let data = place.data().display().to_string();
        for wanted in [
            format!("data_dir: {data} contains attempts/2026, which no agent created"),
            format!("choose an empty directory, such as {data}/trainyard-agent"),
        ] {
            assert!(message.contains(&wanted), "{message}");
        }
    }
    assert_eq!(tree(&place.data()), before);
}

#[tokio::test]
async fn jobs_survive_in_a_directory_without_the_note_of_its_owner() {
    let place = Place::new();
    let authority = configure(&place);
    let mut scheduler = Scheduler::start(&authority, 1, Manner::default()).await;
    let daemon = Daemon::start(&place, &scheduler).await;
    scheduler.hello().await;
    let go = place.path().join("go");
    nix::unistd::mkfifo(&go, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let job = place.job(&format!("cat {}; exit 7", go.display()));
    scheduler.desired.send_replace(view(1, &job));
    phase(&mut scheduler, Phase::Running).await;
    daemon.end(nix::sys::signal::Signal::SIGTERM).await;
    fs::remove_file(place.data().join("owner")).unwrap();
    fs::create_dir(place.data().join("lost+found")).unwrap();

    let daemon = Daemon::start(&place, &scheduler).await;
    let found = scheduler.hello().await.observed.unwrap().attempts;
    assert_eq!(found[0].status.as_ref().unwrap().phase(), Phase::Running);
    let volume = place.data().join("mounts/w/c/share");
    assert!(volume.is_symlink());
    tokio::task::spawn_blocking(move || fs::write(&go, "").unwrap())
        .await
        .unwrap();
    phase(&mut scheduler, Phase::Exited).await;
    let stop = job.phase(trainyard_proto::v1::AttemptPhase::Stop);
    scheduler.desired.send_replace(view(2, &stop));
    phase(&mut scheduler, Phase::Cleaned).await;
    assert!(!volume.is_symlink());
    assert_eq!(
        fs::read_to_string(place.data().join("owner")).unwrap(),
        "trainyard-agent n1\n"
    );
    daemon.end(nix::sys::signal::Signal::SIGTERM).await;
}

#[tokio::test]
async fn an_outdated_task_prevents_the_start_until_it_ends_and_its_result_counts() {
    let place = Place::new();
    let authority = configure(&place);
    let mut scheduler = Scheduler::start(&authority, 1, Manner::default()).await;
    let daemon = Daemon::start(&place, &scheduler).await;
    scheduler.hello().await;
    let go = place.path().join("go");
    nix::unistd::mkfifo(&go, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let job = place.job(&format!("cat {}", go.display()));
    scheduler.desired.send_replace(view(1, &job));
    phase(&mut scheduler, Phase::Running).await;
    daemon.end(nix::sys::signal::Signal::SIGTERM).await;
    let mut attempts = fs::read_dir(place.data().join("attempts")).unwrap();
    let dir = attempts.next().unwrap().unwrap().path();
    let record = fs::read_to_string(dir.join("attempt.json")).unwrap();
    let record = record.replace(r#""has_earlier_files":false,"#, "");
    fs::write(dir.join("attempt.json"), record).unwrap();

    let before = tree(&place.data());
    let output = program(&place, "run").await;
    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{message}");
    assert!(message.contains(&job.job), "{message}");
    assert_eq!(tree(&place.data()), before);

    tokio::task::spawn_blocking(move || fs::write(&go, "").unwrap())
        .await
        .unwrap();
    for task in fs::read_dir(dir.join("tasks")).unwrap() {
        if let Adopted::Running(mut task) = shim::adopt(&task.unwrap().path()).await.unwrap() {
            task.wait().await.unwrap();
        }
    }
    let daemon = Daemon::start(&place, &scheduler).await;
    let found = scheduler.hello().await.observed.unwrap().attempts;
    if found[0].status.as_ref().unwrap().phase() != Phase::Exited {
        phase(&mut scheduler, Phase::Exited).await;
    }
    let stop = job.phase(trainyard_proto::v1::AttemptPhase::Stop);
    scheduler.desired.send_replace(view(2, &stop));
    phase(&mut scheduler, Phase::Cleaned).await;
    let status = record::read(&dir).unwrap().progress.status;
    assert_eq!((status.exit_code, status.errors), (Some(0), Vec::new()));
    daemon.end(nix::sys::signal::Signal::SIGTERM).await;
}

#[tokio::test]
#[ignore = "needs permission to mount"]
async fn the_agent_works_on_file_systems_that_an_administrator_mounted() {
    let place = Place::new();
    let _mounts = Mounts::below(&place);
    tmpfs(&place.data()).unwrap();
    tmpfs(&place.data().join("jobs")).unwrap();
    let mounted = mounts_below(&place.data()).unwrap();
    assert_eq!(mounted.len(), 2);
    let authority = configure(&place);
    let mut scheduler = Scheduler::start(&authority, 1, Manner::default()).await;
    for revision in [1, 3] {
        let daemon = Daemon::start(&place, &scheduler).await;
        scheduler.hello().await;
        let mut job = place.job("echo >$AZ_BATCHAI_JOB_TEMP/file");
        job.attempt = revision;
        job.epoch = u64::from(revision);
        scheduler
            .desired
            .send_replace(view(u64::from(revision), &job));
        phase(&mut scheduler, Phase::Exited).await;
        let stop = job.phase(trainyard_proto::v1::AttemptPhase::Stop);
        scheduler
            .desired
            .send_replace(view(u64::from(revision) + 1, &stop));
        phase(&mut scheduler, Phase::Cleaned).await;
        daemon.end(nix::sys::signal::Signal::SIGTERM).await;
        assert_eq!(mounts_below(&place.data()).unwrap(), mounted);
    }
    let left = fs::read_dir(place.data().join("jobs")).unwrap();
    let mut left: Vec<_> = left.map(|entry| entry.unwrap().file_name()).collect();
    // The agent was stopped at once, and may have left a deletion to the next.
    left.retain(|name| !name.to_string_lossy().starts_with(".trainyard-trash-"));
    left.sort();
    // What the jobs left is kept.
    assert_eq!(left, ["111111112222-1", "111111112222-3", "lost+found"]);
}

#[tokio::test]
#[ignore = "needs permission to mount"]
async fn what_somebody_put_into_the_directories_of_a_job_outlives_it() {
    let place = Place::new();
    let _mounts = Mounts::below(&place);
    let theirs = place.path().join("theirs");
    fs::create_dir(&theirs).unwrap();
    fs::write(theirs.join("file"), "kept").unwrap();
    let mut agent = Agent::start(&place);
    let job = place.job("exec sleep 1000");
    agent.desire(&[&job]).await;
    agent.until(&job, Phase::Running).await;
    let scratch = agent.host.dirs.scratch_dir(&job.uid, job.attempt);
    let state = agent.host.dirs.state_dir(&job.uid, job.attempt);
    for dir in [scratch.join("deep/er"), state.join("tasks/theirs")] {
        fs::create_dir_all(&dir).unwrap();
        let (source, none) = (Some(&theirs), None::<&str>);
        mount(source, &dir, none, MsFlags::MS_BIND, none).unwrap();
    }
    std::os::unix::fs::symlink(&theirs, scratch.join("shared/link")).unwrap();
    let own = nix::unistd::Uid::effective().as_raw();
    fuse(&scratch.join("deep/fuse"), own + 1);
    let mounted = mounts_below(&place.data()).unwrap();
    // What the job's user mounted goes with the job, whose end ended its program.
    fuse(&scratch.join("own"), own);
    agent.finish(&job).await;
    agent.die().await;

    assert_eq!(mounts_below(&place.data()).unwrap(), mounted);
    assert_eq!(fs::read_to_string(theirs.join("file")).unwrap(), "kept");
    let left = fs::read_dir(&scratch).unwrap();
    let left: Vec<_> = left.map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left, ["deep"]);
    let log = agent_log(&place, &job.uid);
    assert!(
        log.contains("deep/er was not removed because it contains a mount"),
        "{log}"
    );

    // The next agent removes the rest, once nothing is mounted there.
    let host = host(&place);
    for mounted in mounts_below(&scratch).unwrap() {
        umount2(&mounted, MntFlags::empty()).unwrap();
    }
    leftovers::sweep(&host, &record::scan(&host.dirs).unwrap(), None).await;
    assert!(!scratch.exists());
}

fn agent_log(place: &Place, uid: &str) -> String {
    let log = place.data().join(format!("spool/{uid}-1/execution.log"));
    fs::read_to_string(log).unwrap()
}

#[tokio::test]
#[ignore = "needs permission to mount"]
async fn what_comes_into_the_directory_later_is_left_alone() {
    let place = Place::new();
    let host = host(&place);
    let _mounts = Mounts::below(&place);
    for file in [
        "jobs/alice/thesis",
        "attempts/2026/results",
        "attempts/run-1/tasks/x/pid",
        "containers/alice/file",
        "setup/notes",
    ] {
        let file = place.data().join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "").unwrap();
    }
    tmpfs(&place.data().join("mounts/w/c/theirs")).unwrap();
    let before = tree(&place.data());
    let scan = record::scan(&host.dirs).unwrap();
    assert!(scan.unreadable.is_empty());
    leftovers::sweep(&host, &scan, None).await;
    assert_eq!(tree(&place.data()), before);
}
