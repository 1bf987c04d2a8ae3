//! What a node does about GPUs and InfiniBand ports that fail, vanish or are taken out, against an
//! imitation of NVIDIA's libraries.

use std::fs;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use trainyard_e2e::cluster::{Cluster, JobFile, WORKSPACE, in_experiment, text};
use trainyard_e2e::hosts::GpuDriver;
use trainyard_e2e::{output, wait_until};

use crate::containers::{Image, TOOLS, in_image};

const NODE: &str = "node-1";
const TIMEOUT: Duration = Duration::from_secs(90);
const DEVICES: &str = "echo $CUDA_VISIBLE_DEVICES";
/// Gives a host an InfiniBand port whose state is the file `ib/HOST/mlx5_0/ports/1/state`.
pub(crate) const WITH_PORT: &str = "port=ib/$(hostname)/mlx5_0/ports/1; mkdir -p $port; echo '4: ACTIVE' >$port/state; \
    mount -t tmpfs none /sys/class; mkdir /sys/class/infiniband; mount --bind ib/$(hostname) /sys/class/infiniband";

struct Site {
    cluster: Cluster,
    driver: GpuDriver,
}

impl Site {
    fn start(says: &str) -> Site {
        Self::start_after(says, |_| {})
    }

    fn start_after(says: &str, prepare: impl FnOnce(&mut Cluster)) -> Site {
        let mut cluster = Cluster::builder().gpus_of_driver().prepare().unwrap();
        prepare(&mut cluster);
        let directory = cluster.folder().join("driver");
        let driver = GpuDriver::install(&cluster.node(NODE).host, &directory).unwrap();
        driver.says(says).unwrap();
        cluster.scheduler(1).daemon.start().unwrap();
        cluster.node(NODE).daemon.start().unwrap();
        cluster.wait_ready().unwrap();
        cluster.open_workspace(1).unwrap();
        Site { cluster, driver }
    }

    /// Restarts the agent, which then queries the driver at once. `boots`: under another boot ID.
    fn restart(&mut self, says: &str, boots: bool) {
        self.cluster.node(NODE).daemon.terminate(TIMEOUT).unwrap();
        self.driver.says(says).unwrap();
        if boots {
            let script = "id=$(mktemp -p .); echo $id >$id; mount --bind $id /proc/sys/kernel/random/boot_id";
            on_host(&mut self.cluster, script);
        }
        self.cluster.node(NODE).daemon.start().unwrap();
    }

    fn node(&self, words: &[&str]) -> String {
        let command = [&["node"], words, &["-n", NODE]].concat();
        self.cluster.command(command).unwrap()
    }

    /// Waits until the node offers so many GPUs and its conditions have these words. Without words,
    /// it has no condition about its hardware.
    fn expect(&self, gpus: usize, words: &[&str]) -> Value {
        let mut node = Value::Null;
        let found = wait_until("the node reports its hardware", TIMEOUT, || {
            node = self.cluster.show_node(NODE)?;
            let offered = node["inventory"]["gpus"].as_array().map_or(0, Vec::len);
            let conditions = node["conditions"].to_string();
            let is_well = !conditions.contains("\"Gpu") && !conditions.contains("Infiniband");
            let is_said = words.iter().all(|word| conditions.contains(word));
            Ok((offered == gpus && is_said && is_well == words.is_empty()).then_some(()))
        });
        found.unwrap_or_else(|error| panic!("{error}: {words:?}\n{node:#}"));
        node
    }

    fn output_of(&self, name: &str) -> String {
        assert_eq!(self.cluster.wait(name).unwrap(), 0);
        let log = self.cluster.log(name, "stdout.txt").unwrap();
        log.trim().to_owned()
    }

    fn explain(&self, name: &str) -> String {
        let command = in_experiment(&["job", "explain"], &["-n", name]);
        self.cluster.attempt(command).unwrap().stdout
    }
}

fn on_host(cluster: &mut Cluster, script: &str) {
    let directory = cluster.folder().to_owned();
    let mut shell = cluster.node(NODE).host.command("/bin/sh");
    let script = format!("cd \"$0\"; {script}");
    output(shell.args(["-ec", &script]).arg(directory)).unwrap();
}

fn with_gpus(command: &str, gpus: u32) -> JobFile {
    JobFile::custom(command).set("resourcesPerNode", json!({"gpus": gpus}))
}

#[test]
fn a_gpu_that_is_gone_after_a_boot_keeps_whole_node_jobs_away_until_it_is_accepted() {
    let mut site = Site::start("count 4\n");
    site.restart("count 3\n", true);
    let node = site.expect(3, &["GPU-3", "is missing", "trainyard node accept"]);
    assert_eq!(text(&node, "/nodeClass"), "gpu4-test-gpu");
    let status = site.cluster.attempt(["status"]).unwrap().stdout;
    assert!(status.contains("3 of 4 GPUs free, 1 broken"), "{status}");

    site.cluster
        .submit("whole", &JobFile::custom(DEVICES))
        .unwrap();
    site.cluster.submit("part", &with_gpus(DEVICES, 3)).unwrap();
    assert_eq!(site.output_of("part"), "0,1,2");
    let why = site.explain("whole");
    assert!(
        why.contains("node-1 has only 3 of its 4 GPUs in service"),
        "{why}"
    );

    site.node(&["accept"]);
    assert_eq!(site.output_of("whole"), "0,1,2");
    let show = in_experiment(&["job", "show"], &["-n", "whole"]);
    let log = site.cluster.log("whole", "execution.log").unwrap();
    for told in [site.cluster.command(show).unwrap(), log] {
        assert!(told.contains("only 3 of the 4 GPUs"), "{told}");
    }
    assert_eq!(text(&site.expect(3, &[]), "/nodeClass"), "gpu3-test-gpu");

    site.restart("count 3\nreplaced 1\n", true);
    let node = site.expect(3, &["GpuReplaced", "GPU-1"]);
    assert_eq!(text(&node, "/nodeClass"), "gpu3-test-gpu");
    site.node(&["accept"]);
    site.expect(3, &[]);
}

#[test]
fn degraded_links_are_warnings_and_neither_power_saving_nor_the_page_cache_is_a_fault() {
    let healthy = "count 3\nfabric 3\nnvlinks 0\nlanes 16\ncoherent 2\nused 2060\n";
    let mut site = Site::start(healthy);
    site.expect(3, &[]);

    let degraded = format!("{healthy}nvlinks 1002\nlanes 1008\nbusy 1090\n");
    site.restart(
        &format!("{degraded}slowdown 0\nfabric_health 1\nrecovery 5\n"),
        false,
    );
    site.expect(
        3,
        &[
            "16 of 18 NVLinks",
            "x8 instead of x16;",
            "hardware slowdown",
            "degraded bandwidth",
            "IMEX",
        ],
    );
    site.cluster
        .submit("whole", &JobFile::custom(DEVICES))
        .unwrap();
    assert_eq!(site.output_of("whole"), "0,1,2");

    site.restart(&degraded, false);
    site.node(&["accept"]);
    site.expect(3, &[]);
}

#[test]
fn a_job_that_hangs_on_a_failed_gpu_moves_and_the_gpu_waits_for_a_retry() {
    let mut site = Site::start("count 2\n");
    let command = format!("{DEVICES}; test $TRAINYARD_ATTEMPT = 2 || sleep 600");
    site.cluster
        .submit("hangs", &with_gpus(&command, 1))
        .unwrap();
    site.cluster
        .follow("hangs")
        .unwrap()
        .wait_line("0")
        .unwrap();
    site.driver.reports(0, 119).unwrap();
    assert_eq!(site.output_of("hangs"), "GPU-1");
    let job = site.cluster.show("hangs").unwrap();
    assert_eq!(text(&job, "/attempts/0/cause"), "gpu", "{job:#}");
    assert!(
        text(&job, "/attempts/0/errors/0/message").contains("Xid 119"),
        "{job:#}"
    );

    site.restart("count 2\nhot 1\n", false);
    site.expect(1, &["Xid 119", "too hot"]);
    site.node(&["retry"]);
    site.expect(2, &["too hot"]);
}

#[test]
fn the_drivers_health_signals_withhold_gpus_or_close_the_node() {
    let mut site = Site::start("count 4\nfabric 3\nrecovery 1001\nremap 2\necc 3\n");
    let node = site.expect(2, &["gpu-reset -i 1", "could not be remapped"]);
    assert_eq!(text(&node, "/nodeClass"), "gpu4-test-gpu");
    for (says, gpus, words, state) in [
        ("fabric 2", 4, "GPU 0 has not joined", "unusable"),
        ("fabric 3\nfabric_status 27", 4, "NVML error 27", "unusable"),
        ("ecc 3", 3, "uncorrectable errors", "ready"),
    ] {
        site.restart(&format!("count 4\n{says}\n"), false);
        assert_eq!(text(&site.expect(gpus, &[words]), "/state"), state);
    }
}

#[test]
fn drained_excluded_and_occupied_gpus_are_not_given_out() {
    let site = Site::start_after("count 5\nused 1090\nprocess 1\n", |cluster| {
        let file = cluster.install().join("nodes/node-1/agent.toml");
        let settings = fs::read_to_string(&file).unwrap();
        fs::write(
            file,
            format!("exclude_gpus = [0, \"0000:05:00.0\"]\n{settings}"),
        )
        .unwrap();
    });
    site.expect(2, &["GpuOccupied", "PID 1)"]);
    site.node(&["drain", "--gpu", "2", "--reason", "noisy fan"]);
    site.cluster.submit("one", &with_gpus(DEVICES, 1)).unwrap();
    site.cluster.submit("two", &with_gpus(DEVICES, 2)).unwrap();
    assert_eq!(site.output_of("one"), "GPU-3");
    assert!(site.explain("two").contains("only 1 of its 3 GPUs"));
    let shown = site.node(&["show"]);
    for words in [
        "(GPU-0), excluded",
        "(GPU-1), occupied",
        "GPU 2 is drained: noisy fan",
        "(GPU-4), excluded",
    ] {
        assert!(shown.contains(words), "{shown}");
    }
    let undrain = site.cluster.command(["node", "undrain", "-n", "node-1"]);
    assert!(undrain.is_err(), "only --gpu undrains a GPU");
    site.node(&["undrain", "--gpu", "GPU-2"]);
    assert_eq!(site.output_of("two"), "GPU-2,GPU-3");
}

#[test]
fn nightly_memory_without_a_listed_process_withholds_its_gpu() {
    let site = Site::start("count 2\nused 95\n");
    site.expect(1, &["GpuOccupied", "the driver lists no process"]);
    site.driver.says("count 2\nused 0\n").unwrap();
    site.expect(2, &[]);
}

#[test]
fn nightly_a_job_that_fails_beside_a_foreign_process_runs_again_on_another_gpu() {
    let site = Site::start("count 2\n");
    site.expect(2, &[]);
    let gate = site.cluster.open_folder("gate").unwrap();
    let command = format!(
        "cd {}; if mkdir first; then until [ -e full ]; do sleep 0.1; done; exit 1; fi; {DEVICES}",
        gate.display()
    );
    site.cluster.submit("one", &with_gpus(&command, 1)).unwrap();
    let has_started = || Ok(gate.join("first").exists().then_some(()));
    wait_until("the job runs", TIMEOUT, has_started).unwrap();
    site.driver.says("count 2\nused 90\nprocess 0\n").unwrap();
    fs::write(gate.join("full"), "").unwrap();
    assert_eq!(site.output_of("one"), "GPU-1");
}

#[test]
fn nightly_a_gpu_that_was_filled_since_the_last_query_is_not_given_out() {
    let site = Site::start("count 2\n");
    site.expect(2, &[]);
    site.driver.says("count 2\nused 90\nprocess 0\n").unwrap();
    // The agent trusts a response that is younger.
    std::thread::sleep(Duration::from_secs(6));
    site.cluster.submit("one", &with_gpus(DEVICES, 1)).unwrap();
    assert_eq!(site.output_of("one"), "GPU-1");
}

/// A site whose `cuInit` returns this C expression until the returned file is removed.
fn with_broken_cuda(result: &str) -> (Site, std::path::PathBuf) {
    let site = Site::start_after("count 2\n", |cluster| {
        let directory = cluster.open_folder("driver").unwrap();
        let stopped = directory.join("stopped");
        let source = format!(
            "#include <unistd.h>\nint cuInit(unsigned flags) {{ return access({stopped:?}, F_OK) ? 0 : {result}; }}"
        );
        fs::write(directory.join("cuda.c"), source).unwrap();
        let mut compiler = Command::new("gcc");
        compiler.args(["-shared", "-fPIC", "-o", "libcuda.so.1", "cuda.c"]);
        output(compiler.current_dir(directory)).unwrap();
    });
    let stopped = site.cluster.folder().join("driver/stopped");
    fs::write(&stopped, "").unwrap();
    (site, stopped)
}

#[test]
fn nightly_cuda_that_does_not_start_closes_the_node_and_costs_no_job() {
    let (site, stopped) = with_broken_cuda("999");
    site.cluster
        .submit("early", &with_gpus("test $TRAINYARD_ATTEMPT = 2", 1))
        .unwrap();
    site.expect(2, &["GpuDriverFails", "error 999"]);
    fs::remove_file(stopped).unwrap();
    assert_eq!(site.cluster.wait("early").unwrap(), 0);
}

#[test]
fn nightly_cuda_that_hangs_blocks_no_job() {
    let (site, _) = with_broken_cuda("pause()");
    for (name, status) in [("one", 3), ("two", 4), ("three", 0)] {
        site.cluster
            .submit(name, &with_gpus(&format!("exit {status}"), 1))
            .unwrap();
        assert_eq!(site.cluster.wait(name).unwrap(), status);
    }
    site.expect(2, &[]);
}

#[test]
fn nightly_cuda_that_waits_for_the_fabric_manager_closes_the_node_and_costs_no_job() {
    let (site, stopped) = with_broken_cuda("802");
    let command = "test $TRAINYARD_ATTEMPT = 2 && exit; echo 'Error 802: system not yet initialized' >&2; exit 1";
    site.cluster
        .submit("early", &with_gpus(command, 1))
        .unwrap();
    let node = site.expect(2, &["GpuFabricNotReady", "nvidia-fabricmanager"]);
    assert_eq!(text(&node, "/state"), "unusable");
    fs::remove_file(stopped).unwrap();
    assert_eq!(site.cluster.wait("early").unwrap(), 0);
    let job = site.cluster.show("early").unwrap();
    assert!(
        text(&job, "/attempts/0/errors/0/message").contains("fabric manager"),
        "{job:#}"
    );
}

#[test]
fn nightly_an_infiniband_port_is_remembered_and_an_image_without_verbs_gets_a_warning() {
    let image = Image::make("verbs", TOOLS, &[]);
    let mut site = Site::start_after("count 1\n", |cluster| on_host(cluster, WITH_PORT));
    let job = in_image(with_gpus("true", 0), &image.0);
    site.cluster.submit("plain", &job).unwrap();
    assert_eq!(site.cluster.wait("plain").unwrap(), 0);
    let log = site.cluster.log("plain", "execution.log").unwrap();
    assert!(log.contains("the image has no libibverbs.so.1"), "{log}");

    on_host(&mut site.cluster, "rm -r ib/*/mlx5_0");
    site.restart("count 1\n", true);
    site.expect(1, &["mlx5_0 port 1 was active and is missing"]);
    site.node(&["accept"]);
    site.expect(1, &[]);
}

#[test]
fn nightly_a_gang_that_needs_infiniband_waits_for_an_active_port() {
    let mut cluster = Cluster::builder().nodes(2).start().unwrap();
    on_host(
        &mut cluster,
        &format!("{WITH_PORT}; echo '1: DOWN' >$port/state"),
    );
    cluster.open_workspace(0).unwrap();
    let settings = json!({"interconnect": {"infiniband": true}}).to_string();
    let file = cluster.write("ib.json", &settings).unwrap();
    let create = [
        "cluster", "create", "-w", WORKSPACE, "-n", "ib", "-t", "2", "-f", &file,
    ];
    cluster.command(create).unwrap();
    let job = JobFile::custom("echo $NCCL_NET").nodes(2);
    let file = cluster.write_job("gang", &job).unwrap();
    let create = in_experiment(&["job", "create"], &["-n", "gang", "-c", "ib", "-f", &file]);
    cluster.command(create).unwrap();
    wait_until("the node refuses the job", TIMEOUT, || {
        let job = cluster.show("gang")?;
        let error = text(&job, "/attempts/0/errors/0/message");
        Ok(error.contains("no port is active").then_some(()))
    })
    .unwrap();
    on_host(
        &mut cluster,
        "echo '4: ACTIVE' >ib/$(hostname)/mlx5_0/ports/1/state",
    );
    assert_eq!(cluster.wait("gang").unwrap(), 0);
    assert_eq!(cluster.log("gang", "stdout.txt").unwrap().trim(), "IB");
}
