//! The logs of an elastic job whose nodes are lost, return and are replaced.

use std::os::unix::fs::PermissionsExt;

use serde_json::json;
use trainyard_e2e::cluster::{Cluster, JobFile, Timing, in_experiment, text};
use trainyard_e2e::wait_until;

use crate::frameworks::TRAINING_TIMEOUT;

/// Takes the place of torchrun, and counts its starts on each node.
const INTERPRETER: &str = r#"#!/bin/sh
starts=$(dirname "$0")/$TRAINYARD_NODE
echo >>"$starts"
echo "start $(wc -l <"$starts") on $TRAINYARD_NODE"
exec sleep 1000
"#;

fn lose(cluster: &mut Cluster, node: &str) {
    cluster.node(node).kill_all().unwrap();
    cluster.wait_node(node, "lost").unwrap();
}

/// Four nodes, and a job for three of them.
fn start() -> (Cluster, JobFile) {
    let timing = Timing::short_lease();
    let cluster = Cluster::builder().nodes(4).timing(timing).start().unwrap();
    cluster.open_workspace(4).unwrap();
    let program = cluster.open_folder("starts").unwrap().join("python");
    std::fs::write(&program, INTERPRETER).unwrap();
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).unwrap();
    let settings = json!({
        "pythonModule": "train",
        "pythonInterpreterPath": program,
        "rendezvousBackend": "c10d",
        "minNodes": 1,
    });
    (cluster, JobFile::of("torchrunSettings", settings).nodes(3))
}

#[test]
fn a_share_keeps_the_output_of_every_node_and_a_failed_join_harms_nothing() {
    let (mut cluster, job) = start();
    let job = job
        .preparation("[ $TRAINYARD_NODE != node-4 ] || { echo no dataset >&2; exit 3; }")
        .log_below(cluster.logs().to_str().unwrap());
    cluster.submit("j", &job).unwrap();
    let mut following = cluster.follow("j").unwrap();
    following.wait_line("start 1 on node-2").unwrap();
    let shown = cluster.show("j").unwrap();
    let segment = text(&shown, "/jobOutputDirectoryPathSegment");
    let copy = cluster.logs().join(segment).join("stdouterr/stdout-1.txt");
    let is_copied = || Ok(copy.metadata().ok().filter(|file| file.len() > 0));
    wait_until("the log is on the share", TRAINING_TIMEOUT, is_copied).unwrap();
    lose(&mut cluster, "node-2");
    let show = || in_experiment(&["job", "show"], &["-n", "j"]);
    wait_until("node-4 has given up", TRAINING_TIMEOUT, || {
        let shown = cluster.command(show())?;
        Ok(shown.contains("node-4 could not join").then_some(()))
    })
    .unwrap();
    let logs = || in_experiment(&["job", "logs"], &["-n", "j"]);
    let printed = cluster.attempt(logs()).unwrap();
    assert_eq!(printed.status, 0, "{printed:?}");
    assert!(
        printed.stdout.contains("[1] start 1 on node-2"),
        "{printed:?}"
    );
    assert!(printed.stderr.contains("no dataset"), "{printed:?}");

    cluster.node("node-2").daemon.start().unwrap();
    following.wait_line("[1.2] start 2 on node-2").unwrap();
    let cancel = in_experiment(&["job", "cancel"], &["-n", "j"]);
    cluster.command(cancel).unwrap();
    let followed = following.finish(TRAINING_TIMEOUT).unwrap();
    assert_eq!(followed.stdout.lines().count(), 4, "{followed:?}");
    assert!(
        followed.stderr.contains("node-4 could not join"),
        "{followed:?}"
    );
    assert_eq!(
        cluster.command(logs()).unwrap(),
        "[0] start 1 on node-1\n[1] start 1 on node-2\n[1.2] start 2 on node-2\n[2] start 1 on node-3\n"
    );
}

#[test]
fn every_line_of_a_node_that_responds_is_printed_once() {
    let (mut cluster, job) = start();
    let job = job.log_below("$AZ_BATCHAI_JOB_TEMP_DIR");
    let submitted = cluster.try_submit("j", &job).unwrap();
    assert!(submitted.stderr.contains("maxRestarts"), "{submitted:?}");
    let mut following = cluster.follow("j").unwrap();
    following.wait_line("start 1 on node-2").unwrap();
    lose(&mut cluster, "node-2");
    following.wait_line("start 1 on node-4").unwrap();
    lose(&mut cluster, "node-4");

    let logs = || in_experiment(&["job", "logs"], &["-n", "j"]);
    let partial = cluster.attempt(logs()).unwrap();
    assert_eq!(partial.status, 1);
    assert!(
        partial.stderr.contains("node-4, which is lost"),
        "{partial:?}"
    );
    assert!(partial.stdout.contains("start 1 on node-3"), "{partial:?}");

    cluster.node("node-2").daemon.start().unwrap();
    following.wait_line("start 2 on node-2").unwrap();
    lose(&mut cluster, "node-2");
    let cancel = in_experiment(&["job", "cancel"], &["-n", "j"]);
    cluster.command(cancel).unwrap();
    let followed = following.finish(TRAINING_TIMEOUT).unwrap();
    assert_eq!(followed.stdout.lines().count(), 5, "{followed:?}");

    cluster.node("node-2").daemon.start().unwrap();
    cluster.wait_node("node-2", "ready").unwrap();
    assert!(
        cluster
            .command(logs())
            .unwrap()
            .contains("start 2 on node-2")
    );
}
