//! `trainyard run` with real daemons: the first run on an empty site, `--each-node`, `--mount`, and interactive jobs.

use std::path::Path;
use std::time::Duration;

use trainyard_e2e::cluster::{Cluster, WORKSPACE, in_experiment, text};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn first_runs_prepare_an_empty_site_and_can_use_all_of_its_nodes() {
    let site = Cluster::builder().nodes(2).gpus(1).start().unwrap();
    let runs = [(); 2].map(|()| site.background(["run", "--", "echo", "hi"]).unwrap());
    let runs = runs.map(|run| run.finish(TIMEOUT).unwrap());
    let notes = format!("{}{}", runs[0].stderr, runs[1].stderr);
    for created in ["created the workspace", "created the cluster"] {
        assert_eq!(notes.matches(created).count(), 1, "{notes}");
    }
    for run in runs {
        assert_eq!(run.success().unwrap(), "hi\n");
    }

    site.command(["experiment", "show", "-n", "runs"]).unwrap();

    let on_each_node = |line| site.attempt(["run", "-N", "2", "--each-node", "--", line]);
    let printed = on_each_node("echo $NODE_RANK/$NNODES ${MASTER_PORT:+port}");
    let printed = printed.unwrap().success().unwrap();
    assert!(
        printed.contains("0/2 port") && printed.contains("1/2 port"),
        "{printed}"
    );
    let failed = on_each_node("[ $NODE_RANK = 0 ] || exit 7; sleep 600").unwrap();
    assert_eq!(failed.status, 7, "{failed:#?}");
}

#[test]
fn a_job_sees_its_mounts_and_an_interactive_job_ends_with_its_client() {
    let site = Cluster::builder().nodes(1).gpus(1).start().unwrap();
    site.open_workspace(1).unwrap();
    let data = site.open_folder("data").unwrap();
    std::fs::write(data.join("in"), "sample\n").unwrap();
    let binding = format!("data=hostPath:{}", data.display());
    site.command([
        "workspace",
        "update",
        "-n",
        WORKSPACE,
        "--bind-storage",
        &binding,
    ])
    .unwrap();
    let flags = [
        "--mount",
        "data:/trainyard-mounted/sets",
        "--setup",
        "cp /trainyard-mounted/sets/in /trainyard-mounted/sets/out",
        "--",
        "cat /trainyard-mounted/sets/out; grep NoNewPrivs /proc/self/status",
    ];
    let printed = site.command(in_experiment(&["run"], &flags)).unwrap();
    assert_eq!(printed, "sample\nNoNewPrivs:\t1\n");
    assert!(data.join("out").exists() && !Path::new("/trainyard-mounted").exists());

    let session = in_experiment(&["run"], &["-n", "short", "-it", "--", "exit 3"]);
    assert_eq!(site.attempt(session).unwrap().status, 3);
    assert_eq!(
        text(&site.show("short").unwrap(), "/executionState"),
        "failed"
    );
    let session = in_experiment(
        &["run"],
        &["-n", "desk", "-i", "--", "echo attached; sleep 600"],
    );
    let mut client = site.background(session).unwrap();
    client.wait_line("attached").unwrap();
    drop(client);
    assert_eq!(site.wait("desk").unwrap(), 129);
}
