//! Prolog, epilog and required mounts: a failure there is the node's.

use std::fs;
use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::Signal;
use trainyard_agent::config::HookConfig;
use trainyard_agent::node::hooks::{self, Hooks};
use trainyard_agent::process::helper::Helper;
use trainyard_proto::v1::{Assignment, AttemptNodePhase as Phase, AttemptPhase, NodeCondition};

use crate::daemon::{Daemon, configure, phase, view};
use crate::node::{Agent, Change, PROGRAM, Place, host, until_file};
use crate::ownership::{Mounts, tmpfs};
use crate::scheduler::{Manner, Scheduler};

/// A hook that runs in the test's directory.
fn script(place: &Place, text: &str) -> Vec<String> {
    let text = format!("cd {}; {text}", place.path().display());
    vec!["/bin/sh".to_owned(), "-c".to_owned(), text]
}

/// Hooks that write their names into `trace`, and then do more.
fn traced(place: &Place, prolog: &str, epilog: &str) -> HookConfig {
    let hook = |more| script(place, &format!("echo $TRAINYARD_HOOK >>trace; {more}"));
    HookConfig {
        prolog: hook(prolog),
        epilog: hook(epilog),
        ..HookConfig::default()
    }
}

fn job(place: &Place, attempt: u32) -> Assignment {
    Assignment {
        attempt,
        epoch: u64::from(attempt),
        ..place.job(&format!("echo job >>{}/trace", place.path().display()))
    }
}

fn read(place: &Place, name: &str) -> String {
    fs::read_to_string(place.path().join(name)).unwrap_or_default()
}

fn start(place: &Place, config: HookConfig) -> Agent {
    let mut host = host(place);
    host.hooks = Hooks::new(config);
    let agent = Agent::start_as(host, 1 << 30);
    hooks::start(&agent.host);
    agent
}

async fn succeeds(agent: &mut Agent, job: &Assignment) {
    agent.desire(&[job]).await;
    agent.until(job, Phase::Exited).await;
    let status = agent.finish(job).await;
    assert_eq!((status.exit_code, status.errors), (Some(0), Vec::new()));
}

/// The message of the `NodeError` with which the attempt ends.
async fn refused(agent: &mut Agent, job: &Assignment) -> String {
    agent.desire(&[job]).await;
    agent.until(job, Phase::Failed).await;
    let error = agent.finish(job).await.errors.remove(0);
    assert_eq!(error.code, "NodeError", "{error:?}");
    error.message
}

async fn condition(agent: &Agent) -> NodeCondition {
    agent.until_observed(|it| it.conditions().pop()).await
}

/// Reloads, so that the test need not wait for the next periodic check.
async fn recovers(agent: &Agent, config: HookConfig) {
    agent.host.hooks.reload(config);
    agent
        .until_observed(|it| it.conditions().is_empty().then_some(()))
        .await;
}

#[tokio::test]
async fn hooks_run_around_a_job_with_only_their_own_variables() {
    let place = Place::new();
    // Neither much output nor a process that keeps the pipe open holds a hook up.
    let prolog = "env >env; head -c 1000000 /dev/zero; sleep 3 &";
    let mut agent = start(&place, traced(&place, prolog, ""));
    let mut job = job(&place, 1);
    job.user = "ann".to_owned();
    job.nodes[0].gpus = vec![1, 3];
    succeeds(&mut agent, &job).await;
    assert_eq!(read(&place, "trace"), "prolog\njob\nepilog\n");
    let (env, account) = (read(&place, "env"), &agent.host.facts.task_user);
    let shell = ["PATH=", "LC_ALL=", "PWD=", "OLDPWD=", "SHLVL=", "_="];
    let mut env: Vec<&str> = env.lines().collect();
    env.retain(|line| !shell.iter().any(|name| line.starts_with(name)));
    env.sort_unstable();
    let expected = [
        &format!("TRAINYARD_ACCOUNT={}", account.name),
        &format!("TRAINYARD_ACCOUNT_UID={}", account.credentials.uid),
        "TRAINYARD_ATTEMPT=1",
        "TRAINYARD_GPUS=1,3",
        "TRAINYARD_HOOK=prolog",
        &format!("TRAINYARD_JOB={}", job.job),
        &format!("TRAINYARD_JOB_UUID={}", job.uid),
        "TRAINYARD_NODE=n1",
        "TRAINYARD_USER=ann",
    ];
    assert_eq!(env, expected);
    let log = place.read("execution.log");
    assert!(log.contains("prolog: succeeded") && log.contains("epilog: succeeded"));
    assert_eq!(fs::read_dir(place.data().join("hooks")).unwrap().count(), 0);
}

#[tokio::test]
async fn a_failed_prolog_is_a_node_error_and_the_epilog_still_runs() {
    let place = Place::new();
    let mut agent = start(&place, traced(&place, "echo hush; exit 3", ""));
    let message = refused(&mut agent, &job(&place, 1)).await;
    assert_eq!(
        message,
        "nodes/n1: the prolog failed: /bin/sh exited with status 3; see the agent's log."
    );
    assert_eq!(read(&place, "trace"), "prolog\nepilog\n");

    agent.host.hooks.reload(HookConfig {
        deadline: Duration::from_secs(1),
        epilog: Vec::new(),
        ..traced(&place, "(setsid sleep 100 & echo $! >pid); sleep 100", "")
    });
    let message = refused(&mut agent, &job(&place, 2)).await;
    assert!(message.contains("was killed after 1 s"), "{message}");
    let stat = format!("/proc/{}/stat", read(&place, "pid").trim());
    until_file(stat.as_ref(), |it| it.is_empty() || it.contains(") Z ")).await;

    agent.host.hooks.reload(HookConfig {
        prolog: vec!["/no/such".to_owned()],
        ..HookConfig::default()
    });
    let message = refused(&mut agent, &job(&place, 3)).await;
    assert!(message.contains("/no/such cannot be run"), "{message}");
}

#[tokio::test]
async fn a_prolog_does_not_use_up_the_time_limit() {
    let place = Place::new();
    let mut agent = start(&place, traced(&place, "sleep 100", ""));
    let mut job = job(&place, 1);
    let constraints = job
        .spec
        .as_mut()
        .unwrap()
        .constraints
        .get_or_insert_default();
    constraints.max_wall_clock_time = Duration::from_secs(2).try_into().ok();
    agent.desire(&[&job]).await;
    let error = agent.until(&job, Phase::Failed).await.errors.remove(0);
    assert_eq!(error.code, "LaunchError");
    assert!(error.message.contains("prolog did not finish"), "{error:?}");
    agent.finish(&job).await;
}

#[tokio::test]
async fn cancelling_a_job_kills_its_prolog_and_runs_the_epilog() {
    let place = Place::new();
    let mut agent = start(&place, traced(&place, "sleep 100", ""));
    let job = job(&place, 1);
    agent.desire(&[&job]).await;
    until_file(&place.path().join("trace"), |it| !it.is_empty()).await;
    assert_eq!(agent.finish(&job).await.errors, []);
    assert_eq!(read(&place, "trace"), "prolog\nepilog\n");
}

#[tokio::test]
async fn a_failed_epilog_keeps_jobs_away_until_it_succeeds() {
    let place = Place::new();
    let config = traced(&place, "", "test -e fixed");
    let mut agent = start(&place, config.clone());
    succeeds(&mut agent, &job(&place, 1)).await;
    let found = agent.host.observed.conditions().remove(0);
    assert_eq!(found.name, "EpilogFails");
    assert!(
        found
            .message
            .contains("jobs/j failed: /bin/sh exited with status 1")
    );
    assert!(
        place
            .read("execution.log")
            .contains("epilog: /bin/sh exited")
    );
    agent.die().await;

    let mut agent = start(&place, config.clone());
    assert_eq!(agent.host.observed.conditions(), [found]);
    let message = refused(&mut agent, &job(&place, 2)).await;
    assert!(message.contains("the epilog of"), "{message}");
    fs::write(place.path().join("fixed"), "").unwrap();
    recovers(&agent, config).await;
    succeeds(&mut agent, &job(&place, 3)).await;
    assert_eq!(read(&place, "trace").matches("prolog").count(), 2);
}

#[tokio::test]
async fn the_epilog_waits_for_a_prolog_that_a_killed_agent_left_running() {
    let place = Place::new();
    let authority = configure(&place);
    let hooks = traced(&place, "cat go; sleep 1; echo done >>trace", "");
    let (settings, go) = (read(&place, "agent.toml"), place.path().join("go"));
    let settings = format!(
        "{settings}prolog = {:?}\nepilog = {:?}\nhook_deadline_s = 60\n",
        hooks.prolog, hooks.epilog
    );
    fs::write(place.path().join("agent.toml"), settings).unwrap();
    nix::unistd::mkfifo(&go, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let mut scheduler = Scheduler::start(&authority, 1, Manner::default()).await;
    let daemon = Daemon::start(&place, &scheduler).await;
    let job = job(&place, 1);
    scheduler.desired.send_replace(view(1, &job));
    until_file(&place.path().join("trace"), |it| !it.is_empty()).await;
    daemon.end(Signal::SIGKILL).await;

    let stop = job.phase(AttemptPhase::Stop);
    scheduler.desired.send_replace(view(2, &stop));
    let daemon = Daemon::start(&place, &scheduler).await;
    fs::write(&go, "").unwrap();
    phase(&mut scheduler, Phase::Cleaned).await;
    assert_eq!(read(&place, "trace"), "prolog\ndone\nepilog\n");
    daemon.end(Signal::SIGTERM).await;
}

#[tokio::test]
#[ignore = "needs permission to mount"]
async fn no_job_starts_while_a_required_mount_is_missing() {
    let place = Place::new();
    let _mounts = Mounts::below(&place);
    let (home, link) = (place.path().join("home"), place.path().join("link"));
    fs::create_dir(&home).unwrap();
    std::os::unix::fs::symlink(&home, &link).unwrap();
    let config = HookConfig {
        required_mounts: vec!["/proc/".into(), link.clone()],
        ..HookConfig::default()
    };
    let mut agent = start(&place, config.clone());
    let missing = format!("the required mount {} is not mounted", link.display());
    let found = condition(&agent).await;
    assert_eq!(found.name, "VolumeFails");
    assert!(found.message.starts_with(&missing), "{found:?}");
    assert!(
        refused(&mut agent, &job(&place, 1))
            .await
            .contains(&missing)
    );

    tmpfs(&home).unwrap();
    recovers(&agent, config).await;
    succeeds(&mut agent, &job(&place, 2)).await;

    // Between two periodic checks.
    umount2(&home, MntFlags::MNT_DETACH).unwrap();
    assert!(
        refused(&mut agent, &job(&place, 3))
            .await
            .contains(&missing)
    );
    assert_eq!(agent.host.observed.conditions(), [found]);
    assert_eq!(read(&place, "trace"), "job\n");
    recovers(&agent, HookConfig::default()).await;
}

#[tokio::test]
#[ignore = "needs FUSE mounts"]
async fn a_required_mount_that_hangs_is_reported_until_it_is_replaced() {
    let place = Place::new();
    let device = fs::File::options().read(true).write(true).open("/dev/fuse");
    let server = device.expect("needs FUSE mounts");
    let _mounts = Mounts::below(&place);
    // Its server never answers.
    let home = place.path().join("home");
    fs::create_dir(&home).unwrap();
    let options = format!(
        "fd={},rootmode=40000,user_id=0,group_id=0",
        server.as_raw_fd()
    );
    let kind = Some("fuse");
    mount(kind, &home, kind, MsFlags::empty(), Some(options.as_str())).unwrap();
    let mut host = host(&place);
    host.helper = Helper::new(std::path::Path::new(PROGRAM), Duration::from_secs(1));
    host.hooks = Hooks::new(HookConfig {
        required_mounts: vec![home.clone()],
        ..HookConfig::default()
    });
    let agent = Agent::start_as(host, 1 << 30);
    hooks::start(&agent.host);
    let found = condition(&agent).await;
    assert!(
        found.message.contains("/home is not responding"),
        "{found:?}"
    );

    umount2(&home, MntFlags::MNT_DETACH).unwrap();
    tmpfs(&home).unwrap();
    agent
        .until_observed(|it| it.conditions().is_empty().then_some(()))
        .await;
}

#[test]
fn check_config_names_a_hook_that_cannot_run() {
    let place = Place::new();
    configure(&place);
    let (settings, path) = (read(&place, "agent.toml"), place.path().join("agent.toml"));
    let hooks = format!("prolog = \"/bin/true\"\nepilog = [{path:?}]\n");
    fs::write(&path, settings + &hooks).unwrap();
    let mut command = std::process::Command::new(PROGRAM);
    command.args(["check-config", "--scheduler", "127.0.0.1:1", "--config"]);
    let output = command.arg(&path).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{said}");
    assert!(
        said.contains("epilog: ") && !said.contains("prolog"),
        "{said}"
    );
}
