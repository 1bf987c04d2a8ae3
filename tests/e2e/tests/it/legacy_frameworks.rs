//! Trains with the real CNTK, Caffe and Caffe2, on one node and on two.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::json;
use trainyard_e2e::cluster::{Cluster, JobFile, in_experiment};
use trainyard_e2e::wait_until;

use crate::frameworks::{TRAINING_TIMEOUT, data, interpreter, open, run, story, variables};

/// Rank r has data of slope 2r + 1, so the ranks learn a slope equal to their number only if they
/// work together.
fn fit_a_line(cluster: &Cluster, framework: &str, environment: &[(&str, &str)]) {
    let script = data(&format!("{framework}_line.py"));
    let settings = json!({
        "pythonScriptFilePath": script.canonicalize().unwrap(),
        "pythonInterpreterPath": interpreter(framework),
    });
    for nodes in [1, 2] {
        let name = format!("script-{nodes}");
        let job = JobFile::of(&format!("{framework}Settings"), settings.clone())
            .nodes(nodes)
            .set("environmentVariables", variables(environment));
        let (status, _) = run(cluster, &name, &job, "stdout.txt");
        let logs = story(cluster, &name);
        assert_eq!(status, 0, "{logs}");
        for rank in 0..nodes {
            let line = format!("rank {rank} on node-{}: slope {nodes}.00", rank + 1);
            assert!(logs.contains(&line), "{line:?} is missing in\n{logs}");
        }
    }
}

#[test]
#[ignore = "needs tests/setup/frameworks and micromamba"]
fn cntk_trains_on_one_and_two_nodes() {
    let libraries = interpreter("cntk").with_file_name("../lib/cntk");
    let environment = [("LD_LIBRARY_PATH", libraries.to_str().unwrap())];
    fit_a_line(&open(2).0, "cntk", &environment);
}

#[test]
#[ignore = "needs tests/setup/frameworks and micromamba"]
fn caffe2_trains_on_one_and_two_nodes() {
    fit_a_line(&open(2).0, "caffe2", &[]);
}

#[test]
#[ignore = "needs tests/setup/frameworks and micromamba"]
fn caffe_trains_on_one_and_two_nodes_and_saves_when_it_is_terminated() {
    let (cluster, programs) = open(2);
    fit_a_line(&cluster, "caffe", &[]);

    let solver = fs::read_to_string(data("caffe_line.prototxt")).unwrap();
    let endless = solver
        .replace("max_iter: 100", "max_iter: 2000000000")
        .replace("display: 20", "display: 100000");
    let file = programs.join("solver.prototxt");
    fs::write(&file, endless).unwrap();
    // Last, so that the environment's programs do not hide the host's.
    let bin = interpreter("caffe").with_file_name("");
    let path = format!("$PATH:{}", bin.display());
    let submit = |name: &str, nodes, path: &str| {
        let job = JobFile::of("caffeSettings", json!({"configFilePath": file}))
            .nodes(nodes)
            .set("environmentVariables", variables(&[("PATH", path)]));
        cluster.submit(name, &job).unwrap();
    };
    submit("without-mpi", 2, &path);
    assert_ne!(cluster.wait("without-mpi").unwrap(), 0);
    let log = cluster.log("without-mpi", "stderr.txt").unwrap();
    assert!(log.contains("is not linked to MPI") && !log.contains("Iteration 0"));

    // A script hides that this Caffe has no MPI, so that its stop can be tested on two nodes.
    let wrapper = programs.join("caffe");
    let script = format!("#!/bin/sh\nexec {}/caffe \"$@\"\n", bin.display());
    fs::write(&wrapper, script).unwrap();
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    let wrapped = format!("{}:{path}", programs.display());
    for (nodes, path) in [(1, &path), (2, &wrapped)] {
        let name = format!("solver-{nodes}");
        submit(&name, nodes, path);
        let count = |words: &str| {
            let log = cluster.log(&name, "stderr.txt").unwrap_or_default();
            u32::try_from(log.matches(words).count()).unwrap()
        };
        let training = wait_until("every solver runs", TRAINING_TIMEOUT, || {
            Ok((count("Iteration 0, lr") == nodes).then_some(()))
        });
        training.unwrap_or_else(|error| panic!("{error}\n{}", story(&cluster, &name)));
        let terminate = in_experiment(&["job", "terminate"], &["-n", &name]);
        cluster.command(terminate).unwrap();
        cluster.wait(&name).unwrap();
        let snapshots = count("Snapshotting solver state");
        assert_eq!(snapshots, nodes, "{}", story(&cluster, &name));
    }
}
