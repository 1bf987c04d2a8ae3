//! The logs of an elastic job whose nodes are lost, return and are replaced.

use std::os::unix::fs::PermissionsExt;

use serde_json::json;
use trainyard_e2e::cluster::{Cluster, JobFile, Timing, in_experiment};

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

#[test]
fn every_line_of_a_node_that_responds_is_printed_once() {
    let timing = Timing::short_lease();
    let mut cluster = Cluster::builder().nodes(4).timing(timing).start().unwrap();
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
    let job = JobFile::of("torchrunSettings", settings)
        .nodes(3)
        .log_below("$AZ_BATCHAI_JOB_TEMP_DIR");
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
