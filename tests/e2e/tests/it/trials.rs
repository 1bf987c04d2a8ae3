//! `run --try` on a full cluster: the trial's result, and the files that the job starts with after
//! it.

use std::fs;
use std::time::Duration;

use trainyard_e2e::cluster::{CLUSTER, Cluster, Following, Gate, WORKSPACE, in_experiment};

const TIMEOUT: Duration = Duration::from_secs(120);

fn run<'a>(rest: &[&'a str]) -> Vec<&'a str> {
    in_experiment(&["run", "-c", CLUSTER, "--nodes", "2"], rest)
}

/// Two nodes, a job that holds them and one that waits, each until its gate is opened.
fn full_site(trial: &str) -> (Cluster, [Gate; 2]) {
    let cluster = Cluster::builder().nodes(2).gpus(1).start().unwrap();
    cluster.open_workspace(2).unwrap();
    let policy = [
        "cluster",
        "update",
        "-w",
        WORKSPACE,
        "-n",
        CLUSTER,
        "--short-job-time",
        trial,
    ];
    cluster.command(policy).unwrap();
    let folder = cluster.open_folder("gates").unwrap();
    let gates = ["running", "ahead"].map(|name| {
        let gate = Gate::new(&folder, name).unwrap();
        let wait = gate.wait_command();
        let created = cluster
            .attempt(run(&["-d", "-n", name, "--time", "1h", "--", &wait]))
            .unwrap();
        assert_eq!(created.status, 0, "{created:?}");
        gate
    });
    (cluster, gates)
}

fn queued(cluster: &Cluster, rest: &[&str]) -> Following {
    let mut job = cluster.background(run(rest)).unwrap();
    job.wait_error_line("queued (place").unwrap();
    job
}

#[test]
fn a_typo_shows_before_the_job_has_its_turn() {
    let (cluster, [running, _ahead]) = full_site("10m");
    let mut plain = queued(&cluster, &["-n", "plain", "--", "true"]);
    plain.wait_error_line("with --try").unwrap();
    let typo = queued(
        &cluster,
        &["-n", "typo", "--try", "--", "echo no module; exit 3"],
    );
    running.open().unwrap();
    let typo = typo.finish(TIMEOUT).unwrap();
    assert_eq!((typo.status, &*typo.stdout), (3, "no module\n"), "{typo:?}");
    let list = cluster
        .command(in_experiment(&["job", "list"], &[]))
        .unwrap();
    assert!(list.contains("failed,trial"), "{list}");
    assert_eq!(cluster.show("plain").unwrap()["executionState"], "queued");
    let refused = cluster
        .attempt(run(&["--try", "-i", "--", "true"]))
        .unwrap();
    refused.refused(1, &["--try", "interactive"]).unwrap();
}

#[test]
fn a_job_starts_afresh_after_its_trial_on_a_storage_and_without_one() {
    for storage in ["default", "none"] {
        let (cluster, [running, ahead]) = full_site("10s");
        let project = cluster.open_folder("project").unwrap();
        let script = r#"echo found $(ls . $TRAINYARD_OUTPUT | grep -c half) in $(cat source)
            [ $TRAINYARD_ATTEMPT = 1 ] || exit 0
            sleep 1; touch half $TRAINYARD_OUTPUT/half; echo changed >source; echo written
            trap '' TERM; while sleep 1; do :; done"#;
        fs::write(project.join("source"), "original").unwrap();
        let mut rest = vec![
            "-n",
            "tried",
            "--try",
            "--each-node",
            "--stop-grace-time",
            "1h",
        ];
        rest.extend((storage == "none").then_some("--no-output-storage"));
        rest.extend(["--context", project.to_str().unwrap(), "--", script]);
        let mut job = queued(&cluster, &rest);
        running.open().unwrap();
        job.wait_error_line("this is a trial of 10s").unwrap();
        job.wait_error_line("Files elsewhere are not reset")
            .unwrap();
        ahead.open().unwrap();
        let job = job.finish(TIMEOUT).unwrap();
        assert_eq!(job.status, 0, "{job:?}");
        assert_eq!(
            job.stdout.matches("found 0 in original").count(),
            4,
            "{job:?}"
        );
        assert!(!job.stderr.contains("warning"), "{job:?}");
        let logs = in_experiment(&["job", "logs"], &["-n", "tried", "--attempt", "1"]);
        assert_eq!(cluster.command(logs).unwrap().matches("written").count(), 2);
    }
}

#[test]
fn a_job_that_continues_a_cancelled_one_gets_nothing_from_its_trial_but_keeps_later_files() {
    for storage in [None, Some("--no-output-storage")] {
        let (cluster, [running, ahead]) = full_site("10s");
        let submission = |rest: &[&'static str], script| {
            let first = ["-n", "tried", "--each-node", "--stop-grace-time", "1s"];
            run(&[&first, storage.as_slice(), rest, &["--", script]].concat())
        };
        let script = "touch half $TRAINYARD_OUTPUT/half; sleep 1000";
        let mut job = cluster.background(submission(&["--try"], script)).unwrap();
        job.wait_error_line("queued (place").unwrap();
        running.open().unwrap();
        job.wait_error_line("Files elsewhere are not reset")
            .unwrap();
        let cancel = || cluster.command(in_experiment(&["cancel"], &["tried"]));
        cancel().unwrap();
        job.finish(TIMEOUT).unwrap();

        // This one is cancelled before it starts.
        let script = "echo found $(ls . $TRAINYARD_OUTPUT | grep -c half) $(ls $TRAINYARD_OUTPUT)";
        let waiting = cluster.attempt(submission(&["--continue", "--try", "-d"], script));
        let waiting = waiting.unwrap();
        assert!(waiting.stderr.contains("gets no trial"), "{waiting:?}");
        cancel().unwrap();
        ahead.open().unwrap();

        let writer = "! ls . $TRAINYARD_OUTPUT | grep half && touch $TRAINYARD_OUTPUT/whole";
        cluster
            .command(submission(&["--continue"], writer))
            .unwrap();
        let printed = cluster.command(submission(&["--continue"], script));
        assert_eq!(printed.unwrap().matches("found 0 whole").count(), 2);
    }
}
