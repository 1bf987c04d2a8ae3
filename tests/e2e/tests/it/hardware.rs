//! Jobs choose their nodes by labels and names, and among several clusters.

use std::fs;

use serde_json::json;
use trainyard_e2e::cluster::{
    Binary, CLUSTER, Cluster, JobFile, WORKSPACE, binary, in_experiment, text,
};

#[test]
fn jobs_run_on_the_hardware_that_they_ask_for() {
    let mut site = Cluster::builder().nodes(2).gpus(1).prepare().unwrap();
    let file = site.install().join("nodes/node-2/agent.toml");
    let settings = fs::read_to_string(&file).unwrap();
    fs::write(&file, format!("labels = [\"ib\"]\n{settings}")).unwrap();
    site.scheduler(1).daemon.start().unwrap();
    for node in site.nodes() {
        node.daemon.start().unwrap();
    }
    site.wait_ready().unwrap();
    let has_label = || {
        let node = site.show_node("node-2")?;
        Ok((text(&node, "/inventory/labels/0") == "ib").then_some(()))
    };
    let patience = std::time::Duration::from_secs(60);
    trainyard_e2e::wait_until("the label is known", patience, has_label).unwrap();
    assert!(site.command(["node", "list"]).unwrap().contains("LABELS"));
    site.open_workspace(1).unwrap();
    site.command([
        "cluster", "create", "-w", WORKSPACE, "-n", "second", "-t", "1",
    ])
    .unwrap();
    let run = |flags: &[&str]| {
        let words = [
            flags,
            &["--", "echo $TRAINYARD_NODE $AZ_BATCHAI_CLUSTER_NAME"],
        ]
        .concat();
        site.attempt(in_experiment(&["run"], &words)).unwrap()
    };

    // Without -c, the cluster follows from the hardware.
    let said = run(&["--node-label", "ib"]).success().unwrap();
    assert_eq!(said.trim(), "node-2 second");
    let both = format!("second,{CLUSTER}");
    let said = run(&["-n", "both", "-c", &both, "--exclude", "node-[2-9]"]);
    assert_eq!(said.success().unwrap().trim(), format!("node-1 {CLUSTER}"));
    let job = site.show("both").unwrap();
    assert!(text(&job, "/spec/cluster/id").ends_with(CLUSTER), "{job:#}");

    let impossible = run(&["--detach", "--gpu-model", "h100"]);
    let words = [
        "--gpu-model",
        "GPU model h100",
        "1 GPU of unknown model",
        "second",
    ];
    impossible.refused(1, &words).unwrap();
    let large = JobFile::custom("true").set("resourcesPerNode", json!({"gpuMemoryGB": 40}));
    let refused = site.try_submit("large", &large).unwrap();
    refused
        .refused(1, &["gpuMemoryGB", "at least 40 GB"])
        .unwrap();
}

#[test]
fn every_way_to_start_a_job_keeps_its_segments() {
    let mut site = Cluster::builder().nodes(4).gpus(1).prepare().unwrap();
    for (node, rack) in (1..).zip(["a", "b", "a", "b"]) {
        let file = site.install().join(format!("nodes/node-{node}/agent.toml"));
        let settings = fs::read_to_string(&file).unwrap();
        fs::write(&file, format!("topology = \"{rack}\"\n{settings}")).unwrap();
    }
    site.scheduler(1).daemon.start().unwrap();
    for node in site.nodes() {
        node.daemon.start().unwrap();
    }
    site.wait_ready().unwrap();
    site.open_workspace(4).unwrap();
    let run = |nodes, segment| {
        let words = [
            "-n",
            "run",
            "--nodes",
            nodes,
            "--segment",
            segment,
            "--",
            "true",
        ];
        site.attempt(in_experiment(&["run"], &words)).unwrap()
    };
    assert!(run("3", "2").stderr.contains("does not divide"));
    assert!(run("3", "3").stderr.contains("in one topology domain"));
    run("4", "2").success().unwrap();
    site.submit(
        "file",
        &JobFile::custom("true").nodes(4).set("segment", json!(2)),
    )
    .unwrap();
    assert_eq!(site.wait("file").unwrap(), 0);
    for name in ["run", "file"] {
        let job = site.show(name).unwrap();
        assert_eq!(job["spec"]["segment"], 2);
        assert_eq!(text(&job, "/attempts/0/nodes/1/node"), "nodes/node-3");
    }

    let directory = site.open_folder("sbatch").unwrap();
    let sbatch = |segment| {
        let mut command = site
            .scheduler_host(1)
            .command(binary(Binary::Slurm).unwrap());
        let script = "srun sh -c 'echo $SLURM_PROCID $TRAINYARD_NODE' | sort";
        command
            .args([
                "sbatch", "-N4", "--wait", "-o", "out", "--wrap", script, "-D",
            ])
            .arg(&directory);
        command
            .env("TRAINYARD_CONFIG", site.client_config())
            .env("SBATCH_SEGMENT_SIZE", segment);
        trainyard_e2e::cluster::run(command).unwrap()
    };
    sbatch("3").refused(1, &["does not divide"]).unwrap();
    sbatch("4").refused(1, &["in one topology domain"]).unwrap();
    sbatch("2").success().unwrap();
    let ranks = fs::read_to_string(directory.join("out")).unwrap();
    assert_eq!(ranks, "0 node-1\n1 node-3\n2 node-2\n3 node-4\n");
}
