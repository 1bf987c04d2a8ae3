//! Curves, goodput and the usage history with real daemons and imitated GPUs.

use std::time::Duration;

use serde_json::{Value, json};
use trainyard_e2e::cluster::{Cluster, JobFile, in_experiment};
use trainyard_e2e::hosts::GpuDriver;
use trainyard_e2e::wait_until;

const NODE: &str = "node-1";
const TIMEOUT: Duration = Duration::from_secs(60);

fn number(value: &Value, pointer: &str) -> f64 {
    value
        .pointer(pointer)
        .and_then(Value::as_f64)
        .unwrap_or(0.0)
}

#[test]
fn usage_survives_restarts_and_counts_work_after_a_checkpoint_as_lost() {
    let mut cluster = Cluster::builder().gpus_of_driver().prepare().unwrap();
    let directory = cluster.folder().join("driver");
    let driver = GpuDriver::install(&cluster.node(NODE).host, &directory).unwrap();
    driver.says("count 2\nbusy 0080\nbusy 1000\n").unwrap();
    let config = cluster.install().join("nodes/node-1/agent.toml");
    let settings = std::fs::read_to_string(&config).unwrap();
    std::fs::write(&config, format!("metrics_interval_s = 1\n{settings}")).unwrap();
    cluster.scheduler(1).daemon.start().unwrap();
    cluster.node(NODE).daemon.start().unwrap();
    cluster.wait_ready().unwrap();
    cluster.open_workspace(1).unwrap();
    let outputs = json!([{"id": "MODEL", "pathPrefix": "$AZ_BATCHAI_JOB_MOUNT_ROOT/logs"}]);
    let job = JobFile::custom("sleep 2; echo 1 > $AZ_BATCHAI_OUTPUT_MODEL/state; sleep 600");
    cluster
        .submit("train", &job.set("outputDirectories", outputs))
        .unwrap();
    let end = |job: &Value| number(job, "/attempts/0/usage/curve/endSeconds");
    let before = cluster
        .wait_job("train", "has a curve", |job| end(job) > 3.0)
        .unwrap();
    let held = cluster.json(vec!["usage", "gpus"]).unwrap();
    let percent = |gpu| held[0]["gpus"][gpu]["busyPercent"].clone();
    assert_eq!((percent(0), percent(1)), (json!(80), json!(0)), "{held}");

    let agent = &mut cluster.node(NODE).daemon;
    agent.terminate(TIMEOUT).unwrap();
    agent.start().unwrap();
    cluster
        .wait_job("train", "is sampled again", |job| {
            end(job) > end(&before) + 3.0
        })
        .unwrap();
    cluster
        .command(in_experiment(&["job", "requeue"], &["-n", "train"]))
        .unwrap();
    let job = cluster.wait_job("train", "runs again", |job| {
        job.pointer("/attempts/1").is_some()
    });
    let usage = job.unwrap()["attempts"][0]["usage"].clone();
    let first = "/attempts/0/usage/curve/points/0/offsetSeconds";
    assert!(number(&usage, "/curve/points/0/offsetSeconds") <= number(&before, first));
    assert_eq!(number(&usage, "/curve/points/0/gpuPercent"), 40.0);
    assert!(number(&usage, "/curve/points/0/memoryMib") > 0.0);
    let report = cluster
        .json(vec!["usage", "report", "--by", "gpu-model"])
        .unwrap();
    for part in ["productive", "idle", "lost"] {
        let pointer = format!("/goodput/{part}GpuHours");
        assert!(number(&usage, &pointer) > 0.0, "{part}: {usage}");
        assert!(
            number(&report["rows"][0], &pointer) > 0.0,
            "{part}: {report}"
        );
    }

    let was_used = |cluster: &Cluster| {
        let history = cluster.json(vec!["usage", "history"]).ok()?;
        let mut points = history["series"][0]["points"].as_array()?.iter();
        points
            .any(|it| number(it, "/gpuPercent") == 40.0)
            .then_some(())
    };
    wait_until("the history has a sample", TIMEOUT, || {
        Ok(was_used(&cluster))
    })
    .unwrap();
    cluster
        .command(in_experiment(&["job", "terminate"], &["-n", "train"]))
        .unwrap();
    cluster.wait("train").unwrap();
    let scheduler = &mut cluster.scheduler(1).daemon;
    scheduler.terminate(TIMEOUT).unwrap();
    scheduler.start().unwrap();
    wait_until("the history is restored", TIMEOUT, || {
        Ok(was_used(&cluster))
    })
    .unwrap();
    assert_eq!(
        cluster.show("train").unwrap()["attempts"][0]["usage"],
        usage
    );
}

#[test]
fn an_attempt_records_its_curves_and_says_unknown_if_it_saved_elsewhere() {
    let mut cluster = Cluster::builder().nodes(1).gpus(2).prepare().unwrap();
    let config = cluster.install().join("nodes/node-1/agent.toml");
    let settings = std::fs::read_to_string(&config).unwrap();
    std::fs::write(&config, format!("metrics_interval_s = 1\n{settings}")).unwrap();
    cluster.scheduler(1).daemon.start().unwrap();
    cluster.node(NODE).daemon.start().unwrap();
    cluster.wait_ready().unwrap();
    cluster.open_workspace(1).unwrap();
    let outputs = json!([{"id": "MODEL", "pathPrefix": "$AZ_BATCHAI_JOB_MOUNT_ROOT/logs"}]);
    let jobs = [
        (
            "logs",
            "seq 999999 > $AZ_BATCHAI_OUTPUT_MODEL/history.txt",
            "lost",
        ),
        ("uploads", "head -c 8M /dev/zero > /dev/null", "unknown"),
    ];
    for (name, last_act, _) in jobs {
        let script = format!(
            r#"[ $TRAINYARD_ATTEMPT = 1 ] || exit 0
            echo '{{"step": 5, "loss": 0.5}}' > metrics.jsonl; sleep 3; {last_act}; exit 1"#
        );
        let job = JobFile::custom(&script)
            .set("outputDirectories", outputs.clone())
            .set("resourcesPerNode", json!({"gpus": 1}))
            .set("constraints", json!({"maxRetryCount": 1}));
        cluster.submit(name, &job).unwrap();
    }
    for (name, _, part) in jobs {
        assert_eq!(cluster.wait(name).unwrap(), 0);
        let usage = cluster.show(name).unwrap()["attempts"][0]["usage"].clone();
        let seconds = 3_600.0 * number(&usage, &format!("/goodput/{part}GpuHours"));
        assert!(seconds > 1.5, "{name}: {usage}");
        let curves = cluster.log(name, "curves-1-node-1.tsv").unwrap();
        assert_eq!(curves, "\t\tloss\t0,0.5,,5\n");
    }
}
