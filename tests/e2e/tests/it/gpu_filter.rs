//! A job can open only its own GPUs. The device nodes are real, the driver is imitated.

use std::process::Command;
use std::time::Duration;

use serde_json::json;
use trainyard_e2e::cluster::{Cluster, Gate, JobFile, in_experiment, text};
use trainyard_e2e::hosts::GpuDriver;
use trainyard_e2e::{output, wait_until};

use crate::containers::{Image, TOOLS, in_image, podman, succeed};

const NODE: &str = "node-1";
const MACHINE: &str = "machine-1";
const TIMEOUT: Duration = Duration::from_secs(60);
/// GPU 0 is `/dev/nvidia1`, and GPU 3 is `/dev/nvidia0`.
const DRIVER: &str = "count 4\nminors 1\n";
/// Prints `CUDA_VISIBLE_DEVICES` and the device nodes that the process may open.
const LOOK: &str = r#"printf '[%s]' "$CUDA_VISIBLE_DEVICES"; for n in 0 1 2 3 ctl -modeset -uvm; do
    case $( (: </dev/nvidia$n) 2>&1) in ''|*'No such device'*) printf ' %s' $n;; esac; done; echo"#;

fn start(says: &str) -> Cluster {
    let mut cluster = Cluster::builder().gpus_of_driver().prepare().unwrap();
    let folder = cluster.folder().join("driver");
    let driver = GpuDriver::install_with_devices(&cluster.node(NODE).host, &folder).unwrap();
    driver.says(says).unwrap();
    cluster.scheduler(1).daemon.start().unwrap();
    cluster.node(NODE).daemon.start().unwrap();
    cluster.wait_ready().unwrap();
    cluster.open_workspace(1).unwrap();
    cluster
}

fn with_gpus(command: &str, gpus: u32) -> JobFile {
    JobFile::custom(command).set("resourcesPerNode", json!({"gpus": gpus}))
}

fn run(cluster: &Cluster, name: &str, job: &JobFile) -> String {
    cluster.submit(name, job).unwrap();
    succeed(cluster, name);
    cluster.log(name, "stdout.txt").unwrap()
}

/// Starts a job with one GPU that runs until its gate opens. Returns what it saw.
fn hold(cluster: &Cluster, name: &str) -> (Gate, String) {
    let gate = Gate::new(&cluster.open_folder(name).unwrap(), "gate").unwrap();
    let command = format!("{LOOK}; {}", gate.wait_command());
    let job = with_gpus(&command, 1).preparation(LOOK);
    cluster.submit(name, &job).unwrap();
    let seen = cluster.follow(name).unwrap().wait_line("-uvm").unwrap();
    (gate, seen.trim_end().to_owned())
}

fn exec(cluster: &Cluster, name: &str) -> String {
    let command = in_experiment(&["job", "exec"], &["-n", name, "--", "bash", "-c", LOOK]);
    let seen = wait_until("the job can be entered", TIMEOUT, || {
        Ok(cluster.attempt(command.clone())?.success().ok())
    });
    seen.unwrap().trim_end().to_owned()
}

/// Waits until `node show` has this text in its line about the filter.
fn wait_filter(cluster: &Cluster, node: &str, words: &str) {
    wait_until(words, TIMEOUT, || {
        let shown = cluster.command(["node", "show", "-n", node])?;
        let line = shown.lines().find(|line| line.starts_with("GPU filter:"));
        Ok(line.filter(|line| line.contains(words)).map(drop))
    })
    .unwrap();
}

fn restart_with(cluster: &mut Cluster, change: impl Fn(String) -> String) {
    let file = cluster.install().join("nodes/node-1/agent.toml");
    std::fs::write(&file, change(std::fs::read_to_string(&file).unwrap())).unwrap();
    let agent = &mut cluster.node(NODE).daemon;
    agent.terminate(TIMEOUT).unwrap();
    agent.start().unwrap();
    cluster.wait_ready().unwrap();
}

#[test]
fn every_process_of_a_job_opens_its_own_gpus_only() {
    let cluster = start(&format!("{DRIVER}lost 0\n"));
    wait_filter(&cluster, NODE, " active (cgroup-v");
    let node = cluster.show_node(NODE).unwrap();
    assert_eq!(node["inventory"]["gpuFilter"]["active"], true, "{node:#}");

    let (gate, seen) = hold(&cluster, "one");
    assert_eq!(seen, "[0] 2 ctl -modeset -uvm");
    let preparation = cluster.log("one", "stdout-job_prep.txt").unwrap();
    assert_eq!(preparation.trim_end(), seen);
    assert_eq!(exec(&cluster, "one"), seen);
    let none = run(&cluster, "none", &with_gpus(LOOK, 0));
    assert_eq!(none, "[] ctl -modeset -uvm\n");

    // Each rank gets one of the job's two GPUs, by the number that it has in the job.
    let script = cluster.write("rank.sh", LOOK).unwrap();
    let settings = json!({"pythonScriptFilePath": script, "pythonInterpreterPath": "/bin/bash", "processCount": 2, "communicationBackend": "gloo"});
    let ranks =
        JobFile::of("pyTorchSettings", settings).set("resourcesPerNode", json!({"gpus": 2}));
    cluster.submit("ranks", &ranks).unwrap();
    assert_eq!(cluster.wait("ranks").unwrap(), 0);
    for rank in 0..2 {
        let seen = cluster.log("ranks", &format!("stdout-{rank}.txt")).unwrap();
        assert_eq!(seen, format!("[{rank}] 0 3 ctl -modeset -uvm\n"));
    }

    gate.open().unwrap();
    cluster.command(["node", "accept", "-n", NODE]).unwrap();
    let whole = run(&cluster, "whole", &JobFile::custom(LOOK));
    assert_eq!(
        whole, "[0,1,2] 0 2 3 ctl -modeset -uvm\n",
        "not the lost GPU"
    );
}

#[test]
fn an_attempt_keeps_what_it_started_with_when_the_agent_restarts() {
    const OFF: &str = "gpu_filter = false\n";
    let mut cluster = start(DRIVER);
    let (first_gate, filtered) = hold(&cluster, "filtered");
    assert_eq!(filtered, "[0] 1 ctl -modeset -uvm");

    restart_with(&mut cluster, |settings| format!("{OFF}{settings}"));
    wait_filter(&cluster, NODE, "not active: agent.toml has");
    assert_eq!(exec(&cluster, "filtered"), filtered);
    // Its record is like one from a release without the filter.
    let (second_gate, open) = hold(&cluster, "open");
    assert_eq!(open, "[1] 0 1 2 3 ctl -modeset -uvm");

    restart_with(&mut cluster, |settings| settings.replace(OFF, ""));
    wait_filter(&cluster, NODE, " active (cgroup-v");
    assert_eq!(exec(&cluster, "open"), open);
    for (name, gate) in [("filtered", first_gate), ("open", second_gate)] {
        gate.open().unwrap();
        succeed(&cluster, name);
    }
}

#[test]
fn no_task_starts_where_the_filter_cannot_be_installed() {
    let mut cluster = start(DRIVER);
    // For this host's mount namespace only.
    let lock = "mount -o remount,bind,ro $(findmnt -nf -t cgroup -O devices -o TARGET || echo /sys/fs/cgroup)";
    output(cluster.node(NODE).host.command("sh").args(["-c", lock])).unwrap();
    let marker = cluster.open_folder("open").unwrap().join("ran");
    let job = with_gpus(&format!(": >{}", marker.display()), 1);
    cluster.submit("job", &job).unwrap();
    let job = cluster
        .wait_job("job", "has failed once", |job| {
            !text(job, "/attempts/0/cause").is_empty()
        })
        .unwrap();
    assert_eq!(text(&job, "/attempts/0/cause"), "node", "{job:#}");
    let message = text(&job, "/attempts/0/errors/0/message");
    assert!(message.contains("Read-only file system"), "{message}");
    assert!(!marker.exists());
}

/// An image whose preloaded library reports what the container's first process may open.
fn preloading_image(cluster: &Cluster) -> Image {
    let library = cluster.folder().join("preload.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/../data/gpus/preload.c");
    let mut compiler = Command::new("gcc");
    output(
        compiler
            .args(["-shared", "-fPIC", source, "-o"])
            .arg(&library),
    )
    .unwrap();
    let list = cluster.write("ld.so.preload", "/preload.so\n").unwrap();
    let preload = [
        format!("/preload.so={}", library.display()),
        format!("/etc/ld.so.preload={list}"),
    ];
    let files = [TOOLS, &preload.each_ref().map(String::as_str)].concat();
    Image::make("gpus", &files, &[])
}

fn look_in(image: &Image, gpus: u32) -> JobFile {
    let command = format!("{LOOK}; until [ -s /tmp/first ]; do sleep 0.05; done; cat /tmp/first");
    in_image(with_gpus(&command, gpus), &image.0)
}

#[test]
fn a_container_opens_its_own_gpus_only_from_its_first_instruction() {
    let cluster = start(DRIVER);
    let image = preloading_image(&cluster);
    let (gate, _) = hold(&cluster, "neighbour");
    let seen = run(&cluster, "two", &look_in(&image, 2));
    assert_eq!(seen, "[0,1] 2 3 ctl -modeset -uvm\nfirst process: 2 3\n");
    gate.open().unwrap();
}

/// A cluster of one machine with cgroup v2 only.
fn start_machine() -> Cluster {
    let builder = Cluster::builder().nodes(0).machines(1).gpus_of_driver();
    let mut cluster = builder.prepare().unwrap();
    let folder = cluster.folder().join("driver");
    let driver = GpuDriver::install_on_machine(&mut cluster.machine(MACHINE).uml, &folder);
    driver.unwrap().says(DRIVER).unwrap();
    cluster.scheduler(1).daemon.start().unwrap();
    cluster.scheduler(1).wait_ready().unwrap();
    cluster.machine(MACHINE).start_agent().unwrap();
    cluster.open_workspace(1).unwrap();
    wait_filter(&cluster, MACHINE, " active (cgroup-v2)");
    cluster
}

#[test]
fn a_container_is_filtered_on_a_machine_with_its_own_kernel() {
    let mut cluster = start_machine();
    let image = preloading_image(&cluster);
    let archive = cluster.folder().join("image.tar");
    let archive = archive.to_str().unwrap();
    podman(&["save", "--quiet", "--output", archive, &image.0]);
    // /var/tmp gets an overlay instead of an empty tmpfs, because the checkout may be below it.
    let load = format!(
        "for d in /var/lib /var/cache /dev/shm; do mkdir -p $d; mount -t tmpfs tmpfs $d; done; mkdir /run/tmp-upper /run/tmp-work; \
         mount -t overlay -o lowerdir=/var/tmp,upperdir=/run/tmp-upper,workdir=/run/tmp-work overlay /var/tmp; \
         podman --cgroup-manager=cgroupfs load -i {archive}"
    );
    cluster
        .machine(MACHINE)
        .uml
        .run(&load, 3 * TIMEOUT)
        .unwrap();
    let seen = run(&cluster, "two", &look_in(&image, 2));
    assert_eq!(seen, "[0,1] 1 2 ctl -modeset -uvm\nfirst process: 1 2\n");
}

#[test]
fn the_filter_is_a_bpf_program_on_a_machine_with_its_own_kernel() {
    let cluster = start_machine();
    // The filter shares its cgroup with the job's limits.
    let command =
        format!("{LOOK}; cat /sys/fs/cgroup$(sed -n s/^0:://p /proc/self/cgroup)/../cpu.max");
    let job = JobFile::custom(&command).set("resourcesPerNode", json!({"gpus": 2, "cpus": 1}));
    let seen = run(&cluster, "two", &job);
    assert_eq!(seen, "[0,1] 1 2 ctl -modeset -uvm\n100000 100000\n");
}
