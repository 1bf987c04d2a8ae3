//! `restore --here` brings a site back for the same agents and clients, and runs no job twice at
//! once.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use trainyard_e2e::cluster::{Binary, Cluster, Finished, JobFile, Timing, binary, run, text};
use trainyard_e2e::wait_until;

const TIMEOUT: Duration = Duration::from_secs(90);

/// Saves a backup, and copies the key as an administrator would. Returns the path of the key.
fn save(cluster: &Cluster) -> PathBuf {
    let file = cluster.folder().join("site.backup");
    let file = file.to_str().unwrap();
    let saved = cluster.json(vec!["backup", "save", file]).unwrap();
    let key = cluster.folder().join("secrets.pem");
    fs::copy(text(&saved, "/keyFile"), &key).unwrap();
    let bytes = fs::read(file).unwrap();
    assert!(!String::from_utf8_lossy(&bytes).contains("PRIVATE KEY"));
    key
}

fn dir(cluster: &Cluster) -> PathBuf {
    cluster.install().join("members/1")
}

/// Runs `restore --here` on the host of the first scheduler.
fn restore(cluster: &Cluster, key: Option<&Path>, more: &[&str]) -> Finished {
    let program = binary(Binary::Scheduler).unwrap();
    let mut command = cluster.scheduler_host(1).command(program);
    command
        .arg("restore")
        .arg(cluster.folder().join("site.backup"));
    command
        .arg("--here")
        .arg("--dir")
        .arg(dir(cluster))
        .args(more);
    if let Some(key) = key {
        command.arg("--secrets-key").arg(key);
    }
    run(command).unwrap()
}

fn wait_file(path: &Path) {
    let exists = || Ok(path.exists().then_some(()));
    wait_until(&format!("{} exists", path.display()), TIMEOUT, exists).unwrap();
}

#[test]
fn running_jobs_continue_and_a_job_that_started_after_the_backup_does_not_run_twice() {
    let timing = Timing {
        lease_ms: 15_000,
        ..Timing::short_lease()
    };
    let builder = Cluster::builder().schedulers(3).nodes(2).timing(timing);
    let mut cluster = builder.start().unwrap();
    cluster.open_workspace(2).unwrap();
    let open = cluster.open_folder("open").unwrap();
    let at = open.display();
    for name in ["kept", "filler", "late"] {
        let waits = format!("touch {name}.runs; until [ -e {name}.end ]; do sleep 0.1; done");
        let job = format!("cd {at}; flock -n {name}.lock sh -c '{waits}' || touch twice");
        cluster.submit(name, &JobFile::custom(&job)).unwrap();
    }
    let nodes = ["kept", "filler"].map(|name| {
        let phase = |job: &serde_json::Value| {
            job["attempts"][0]["nodes"][0]["status"]["phase"] == "running"
        };
        cluster.wait_job(name, "runs", phase).unwrap();
        let job = cluster.show(name).unwrap();
        text(&job, "/attempts/0/nodes/0/node").replace("nodes/", "")
    });
    let key = save(&cluster);

    // The site moves on: to a later term, and to a job on a node that is then cut off.
    let next = (cluster.leader().unwrap() % 3 + 1).to_string();
    cluster
        .command(["member", "transfer-leadership", &next])
        .unwrap();
    fs::write(open.join("filler.end"), "").unwrap();
    wait_file(&open.join("late.runs"));
    cluster.node(&nodes[1]).host.cut().unwrap();
    for id in 1..=3 {
        cluster.scheduler(id).daemon.kill().unwrap();
    }
    fs::remove_dir_all(dir(&cluster)).unwrap();

    let said = restore(&cluster, Some(&key), &[]).success().unwrap();
    assert!(said.contains("know this address"), "{said}");
    cluster.scheduler(1).daemon.start().unwrap();
    cluster.scheduler(1).wait_ready().unwrap();
    let status = cluster.attempt(["status"]).unwrap().stdout;
    assert!(status.contains("restored from a backup"), "{status}");
    fs::write(open.join("kept.end"), "").unwrap();
    assert_eq!(cluster.wait("kept").unwrap(), 0);
    let kept = cluster.show("kept").unwrap();
    assert_eq!(kept["attempts"].as_array().unwrap().len(), 1, "{kept:#}");
    cluster.submit("new", &JobFile::custom("true")).unwrap();
    assert_eq!(cluster.wait("new").unwrap(), 0);

    // The old majority comes back, and is told that it was removed.
    for id in [2, 3] {
        cluster.scheduler(id).daemon.start().unwrap();
    }
    for id in [2, 3] {
        assert!(
            cluster
                .scheduler(id)
                .daemon
                .wait(TIMEOUT)
                .unwrap()
                .success()
        );
    }

    let runs = |job: &serde_json::Value| job["executionState"] != "queued";
    cluster.wait_job("late", "starts again", runs).unwrap();
    fs::write(open.join("late.end"), "").unwrap();
    assert_eq!(cluster.wait("late").unwrap(), 0);
    assert!(!open.join("twice").exists());
    cluster.node(&nodes[1]).host.heal().unwrap();
    cluster.wait_node(&nodes[1], "ready").unwrap();
}

#[test]
fn an_older_backup_brings_back_secrets_and_settings_and_schedulers_can_join() {
    let builder = Cluster::builder().timing(Timing::short_lease());
    let mut cluster = builder.host("spare").start().unwrap();
    cluster.open_workspace(1).unwrap();
    let open = cluster.open_folder("open").unwrap();
    let at = open.display();
    let first = JobFile::custom(&format!("until [ -e {at}/end ]; do sleep 0.1; done"));
    cluster.submit("first", &first).unwrap();
    let secret = json!([{"name": "WORD", "value": "sesame"}]);
    let second = JobFile::custom(&format!("echo $WORD >>{at}/said")).set("secrets", secret);
    cluster.submit("second", &second).unwrap();
    let key = save(&cluster);
    fs::write(open.join("end"), "").unwrap();
    assert_eq!(cluster.wait("second").unwrap(), 0);

    let runs = restore(&cluster, None, &["--replace"]);
    runs.refused(1, &["is still running"]).unwrap();
    cluster.scheduler(1).daemon.kill().unwrap();
    let occupied = restore(&cluster, None, &[]);
    occupied.refused(2, &["--replace"]).unwrap();
    fs::copy(dir(&cluster).join("tls/key.pem"), &key).unwrap();
    let wrong = restore(&cluster, Some(&key), &["--replace"]);
    wrong.refused(2, &["--secrets-key"]).unwrap();
    // Longer than lease and fencing time.
    std::thread::sleep(Duration::from_secs(9));
    let said = restore(&cluster, None, &["--replace", "--down-for", "9s"]);
    let said = said.success().unwrap();
    assert!(
        said.contains("are queued again") && said.contains("after 0 s"),
        "{said}"
    );
    cluster.scheduler(1).daemon.start().unwrap();
    // The node has already run an attempt with this number.
    assert_eq!(cluster.wait("second").unwrap(), 0);
    assert_eq!(
        fs::read_to_string(open.join("said")).unwrap(),
        "sesame\nsesame\n"
    );

    let token = cluster.command(["member", "token", "create"]).unwrap();
    let token = token
        .split_whitespace()
        .find(|word| word.starts_with("tyj_"));
    let (spare, joined) = (cluster.host("spare"), cluster.folder().join("joined"));
    let mut join = spare.command(binary(Binary::Scheduler).unwrap());
    join.args(["join", "--token", token.unwrap(), "--dir"])
        .arg(&joined);
    join.arg(format!("--scheduler={}", cluster.members()[0].1));
    join.arg(format!("--listen={}:7001", spare.address()));
    run(join).unwrap().success().unwrap();
    let settings = fs::read_to_string(joined.join("scheduler.toml")).unwrap();
    assert!(settings.contains("lease_ms = 4000"), "{settings}");
    let mut as_root = spare.command(binary(Binary::Command).unwrap());
    as_root
        .arg("--config")
        .arg(joined.join("client/config.toml"));
    as_root.args(["member", "token", "create"]);
    run(as_root).unwrap().success().unwrap();
}

#[test]
fn a_restore_after_one_that_was_ahead_of_the_clock_reaches_the_nodes() {
    let builder = Cluster::builder().timing(Timing::short_lease());
    let mut cluster = builder.start().unwrap();
    cluster.open_workspace(1).unwrap();
    let key = save(&cluster);
    let restart = |cluster: &mut Cluster, on_new_host: bool, more: &[&str]| {
        cluster.scheduler(1).daemon.kill().unwrap();
        if on_new_host {
            fs::remove_dir_all(dir(cluster)).unwrap();
        }
        restore(cluster, Some(&key), more).success().unwrap();
        cluster.scheduler(1).daemon.start().unwrap();
        cluster.scheduler(1).wait_ready().unwrap();
    };
    let run_job = |cluster: &mut Cluster| {
        cluster.submit("job", &JobFile::custom("true")).unwrap();
        assert_eq!(cluster.wait("job").unwrap(), 0);
    };
    // As with a clock in the year 2163.
    let ahead = ["--replace", "--above-term", "100000000000000"];
    restart(&mut cluster, false, &ahead);
    run_job(&mut cluster);

    // The agent refuses this scheduler, so its node is lost and the recovery ends.
    restart(&mut cluster, true, &[]);
    let is_over = || {
        let status = cluster.attempt(["status"])?.stdout;
        let nodes = cluster.command(["node", "list"])?;
        Ok((nodes.contains("lost") && !status.contains("restored from")).then_some(()))
    };
    wait_until("the recovery ends", TIMEOUT, is_over).unwrap();
    let logs = cluster.log_tails();
    let (_, advice) = logs.rsplit_once("--above-term ").unwrap();
    let (term, _) = advice.split_once('`').unwrap();
    restart(&mut cluster, true, &["--above-term", term]);
    run_job(&mut cluster);

    // The replaced data has the term.
    restart(&mut cluster, false, &["--replace"]);
    run_job(&mut cluster);
}

#[test]
fn a_closed_stdout_does_not_fail_a_command_of_the_scheduler() {
    let dir = tempfile::tempdir().unwrap();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut init = std::process::Command::new(binary(Binary::Scheduler).unwrap());
    init.args(["init", "--member", "1=127.0.0.1:7400", "--out"]);
    init.arg(dir.path().join("site")).stdout(writer);
    let output = init.output().unwrap();
    assert!(
        output.status.success() && output.stderr.is_empty(),
        "{output:?}"
    );
}

#[test]
fn a_job_that_the_backup_does_not_know_runs_until_resume() {
    let timing = Timing {
        lease_ms: 60_000,
        ..Timing::short_lease()
    };
    let mut cluster = Cluster::builder().timing(timing).start().unwrap();
    cluster.open_workspace(1).unwrap();
    let open = cluster.open_folder("open").unwrap();
    save(&cluster);
    let line = format!(
        "cd {}; flock lock sh -c 'touch runs; sleep 600'",
        open.display()
    );
    cluster.submit("newer", &JobFile::custom(&line)).unwrap();
    wait_file(&open.join("runs"));
    cluster.scheduler(1).daemon.kill().unwrap();
    restore(&cluster, None, &["--replace"]).success().unwrap();
    cluster.scheduler(1).daemon.start().unwrap();
    let is_listed = || {
        Ok(cluster
            .attempt(["status"])?
            .stdout
            .contains("jobs/newer")
            .then_some(()))
    };
    wait_until("the status lists the job", TIMEOUT, is_listed).unwrap();
    std::thread::sleep(Duration::from_secs(1));
    let lock = fs::File::open(open.join("lock")).unwrap();
    assert!(lock.try_lock().is_err());
    cluster.command(["resume"]).unwrap();
    cluster.wait_node("node-1", "ready").unwrap();
    lock.try_lock().unwrap();
}
