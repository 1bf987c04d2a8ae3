//! The copies of logs on a share: their names after retries, and reading them without their node.

use std::path::PathBuf;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::json;
use trainyard_e2e::browser::Browser;
use trainyard_e2e::cluster::{
    Cluster, EXPERIMENT, Gate, JobFile, Timing, WORKSPACE, in_experiment, text,
};
use trainyard_e2e::wait_until;

use crate::clients::{python_package, run_python};
use crate::dashboard;

const TIMEOUT: Duration = Duration::from_secs(60);

fn log_directory(cluster: &Cluster) -> PathBuf {
    let shown = cluster.show("j").unwrap();
    let segment = text(&shown, "/jobOutputDirectoryPathSegment");
    cluster.logs().join(segment).join("stdouterr")
}

fn wait_for_copy(cluster: &Cluster, expected: &str) {
    let copy = log_directory(cluster).join("stdout.txt");
    let read = || std::fs::read_to_string(&copy).ok();
    let is_copied = || Ok(read().filter(|text| text == expected));
    wait_until("the log is on the share", TIMEOUT, is_copied).unwrap();
}

fn read_from_the_share_after(signal: Signal) {
    let mut cluster = Cluster::builder().nodes(2).start().unwrap();
    cluster.open_workspace(2).unwrap();
    let gates = ["down", "up"].map(|name| Gate::new(cluster.folder(), name).unwrap());
    let [down, up] = gates.each_ref().map(Gate::wait_command);
    let own = "echo own >$AZ_BATCHAI_STDOUTERR_DIR/own.txt";
    let command = format!("{own}; echo $TRAINYARD_NODE; {down}; echo down; {up}; echo up");
    cluster.submit("j", &JobFile::custom(&command)).unwrap();
    let mut following = cluster.follow("j").unwrap();
    following.wait_line("node-1").unwrap();

    cluster.node("node-1").daemon.signal(signal).unwrap();
    gates[0].open().unwrap();
    following.wait_line("down").unwrap();
    let logs = |more: &[&str], expected: &str| {
        let arguments = [in_experiment(&["job", "logs"], &["-n", "j"]), more.to_vec()];
        let printed = cluster.attempt(arguments.concat()).unwrap();
        assert!(printed.stderr.contains("from the share"), "{printed:?}");
        assert_eq!(printed.success().unwrap(), expected);
    };
    logs(&[], "node-1\ndown\n");
    logs(&["--file", "stdout.txt", "--tail", "1"], "down\n");
    logs(&["--file", "stdout.txt", "--since", "1h"], "node-1\ndown\n");
    logs(&["--file", "own.txt"], "own\n");

    let agent = &mut cluster.node("node-1").daemon;
    if signal == Signal::SIGKILL {
        agent.wait(TIMEOUT).unwrap();
        agent.start().unwrap();
    } else {
        agent.signal(Signal::SIGCONT).unwrap();
    }
    gates[1].open().unwrap();
    let followed = following.finish(TIMEOUT).unwrap();
    assert_eq!(followed.stdout, "node-1\ndown\nup\n", "{followed:?}");
    assert!(!followed.stderr.contains("from the share"), "{followed:?}");
}

#[test]
fn a_log_is_read_from_the_share_while_its_agent_is_down() {
    read_from_the_share_after(Signal::SIGKILL);
}

#[test]
fn nightly_a_log_is_read_from_the_share_while_its_agent_is_frozen() {
    read_from_the_share_after(Signal::SIGSTOP);
}

#[test]
fn a_jobs_own_file_is_read_before_its_node_reports_a_task() {
    let mut cluster = Cluster::builder().nodes(2).start().unwrap();
    cluster.open_workspace(2).unwrap();
    let gate = Gate::new(cluster.folder(), "prepared").unwrap();
    let own = "echo own >$AZ_BATCHAI_STDOUTERR_DIR/own.txt";
    let preparation = format!("{own}; {}", gate.wait_command());
    let job = JobFile::custom("true").preparation(&preparation);
    cluster.submit("j", &job).unwrap();
    let arguments = in_experiment(&["job", "logs"], &["-n", "j", "--file", "own.txt"]);
    let read = |cluster: &Cluster| cluster.attempt(&arguments).unwrap();
    let is_written = || Ok((read(&cluster).stdout == "own\n").then_some(()));
    wait_until("the file can be read", TIMEOUT, is_written).unwrap();

    let agent = &mut cluster.node("node-1").daemon;
    agent.signal(Signal::SIGKILL).unwrap();
    agent.wait(TIMEOUT).unwrap();
    let printed = read(&cluster);
    assert!(printed.stderr.contains("from the share"), "{printed:?}");
    assert_eq!(printed.success().unwrap(), "own\n");
}

#[test]
fn a_log_gets_the_number_of_the_attempt_that_wrote_it() {
    let cluster = Cluster::builder().start().unwrap();
    cluster.open_workspace(1).unwrap();
    let job = JobFile::custom(
        "echo attempt $TRAINYARD_ATTEMPT | tee $AZ_BATCHAI_STDOUTERR_DIR/stdout-own.txt; false",
    )
    .preparation("[ $((TRAINYARD_ATTEMPT % 2)) = 1 ]")
    .set("constraints", json!({ "maxRetryCount": 1 }));
    cluster.submit("j", &job).unwrap();
    assert_eq!(cluster.wait("j").unwrap(), 1);
    // Six attempts in three rounds, because a second automatic retry would be delayed.
    for _ in 0..2 {
        let retry = in_experiment(&["job", "retry"], &["-n", "j"]);
        cluster.command(retry).unwrap();
        assert_eq!(cluster.wait("j").unwrap(), 1);
    }
    let entries = std::fs::read_dir(log_directory(&cluster))
        .unwrap()
        .flatten();
    let mut logs: Vec<String> = entries
        .map(|entry| {
            let text = std::fs::read_to_string(entry.path()).unwrap_or_default();
            format!("{}: {text}", entry.file_name().display())
        })
        .filter(|log| log.starts_with("stdout.txt."))
        .collect();
    logs.sort();
    let expected = [1, 3, 5].map(|n| format!("stdout.txt.attempt-{n}: attempt {n}\n"));
    assert_eq!(logs, expected);
    for (command, absent) in [
        (&["job", "logs"][..], "attempt"),
        (&["job", "file", "list"], "stdout.txt "),
    ] {
        let unstarted = in_experiment(command, &["-n", "j", "--attempt", "2"]);
        let printed = cluster.command(unstarted).unwrap();
        assert!(!printed.contains(absent), "{printed}");
    }
}

#[test]
fn a_later_log_is_not_shown_for_the_attempt_of_a_lost_node() {
    let timing = Timing::short_lease();
    let mut cluster = Cluster::builder().nodes(3).timing(timing).start().unwrap();
    cluster.open_workspace(3).unwrap();
    let job = JobFile::custom("echo attempt $TRAINYARD_ATTEMPT; sleep 1000");
    cluster.submit("j", &job).unwrap();
    let mut following = cluster.follow("j").unwrap();
    following.wait_line("attempt 1").unwrap();
    wait_for_copy(&cluster, "attempt 1\n");
    cluster.node("node-1").kill_all().unwrap();
    let notice = "read stdout.txt from the share";
    following.wait_error_line(notice).unwrap();
    wait_for_copy(&cluster, "attempt 2\n");
    let first = || in_experiment(&["job", "logs"], &["-n", "j", "--attempt", "1"]);
    assert_eq!(cluster.command(first()).unwrap(), "attempt 1\n");

    std::fs::remove_file(log_directory(&cluster).join("stdout.txt.attempt-1")).unwrap();
    let printed = cluster.attempt(first()).unwrap();
    assert_eq!(printed.stdout, "");
    printed.refused(1, &["node-1, which is lost"]).unwrap();
}

#[test]
fn nightly_python_and_the_dashboard_say_that_a_log_may_lack_its_end() {
    let builder = Cluster::builder().schedulers(1).nodes(3).host("desk");
    let builder = builder.timing(Timing::short_lease());
    let mut cluster = dashboard::serve(builder.prepare().unwrap(), 3);
    let job = JobFile::custom(
        "echo attempt $TRAINYARD_ATTEMPT; [ $TRAINYARD_ATTEMPT = 2 ] || sleep 1000",
    );
    cluster.submit("j", &job).unwrap();
    wait_for_copy(&cluster, "attempt 1\n");
    cluster.node("node-1").kill_all().unwrap();
    assert_eq!(cluster.wait("j").unwrap(), 0);

    let program = format!(
        "import trainyard, warnings
job = trainyard.Client().jobs.get('workspaces/{WORKSPACE}/experiments/{EXPERIMENT}/jobs/j')
for attempt in 1, 2:
    with warnings.catch_warnings(record=True) as seen:
        print(''.join(job.logs(attempt=attempt)).strip(), ['may lack the end' in str(one.message) for one in seen])"
    );
    let package = python_package(cluster.folder());
    let printed = run_python(&cluster, &package, &["-c", &program]);
    assert_eq!(printed, "attempt 1 [True]\nattempt 2 []\n");

    let token = cluster.command(["token", "create"]).unwrap();
    let site = dashboard::site(&cluster, 1);
    let browser = Browser::open(cluster.host("desk")).unwrap();
    dashboard::sign_in(&browser, &site, token.trim());
    browser.wait_text("#gpus", "used").unwrap();
    for (attempt, state) in [(1, "may lack the end"), (2, "complete")] {
        let page = format!("{site}/ui/jobs/{WORKSPACE}/{EXPERIMENT}/j?attempt={attempt}");
        browser.go(&page).unwrap();
        browser.wait_text("#log-state", state).unwrap();
    }
}
