//! Everyday commands on a site where the user has configured nothing.

use std::process::Command;

use nix::sys::stat::{Mode, umask};
use trainyard_e2e::cluster::{Cluster, run};

fn site(nodes: usize) -> Cluster {
    let site = Cluster::builder().nodes(nodes).gpus(1).start().unwrap();
    site.open_workspace(nodes).unwrap();
    site
}

#[test]
fn runs_are_told_apart_by_their_arguments() {
    let site = site(1);
    for (name, rate) in [("slow", "0.1"), ("fast", "0.2")] {
        let line = format!("echo loss={rate} --seed 1 --lr {rate} --api-key Key-0f-{name}");
        let words = ["run", "-n", name, "-g", "1", "--", &line];
        site.command(words).unwrap();
    }
    let shown = site.command(["job", "show", "fast"]).unwrap();
    for text in ["--seed 1 --lr 0.2 --api-key ***\n", "1 on each node\n"] {
        assert!(shown.contains(text), "{shown}");
    }
    let best = site.command(["experiment", "show", "runs", "--best", "loss"]);
    let best = best.unwrap();
    assert!(best.ends_with("  loss=0.2 --lr=0.2\n"), "{best}");
}

#[test]
fn a_filter_applies_to_the_experiment_of_run_and_must_not_be_empty() {
    let site = site(1);
    let failed = site.attempt(["run", "-n", "typo", "--", "no-such-program"]);
    failed.unwrap().refused(127, &["`--here`"]).unwrap();
    let words = ["run", "-d", "-n", "later", "--begin", "1h", "--", "true"];
    site.command(words).unwrap();
    for verb in ["retry", "hold", "release", "cancel", "delete", "requeue"] {
        let empty = site.attempt(["job", verb, "--filter", " "]).unwrap();
        empty.refused(2, &["--filter is empty"]).unwrap();
    }
    for (verb, name) in [
        ("retry", "typo"),
        ("hold", "later"),
        ("release", "later"),
        ("cancel", "later"),
        ("delete", "later"),
    ] {
        let filter = format!("name = {name}");
        let changed = site.command(["job", verb, "--filter", &filter]).unwrap();
        assert!(changed.contains(&format!("runs/jobs/{name}")), "{changed}");
    }
    let waited = site.attempt(["job", "wait", "--filter", ""]).unwrap();
    assert_ne!(waited.status, 2, "{waited:?}");
}

#[test]
fn lines_stay_whole_where_stdout_and_stderr_meet() {
    let site = site(1);
    let line = "printf lo; sleep 0.2; echo warning >&2; sleep 0.2; echo ss; printf last";
    let command = site.raw_command().unwrap();
    let mut merged = Command::new("sh");
    merged.args(["-c", "exec \"$0\" run -- \"$1\" 2>&1"]);
    merged.arg(command.get_program()).arg(line);
    merged.envs(
        command
            .get_envs()
            .filter_map(|(name, it)| Some((name, it?))),
    );
    let printed = run(merged).unwrap().success().unwrap();
    for whole in ["loss", "warning", "last"] {
        assert!(printed.lines().any(|line| line == whole), "{printed}");
    }
    let apart = site.raw_command().unwrap().args(["run", line]).output();
    assert_eq!(apart.unwrap().stdout, b"loss\nlast");
}

#[test]
fn the_execution_log_of_a_job_has_all_its_nodes() {
    let site = site(2);
    let words = [
        "run", "-d", "-n", "both", "-N", "2", "--begin", "1s", "true",
    ];
    site.command(words).unwrap();
    for flags in [&["--follow"][..], &[]] {
        let words = [&["logs", "both", "--file", "execution.log"], flags].concat();
        let log = site.command(words).unwrap();
        assert!(
            log.contains("node-1, epoch") && log.contains("node-2, epoch"),
            "{log}"
        );
    }
}

#[test]
fn an_agent_ignores_the_umask_of_its_starter() {
    let mut site = site(1);
    let node = site.node("node-1");
    node.daemon.kill().unwrap();
    let usual = umask(Mode::from_bits_truncate(0o077));
    node.daemon.start().unwrap();
    umask(usual);
    node.wait_ready().unwrap();
    let status = format!("/proc/{}/status", node.daemon.pid().unwrap());
    let status = std::fs::read_to_string(status).unwrap();
    assert!(status.contains("Umask:\t0022\n"), "{status}");
}
