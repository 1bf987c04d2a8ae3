//! Running jobs are extended, signalled and requeued, and arrays are changed by their names.

use serde_json::{Value, json};
use trainyard_e2e::cluster::{CLUSTER, Cluster, JobFile, in_experiment, text};

#[test]
fn running_jobs_and_arrays_are_changed() {
    let cluster = Cluster::builder().start().unwrap();
    cluster.open_workspace(1).unwrap();
    let job = |verb: &str, rest: &[&str]| {
        cluster
            .attempt(in_experiment(&["job", verb], rest))
            .unwrap()
    };
    let ready = |attempt: usize| {
        let probe = |job: &Value| {
            text(job, &format!("/attempts/{attempt}/nodes/0/status/phase")) == "running"
                && cluster
                    .log("long", "stdout.txt")
                    .is_ok_and(|log| log.contains("ready"))
        };
        cluster.wait_job("long", "runs", probe).unwrap();
    };
    let script = "trap 'exit 7' USR1; echo ready; while :; do sleep 0.05; done";
    cluster.submit("long", &JobFile::custom(script)).unwrap();
    let file = cluster
        .write_job("array", &JobFile::custom("true"))
        .unwrap();
    let array = [
        "-n",
        "lr",
        "-c",
        CLUSTER,
        "-f",
        &file,
        "--param",
        "N=1:1001:1001",
    ];
    ready(0);
    job("create", &array).success().unwrap();
    let on_failure = json!([{"job": {"id": "lr"}, "condition": "failure"}]);
    cluster
        .submit(
            "alert",
            &JobFile::custom("true").set("dependsOn", on_failure),
        )
        .unwrap();
    let held = job("hold", &["-n", "lr"]);
    assert!(held.stderr.contains("held 1001 jobs"), "{}", held.stderr);
    assert!(job("show", &["-n", "lr"]).stdout.contains("1001 held"));
    job("signal", &["-n", "lr-0", "-s", "USR1"])
        .refused(1, &["only a running job"])
        .unwrap();

    job("requeue", &["-n", "long"]).success().unwrap();
    ready(1);
    job("signal", &["-n", "long", "-s", "USR1"])
        .success()
        .unwrap();
    assert_eq!(cluster.wait("long").unwrap(), 7);
    job("retry", &["-n", "long", "--max-wall-clock-time", "1h"])
        .success()
        .unwrap();
    ready(2);
    job("update", &["-n", "long", "--max-wall-clock-time", "1s"])
        .success()
        .unwrap();
    cluster.wait("long").unwrap();
    let long = cluster.show("long").unwrap();
    assert_eq!(
        text(&long, "/executionInfo/errors/0/code"),
        "JobWallClockTimeExceeded"
    );
    job("retry", &["-n", "long", "--time", "90"])
        .success()
        .unwrap();
    let long = cluster.show("long").unwrap();
    assert_eq!(text(&long, "/spec/constraints/maxWallClockTime"), "PT1H30M");
    job("terminate", &["-n", "long"]).success().unwrap();

    job("delete", &["-n", "lr"]).success().unwrap();
    assert_eq!(cluster.wait("alert").unwrap(), 0);
    assert_eq!(cluster.job_names().unwrap().len(), 2);
    let audit = cluster.command(["audit"]).unwrap();
    assert!(
        audit.contains("SignalJobs") && audit.contains("DeleteJobs"),
        "{audit}"
    );
}
