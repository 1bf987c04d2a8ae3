//! One fault on one of four nodes, with 60 jobs queued. In every row no job with a retry fails, few
//! without one do, `trainyard status` names the fault within a minute, and the node returns
//! automatically. Each row runs with job files, and with `sbatch -N2` and `srun`.

mod repair;
mod steps;

use std::fs;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use trainyard_e2e::cluster::{CLUSTER, Cluster, JobFile, WORKSPACE, in_experiment, text};
use trainyard_e2e::hosts::GpuDriver;
use trainyard_e2e::{output, wait_until};

use crate::containers::{Image, TOOLS, in_image};
use crate::gpu_health::WITH_PORT;

const BAD: &str = "node-2";
const CLIENT: &str = "admin";
const NODES: usize = 4;
const GPUS: u32 = 2;
const JOBS: usize = 60;
const NAMED_WITHIN: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(300);
/// What a job does on a node that works.
const WORK: &str = "exec sleep 1.5";

/// Scripts run on a host, in the cluster's directory.
#[derive(Default)]
struct Row {
    /// Lines for the `agent.toml` of each node. `DIR` stands for the cluster's directory.
    settings: &'static str,
    /// Runs on each host before its agent starts.
    setup: &'static str,
    /// Runs on the bad host before its agent starts.
    setup_bad: &'static str,
    fault: &'static str,
    repair: &'static str,
    /// What `trainyard status` says.
    words: &'static str,
    /// Whether the fault strikes after the program has started.
    fails_programs: bool,
    /// Whether the agent is restarted after the fault, so that it cannot rely on a cache.
    restarts_agent: bool,
    /// Whether the GPUs are those of an imitated driver, which says what is in the file
    /// `driver-NODE/driver`.
    has_driver: bool,
    /// Whether a step blocks on the fault instead of failing, and continues after the repair.
    blocks_steps: bool,
}

/// How the jobs of a row are started.
#[derive(Clone, Copy)]
enum Way {
    /// On one node each.
    JobFiles,
    /// As a step on two nodes, so that the bad node has no task of its own.
    Steps,
}

/// Makes a test of a row for each way.
macro_rules! row {
    ($row:ident, $job_files:ident, $steps:ident) => {
        #[test]
        fn $job_files() {
            $row(Way::JobFiles);
        }

        #[test]
        fn $steps() {
            $row(Way::Steps);
        }
    };
}

/// Repairs the host when the test ends: a frozen file system would outlive it.
struct Repair(Command);

impl Drop for Repair {
    fn drop(&mut self) {
        let _ = self.0.output();
    }
}

fn script(cluster: &mut Cluster, node: &str, script: &str) -> Command {
    let directory = cluster.folder().to_owned();
    let mut command = cluster.node(node).host.command("/bin/sh");
    let script = format!("cd \"$0\"; {script}");
    command.args(["-ec", &script]).arg(directory);
    command
}

fn start(row: &Row) -> Cluster {
    let builder = Cluster::builder().nodes(NODES);
    let builder = if row.has_driver {
        builder.gpus_of_driver()
    } else {
        builder.gpus(GPUS)
    };
    let mut cluster = builder.prepare().unwrap();
    for name in ["home/project", "logs", "data/node-2"] {
        cluster.open_folder(name).unwrap();
    }
    cluster.write("home/project/train.py", WORK).unwrap();
    let directory = cluster.folder().display().to_string();
    output(&mut script(&mut cluster, BAD, row.setup_bad)).unwrap();
    for number in 1..=NODES {
        let node = format!("node-{number}");
        let file = cluster.install().join(format!("nodes/{node}/agent.toml"));
        let settings =
            fs::read_to_string(&file).unwrap() + &row.settings.replace("DIR", &directory);
        fs::write(&file, settings).unwrap();
        if row.has_driver {
            let directory = cluster.folder().join(format!("driver-{node}"));
            let driver = GpuDriver::install(&cluster.node(&node).host, &directory).unwrap();
            driver.says(&format!("count {GPUS}\n")).unwrap();
        }
        let mut setup = script(&mut cluster, &node, row.setup);
        output(setup.env("CLIENT", CLIENT)).unwrap();
    }
    cluster.scheduler(1).daemon.start().unwrap();
    for node in cluster.nodes() {
        node.daemon.start().unwrap();
    }
    cluster.wait_ready().unwrap();
    cluster.open_workspace(NODES).unwrap();
    wait_until("the cluster has its nodes", TIMEOUT, || {
        let shown = cluster.json(vec!["cluster", "show", "-w", WORKSPACE, "-n", CLUSTER])?;
        Ok((shown["currentNodeCount"] == NODES).then_some(()))
    })
    .unwrap();
    cluster
}

fn submit(cluster: &Cluster, name: &str, job: &JobFile, count: usize, retries: u32) {
    let job = (job.clone())
        .set("resourcesPerNode", json!({"gpus": 1}))
        .set("constraints", json!({"maxRetryCount": retries}));
    let (path, values) = (
        cluster.write_job(name, &job).unwrap(),
        format!("N=1:{count}:{count}"),
    );
    let rest = ["-n", name, "-c", CLUSTER, "-f", &path, "--param", &values];
    let create = in_experiment(&["job", "create"], &rest);
    cluster.command(create).unwrap();
}

fn jobs(cluster: &Cluster, filter: &str) -> trainyard_e2e::Result<Vec<Value>> {
    let listed = cluster.json(in_experiment(&["job", "list"], &["--filter", filter]))?;
    Ok(listed.as_array().cloned().unwrap_or_default())
}

/// Waits until all jobs have ended, and returns those that failed.
fn finish(cluster: &Cluster) -> Vec<Value> {
    wait_until("all jobs have ended", TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(500));
        let open = jobs(cluster, "state != succeeded AND state != failed")?;
        Ok(open.is_empty().then_some(()))
    })
    .unwrap();
    jobs(cluster, "state = failed").unwrap()
}

/// Injects the fault, which lasts until the result is dropped.
fn strike(cluster: &mut Cluster, row: &Row) -> Repair {
    output(&mut script(cluster, BAD, row.fault)).unwrap();
    if row.restarts_agent {
        let node = cluster.node(BAD);
        node.daemon.terminate(TIMEOUT).unwrap();
        node.daemon.start().unwrap();
        node.wait_ready().unwrap();
    }
    Repair(script(cluster, BAD, row.repair))
}

fn wait_until_named(cluster: &Cluster, row: &Row) {
    let mut status = String::new();
    wait_until("status names the fault", NAMED_WITHIN, || {
        std::thread::sleep(Duration::from_millis(500));
        status = cluster.attempt(["status"])?.stdout;
        let names = |line: &str| line.contains(BAD) && line.contains(row.words);
        Ok(status.lines().any(names).then_some(()))
    })
    .unwrap_or_else(|error| panic!("{error}\n{status}"));
}

fn is_healthy(cluster: &Cluster) -> trainyard_e2e::Result<bool> {
    let conditions = &cluster.show_node(BAD)?["conditions"];
    let names = conditions.as_array().into_iter().flatten();
    let mut names = names.map(|condition| text(condition, "/name"));
    // A loaded machine may warn of that on any node.
    Ok(names.all(|name| name == "ProcessesStartSlowly"))
}

fn check(way: Way, row: &Row, job: impl FnOnce(&Cluster) -> JobFile) {
    let mut cluster = start(row);
    let job = job(&cluster);
    match way {
        Way::JobFiles => check_job_files(&mut cluster, row, &job),
        Way::Steps => steps::check(&mut cluster, row, &job),
    }
}

fn check_job_files(cluster: &mut Cluster, row: &Row, job: &JobFile) {
    for retries in [0, 1] {
        let repair = strike(cluster, row);
        submit(cluster, &format!("retries{retries}"), job, JOBS, retries);
        wait_until_named(cluster, row);

        let failed = finish(cluster);
        let most = if row.fails_programs && retries == 0 {
            GPUS as usize + 4
        } else {
            0
        };
        println!(
            "{} of {JOBS} jobs with {retries} retries failed",
            failed.len()
        );
        assert!(
            failed.len() <= most,
            "{} failed: {:#}",
            failed.len(),
            failed[0]
        );
        for job in &failed {
            let errors = job["executionInfo"]["errors"].to_string();
            assert!(errors.contains("suspectedNode"), "{job:#}");
        }
        drop(repair);
        if !failed.is_empty() {
            let retry = ["job", "retry", "-w", WORKSPACE, "--blamed-node", BAD];
            cluster.command(retry).unwrap();
        }
        cluster.wait_node(BAD, "ready").unwrap();
        // Enough jobs to fill the cluster, until one has ended the node's probation.
        let mut round = 0;
        wait_until("the node has no condition", TIMEOUT, || {
            round += 1;
            let name = format!("after{retries}-{round}");
            submit(cluster, &name, job, NODES * GPUS as usize, 0);
            assert_eq!(finish(cluster), [Value::Null; 0]);
            Ok(is_healthy(cluster)?.then_some(()))
        })
        .unwrap();
    }
}

fn plain(_: &Cluster) -> JobFile {
    JobFile::custom(WORK)
}

fn project(cluster: &Cluster) -> String {
    cluster.folder().join("home/project").display().to_string()
}

/// As on a host where `/home` was not mounted.
fn without_home(words: &'static str) -> Row {
    Row {
        fault: "mount -t tmpfs none home",
        repair: "umount home",
        words,
        ..Row::default()
    }
}

/// The agent's data directory is a small disk.
fn on_data_disk(fault: &'static str, repair: &'static str) -> Row {
    Row {
        setup_bad: "mount -t tmpfs -o size=400m,nr_inodes=8000,mode=755 none data/node-2",
        fault,
        repair,
        words: "data/node-2",
        ..Row::default()
    }
}

const DATA_ON_EXT4: &str = "truncate -s 300M disk; mkfs.ext4 -q disk; mount -o loop disk data/node-2; rmdir data/node-2/lost+found";
/// Stops a loop that a fault has started, and waits for its end.
const UNTIL_STOPPED: &str = "touch stop; while [ -e stop ]; do sleep 0.1; done";

fn missing_home_row(way: Way) {
    check(way, &without_home("home/project"), |cluster| {
        plain(cluster).set("workingDirectory", json!(project(cluster)))
    });
}
row!(missing_home_row, missing_home, nightly_steps_missing_home);

fn failing_program_row(way: Way) {
    let row = Row {
        fails_programs: true,
        ..without_home("status 127")
    };
    check(way, &row, |cluster| {
        JobFile::custom(&format!("test -e {} || exit 127; {WORK}", project(cluster)))
    });
}
row!(
    failing_program_row,
    failing_program,
    nightly_steps_failing_program
);

fn hung_share_row(way: Way) {
    let row = Row {
        setup_bad: "truncate -s 64M disk; mkfs.ext4 -q disk; mount -o loop disk logs; chmod 777 logs",
        fault: "fsfreeze --freeze logs",
        repair: "fsfreeze --unfreeze logs",
        words: "/dev/loop",
        blocks_steps: true,
        ..Row::default()
    };
    check(way, &row, |cluster| {
        plain(cluster).log_below(&cluster.logs().display().to_string())
    });
}
row!(hung_share_row, hung_share, nightly_steps_hung_share);

fn missing_interpreter_row(way: Way) {
    let row = Row {
        setup_bad: "mkdir home/bin; ln -s /bin/sh home/bin/python",
        fault: "mount -t tmpfs none home/bin",
        repair: "umount home/bin",
        words: "bin/python",
        ..Row::default()
    };
    check(way, &row, |cluster| {
        let settings = json!({
            "pythonScriptFilePath": format!("{}/train.py", project(cluster)),
            "pythonInterpreterPath": cluster.folder().join("home/bin/python"),
        });
        JobFile::of("caffe2Settings", settings)
    });
}
row!(
    missing_interpreter_row,
    nightly_missing_interpreter,
    nightly_steps_missing_interpreter
);

fn missing_user_row(way: Way) {
    let row = Row {
        settings: "job_users = \"same\"\n",
        setup: "cp /etc/passwd passwd-$(hostname); mount --bind passwd-$(hostname) /etc/passwd; \
                echo \"$CLIENT:x:4321:4321::/:/bin/sh\" >>/etc/passwd",
        fault: "cp /etc/passwd passwd-whole; sed '$d' passwd-whole >/etc/passwd",
        repair: "cat passwd-whole >/etc/passwd",
        words: "has no user",
        restarts_agent: true,
        ..Row::default()
    };
    check(way, &row, plain);
}
row!(
    missing_user_row,
    nightly_missing_user,
    nightly_steps_missing_user
);

fn read_only_share_row(way: Way) {
    let row = Row {
        fault: "mount --bind -o ro logs logs",
        repair: "umount --lazy logs",
        words: "Read-only file system",
        ..Row::default()
    };
    check(way, &row, plain);
}
row!(
    read_only_share_row,
    nightly_read_only_share,
    nightly_steps_read_only_share
);

fn full_disk_row(way: Way) {
    let fill = "cat /dev/zero >data/node-2/filler || true";
    check(way, &on_data_disk(fill, "rm data/node-2/filler"), plain);
}
row!(full_disk_row, nightly_full_disk, nightly_steps_full_disk);

fn no_free_inodes_row(way: Way) {
    let fill = "mkdir data/node-2/filler; cd data/node-2/filler; seq 8000 | xargs touch 2>/dev/null || true";
    check(way, &on_data_disk(fill, "rm -r data/node-2/filler"), plain);
}
row!(
    no_free_inodes_row,
    nightly_no_free_inodes,
    nightly_steps_no_free_inodes
);

fn read_only_disk_row(way: Way) {
    let row = Row {
        // A file system with open files cannot be mounted read-only.
        setup_bad: DATA_ON_EXT4,
        ..on_data_disk(
            "chattr -R +i data/node-2 || true",
            "chattr -R -i data/node-2 || true",
        )
    };
    check(way, &row, plain);
}
row!(
    read_only_disk_row,
    nightly_read_only_disk,
    nightly_steps_read_only_disk
);

fn slow_disk_row(way: Way) {
    let row = Row {
        setup_bad: DATA_ON_EXT4,
        fault: "(while [ ! -e stop ]; do fsfreeze --freeze data/node-2; sleep 9; fsfreeze --unfreeze data/node-2; sleep 0.5; done; rm stop) >/dev/null 2>&1 &",
        repair: UNTIL_STOPPED,
        words: "DiskSlow",
        ..Row::default()
    };
    check(way, &row, plain);
}
row!(slow_disk_row, nightly_slow_disk, nightly_steps_slow_disk);

fn broken_container_runtime_row(way: Way) {
    let image = Image::make("matrix", TOOLS, &[]);
    let row = Row {
        fault: "mount --bind /bin/false $(command -v podman)",
        repair: "umount $(command -v podman)",
        words: "cannot run a container of",
        ..Row::default()
    };
    check(way, &row, |cluster| in_image(plain(cluster), &image.0));
}
row!(
    broken_container_runtime_row,
    nightly_broken_container_runtime,
    nightly_steps_broken_container_runtime
);

/// The kernel's OOM killer is imitated: the hosts of this test share one kernel.
fn host_out_of_memory_row(way: Way) {
    let row = Row {
        fault: "(while [ ! -e stop ]; do pkill -KILL -xf 'sleep 1.5' || true; sleep 0.1; done; rm stop) >/dev/null 2>&1 &",
        repair: UNTIL_STOPPED,
        words: "status 137",
        fails_programs: true,
        ..Row::default()
    };
    check(way, &row, plain);
}
row!(
    host_out_of_memory_row,
    nightly_host_out_of_memory,
    nightly_steps_host_out_of_memory
);

fn failing_prolog_row(way: Way) {
    let row = Row {
        settings: "prolog = [\"/usr/bin/test\", \"-e\", \"DIR/home/project\"]\n",
        ..without_home("prolog")
    };
    check(way, &row, plain);
}
row!(
    failing_prolog_row,
    nightly_failing_prolog,
    nightly_steps_failing_prolog
);

fn missing_required_mount_row(way: Way) {
    let row = Row {
        settings: "required_mounts = [\"DIR/home\"]\n",
        setup: "mount --bind home home",
        fault: "umount home",
        repair: "mount --bind home home",
        words: "is not mounted",
        ..Row::default()
    };
    check(way, &row, plain);
}
row!(
    missing_required_mount_row,
    nightly_missing_required_mount,
    nightly_steps_missing_required_mount
);

/// `fault` adds a line to what the driver says. Programs then fail on the GPUs that match the shell
/// pattern `broken`.
fn check_gpu(way: Way, fault: &'static str, broken: &str, words: &'static str) {
    let row = Row {
        fault,
        repair: "echo count 2 >driver-node-2/driver",
        words,
        has_driver: true,
        ..Row::default()
    };
    check(way, &row, |cluster| {
        let file = format!(
            "{}/driver-$TRAINYARD_NODE/driver",
            cluster.folder().display()
        );
        JobFile::custom(&format!(
            "grep -qv count {file} && case $CUDA_VISIBLE_DEVICES in {broken}) exit 1;; esac; {WORK}"
        ))
    });
}

fn lost_gpu_row(way: Way) {
    check_gpu(
        way,
        "echo lost 0 >>driver-node-2/driver",
        "*0",
        "fell off the bus",
    );
}
row!(lost_gpu_row, nightly_lost_gpu, nightly_steps_lost_gpu);

fn gpu_needs_a_reset_row(way: Way) {
    check_gpu(
        way,
        "echo recovery 1 >>driver-node-2/driver",
        "*0",
        "needs a reset",
    );
}
row!(
    gpu_needs_a_reset_row,
    nightly_gpu_needs_a_reset,
    nightly_steps_gpu_needs_a_reset
);

fn stopped_fabric_manager_row(way: Way) {
    check_gpu(
        way,
        "echo fabric 2 >>driver-node-2/driver",
        "*",
        "GpuFabricNotReady",
    );
}
row!(
    stopped_fabric_manager_row,
    nightly_stopped_fabric_manager,
    nightly_steps_stopped_fabric_manager
);

fn infiniband_port_down_row(way: Way) {
    let row = Row {
        setup_bad: WITH_PORT,
        fault: "echo '1: DOWN' >ib/$(hostname)/mlx5_0/ports/1/state",
        repair: "echo '4: ACTIVE' >ib/$(hostname)/mlx5_0/ports/1/state",
        words: "InfinibandPortDown",
        // The ports are read once a minute, which is as long as the test waits.
        restarts_agent: true,
        ..Row::default()
    };
    check(way, &row, plain);
}
row!(
    infiniband_port_down_row,
    nightly_infiniband_port_down,
    nightly_steps_infiniband_port_down
);
