//! The idle-GPU policy with a real agent and imitated GPUs.

use serde_json::Value;
use trainyard_e2e::cluster::{CLUSTER, Cluster, JobFile, WORKSPACE, in_experiment, text};
use trainyard_e2e::hosts::GpuDriver;

fn is_warned(job: &Value) -> bool {
    job.pointer("/attempts/0/idleGpus").is_some()
}

#[test]
fn an_idle_job_is_warned_and_then_stopped_for_a_waiting_job() {
    let mut cluster = Cluster::builder()
        .nodes(2)
        .gpus_of_driver()
        .prepare()
        .unwrap();
    cluster.scheduler(1).daemon.start().unwrap();
    // The job has no task on the second node, whose GPUs count all the same.
    let [_, driver] = ["node-1", "node-2"].map(|node| {
        let directory = cluster.folder().join(format!("driver-{node}"));
        let driver = GpuDriver::install(&cluster.node(node).host, &directory).unwrap();
        driver.says("count 2\nbusy 0000\nbusy 1000\n").unwrap();
        cluster.node(node).daemon.start().unwrap();
        driver
    });
    cluster.wait_ready().unwrap();
    cluster.open_workspace(2).unwrap();
    let policy = |options: &[&str]| {
        let command = ["cluster", "policy", "-w", WORKSPACE, "-n", CLUSTER];
        cluster.command([&command, options].concat()).unwrap();
    };
    policy(&["--order", "fifo"]);
    policy(&["--idle-timeout", "2s"]);
    let job = JobFile::custom("trap 'echo saved; exit' TERM; sleep 600 & wait").nodes(2);
    cluster.submit("notebook", &job).unwrap();
    let shown = cluster
        .wait_job("notebook", "is warned", is_warned)
        .unwrap();
    for (verb, words) in [("show", "have been idle"), ("explain", "have been idle")] {
        let command = in_experiment(&["job", verb], &["-n", "notebook"]);
        assert!(cluster.command(command).unwrap().contains(words), "{verb}");
    }
    let list = cluster
        .command(in_experiment(&["job", "list"], &[]))
        .unwrap();
    assert!(list.contains(" idle "), "{list}");

    driver.says("count 2\nbusy 0000\nbusy 1030\n").unwrap();
    cluster
        .wait_job("notebook", "is busy", |job| !is_warned(job))
        .unwrap();
    let idle_count = "/attempts/0/partlyIdleGpus/idleCount";
    cluster
        .wait_job("notebook", "is warned of three idle GPUs", |job| {
            job.pointer(idle_count).and_then(Value::as_u64) == Some(3)
        })
        .unwrap();
    driver.says("count 2\nbusy 0000\nbusy 1000\n").unwrap();
    cluster
        .wait_job("notebook", "is warned again", is_warned)
        .unwrap();

    let owner = format!("user:{}", text(&shown, "/user"));
    policy(&["--idle-exempt", &owner]);
    assert!(!is_warned(&cluster.show("notebook").unwrap()));
    cluster.submit("next", &JobFile::custom("true")).unwrap();
    policy(&["--idle-unexempt", &owner]);
    assert_eq!(cluster.wait("next").unwrap(), 0);

    let stopped = cluster.show("notebook").unwrap();
    assert_eq!(text(&stopped, "/executionInfo/errors/0/code"), "GpusIdle");
    assert_eq!(
        cluster.log("notebook", "stdout.txt").unwrap().trim(),
        "saved"
    );
    let log = cluster.log("notebook", "execution-node-1.log").unwrap();
    assert!(
        log.contains("can be stopped from") && log.contains("was stopped because"),
        "{log}"
    );
    let show = vec!["cluster", "show", "-w", WORKSPACE, "-n", CLUSTER];
    let shown = cluster.command(&show).unwrap();
    assert!(shown.contains("stop after 2s"), "{shown}");
    let shown = cluster.json(show).unwrap();
    assert_eq!(text(&shown, "/schedulingPolicy/order"), "fifo");
}
