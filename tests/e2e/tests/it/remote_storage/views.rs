//! What jobs, their nodes and other accounts see of an object store.

use serde_json::json;
use trainyard_e2e::cluster::{CLUSTER, Gate, in_experiment};

use super::{Site, job};
use crate::containers::{Image, TOOLS, in_image};

#[test]
#[ignore = "needs micromamba"]
fn nightly_a_store_of_the_cluster_is_mounted_once_for_each_job_and_within_its_limits() {
    let mut site = Site::start("s3", 2);
    site.mount_in_cluster();
    let gate = Gate::new(site.cluster.folder(), "look").unwrap();
    let command = format!(
        "test . -ef /run/trainyard-mounts/data && test . -ef /run/trainyard-clusters/{CLUSTER}/data && \
         test . -ef $AZ_BATCHAI_MOUNT_ROOT/data && df --output=fstype . | grep -q rclone && echo seen at $(pwd -P) && \
         trainyard-run node-2 touch $AZ_BATCHAI_MOUNT_ROOT/data/second && test -e second || exit; \
         echo >$AZ_BATCHAI_OUTPUT_model/weights; {}",
        gate.wait_command()
    );
    let outputs = json!([{"id": "model", "pathPrefix": "$AZ_BATCHAI_MOUNT_ROOT/data"}]);
    site.cluster
        .submit(
            "look",
            &job(&command).nodes(2).set("outputDirectories", outputs),
        )
        .unwrap();
    let uid = site.cluster.show("look").unwrap()["uid"].clone();
    let own = format!("/run/trainyard-jobs/{}", uid.as_str().unwrap());
    site.wait_log("look", "stdout.txt", &format!("seen at {own}/data"));
    site.on_node(&format!(
        "echo host >{own}.cluster/data/service && grep host {own}/data/service"
    ));
    let mounts = site.on_node("findmnt --noheadings --types fuse.rclone --output TARGET");
    assert!(
        mounts.lines().count() == 1 && mounts.contains("/jobs/"),
        "{mounts}"
    );
    let groups = site.on_node("cat /proc/$(pgrep -x trainyard-mount --oldest)/cgroup");
    assert!(groups.contains(uid.as_str().unwrap()), "{groups}");
    gate.open().unwrap();
    site.succeeds("look");
    assert_eq!(site.read("service"), "host\n");
    site.on_node(&format!("test ! -L {own} && test ! -L {own}.cluster"));
    let list = in_experiment(&["job", "file", "list"], &["-n", "look", "-d", "model"]);
    assert!(site.cluster.command(list).unwrap().contains("weights"));

    let image = Image::make("bucket", TOOLS, &[]);
    let copy = job(
        "echo inside >$AZ_BATCHAI_MOUNT_ROOT/data/one && cat /run/trainyard-mounts/data/one >two",
    );
    site.cluster
        .submit("inside", &in_image(copy, &image.0))
        .unwrap();
    site.succeeds("inside");
    assert_eq!(site.read("two"), "inside\n");
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_a_slow_upload_is_no_stall() {
    let mut site = Site::start("s3", 1);
    site.on_node("tc qdisc add dev eth0 root tbf rate 8mbit burst 128k latency 50ms");
    let constraints = json!({"stallTimeout": "8s", "progressPattern": "^step"});
    let save = job("echo step 1; head -c 30M /dev/zero >weights").set("constraints", constraints);
    site.cluster.submit("save", &save).unwrap();
    site.succeeds("save");
}

#[test]
#[ignore = "needs tests/setup/frameworks and micromamba"]
fn two_nodes_save_and_load_with_the_usual_libraries() {
    let site = Site::start("s3", 2);
    let program = site
        .cluster
        .write("libraries.py", include_str!("libraries.py"))
        .unwrap();
    let python = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../target/frameworks/torch/bin/python"
    );
    let command = format!(
        "cd /data && HF_HUB_OFFLINE=1 {python} -m torch.distributed.run --nnodes 2 --node-rank $NODE_RANK \
         --master-addr $MASTER_ADDR --master-port $MASTER_PORT {program}"
    );
    let flags = format!("-c {CLUSTER} -n save -d --nodes 2 --each-node --mount data:/data --");
    let flags: Vec<&str> = flags.split(' ').chain([command.as_str()]).collect();
    site.cluster
        .command(in_experiment(&["run"], &flags))
        .unwrap();
    site.succeeds("save");
}
