//! A fault on all nodes at once, for longer than the stall timeout. In every row, for jobs of
//! `trainyard run` and of `sbatch`: running jobs continue in the same attempt, queued jobs wait
//! without using a retry, no node is quarantined, and `trainyard status` names the cause. Also
//! pauses of the site, and Slurm jobs that run again.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;
use trainyard_e2e::cluster::{CLUSTER, Cluster, WORKSPACE, text};
use trainyard_e2e::output;

use super::Site;

const NODES: [&str; 2] = ["node-1", "node-2"];
const STALL_TIMEOUT: &str = "10s";
/// More than three stall timeouts.
const OUTAGE: Duration = Duration::from_secs(35);

/// Gives the client an account whose home is `home`, and mounts `home` and `corpus` from a server
/// of their own.
const SETUP: &str = r#"cp /etc/passwd passwd-$NODE; cp /etc/nsswitch.conf nsswitch-$NODE; mkfifo -m 666 silent-$NODE
    mount --bind passwd-$NODE /etc/passwd; mount --bind nsswitch-$NODE /etc/nsswitch.conf
    echo "admin:x:4321:4321::$PWD/home:/bin/sh" >>/etc/passwd
    serve home; serve corpus"#;
/// Defines `serve DIRECTORY` for each script.
const PRELUDE: &str = r#"cd "$0"
    serve() {
        bindfs -f --multithreaded -o attr_timeout=0,entry_timeout=0 export $1 >/dev/null 2>&1 </dev/null &
        echo $! >$1-$NODE.pid
        until grep -q " $PWD/$1 " /proc/self/mountinfo; do sleep 0.1; done
    }"#;

/// Scripts run on each node, in the cluster's directory.
struct Row {
    fault: &'static str,
    repair: &'static str,
    /// What `trainyard status` says.
    words: &'static str,
    /// The directory that the jobs use.
    directory: &'static str,
}

fn script(cluster: &mut Cluster, node: &str, script: &str) -> Command {
    let directory = cluster.folder().to_owned();
    let mut command = cluster.node(node).host.command("/bin/sh");
    let script = format!("NODE={node}; {PRELUDE}\n{script}");
    command.args(["-ec", &script]).arg(directory);
    command
}

fn on_all_nodes(cluster: &mut Cluster, text: &str) {
    for node in NODES {
        output(&mut script(cluster, node, text)).unwrap();
    }
}

/// Stops the servers when the test ends: one that is frozen would outlive it.
struct Servers(Vec<Command>);

impl Drop for Servers {
    fn drop(&mut self) {
        for command in &mut self.0 {
            let _ = command.output();
        }
    }
}

fn start() -> (Servers, Site) {
    let builder = Cluster::builder().nodes(NODES.len()).gpus(4);
    let mut cluster = builder.prepare().unwrap();
    for name in ["export", "home", "corpus"] {
        cluster.open_folder(name).unwrap();
    }
    let corpus = cluster.folder().join("corpus");
    for node in NODES {
        let file = cluster.install().join(format!("nodes/{node}/agent.toml"));
        let settings = fs::read_to_string(&file).unwrap();
        let more = format!("job_users = \"same\"\nrequired_mounts = [{corpus:?}]\n");
        fs::write(&file, settings + &more).unwrap();
    }
    on_all_nodes(&mut cluster, SETUP);
    let stop = "kill -KILL $(cat *-$NODE.pid)";
    let servers = Servers(NODES.map(|node| script(&mut cluster, node, stop)).into());
    cluster.scheduler(1).daemon.start().unwrap();
    for node in cluster.nodes() {
        node.daemon.start().unwrap();
    }
    cluster.wait_ready().unwrap();
    (servers, Site::on(cluster, NODES.len()))
}

impl Site {
    fn set_stall_timeout(&self, timeout: &str) {
        self.run(&format!(
            "trainyard cluster policy -n {CLUSTER} --stall-timeout {timeout}"
        ));
    }

    fn all_jobs(&self) -> Vec<Value> {
        let list = |arguments: &[&str]| {
            let listed = self.cluster.json(arguments.to_vec()).unwrap();
            listed.as_array().cloned().unwrap_or_default()
        };
        let jobs_of = |experiment: &Value| {
            let name = text(experiment, "/name");
            let id = name.rsplit('/').next().unwrap();
            list(&["job", "list", "-w", WORKSPACE, "-e", id])
        };
        let experiments = list(&["experiment", "list", "-w", WORKSPACE]);
        experiments.iter().flat_map(jobs_of).collect()
    }
}

fn check(row: &Row) {
    let (_servers, mut site) = start();
    site.set_stall_timeout(STALL_TIMEOUT);
    let (work, used) = (
        site.directory.display(),
        site.cluster.folder().join(row.directory),
    );
    let used = used.display();
    let train = format!(
        "touch {work}/started-$1-$TRAINYARD_NODE
        for step in $(seq 9999); do
            echo step $step; date >>{used}/checkpoint; id -un; sleep 0.3
            [ ! -e {work}/finish ] || exit 0
        done"
    );
    let command = format!("sh {work}/train.sh");
    let run = format!("trainyard run --detach -c {CLUSTER} --gpus 1");
    let queue = format!(
        "for _ in 1 2 3; do
            {run} --directory {used} -- id -un
            sbatch -G1 -D {used} -o /dev/null --wrap 'id -un'
        done"
    );
    site.write("train.sh", &train);
    site.run(&format!("{run} --nodes 2 --each-node -- {command} run"));
    site.submit("-N2 --gpus-per-node=1", &format!("srun {command} step"));
    // A command waits for a directory that hangs, and fails like any program in one that returns
    // errors. FUSE aborts a call that is in progress when its server dies.
    let commands = format!(
        "touch {work}/started-commands
        until [ -e {work}/finish ]; do
            said=$(trainyard-run --all true 2>&1) || echo $said | grep -E 'not connected|connection abort' || exit
            sleep 1
        done"
    );
    site.write("commands.sh", &commands);
    site.run(&format!(
        "{run} --nodes 2 --directory {used} -- sh {work}/commands.sh"
    ));
    site.until("the jobs run on both nodes", || {
        site.run("ls").matches("started-").count() == 5
    });

    on_all_nodes(&mut site.cluster, row.fault);
    let began = Instant::now();
    // An account that was looked up just before the fault is still fresh.
    std::thread::sleep(Duration::from_secs(5));
    site.run(&queue);
    site.until("status names the cause on both nodes", || {
        let status = site.attempt("trainyard status").stdout;
        let names = |node: &&str| {
            status
                .lines()
                .any(|line| line.contains(node) && line.contains(row.words))
        };
        NODES.iter().all(names)
    });
    std::thread::sleep(OUTAGE.saturating_sub(began.elapsed()));
    let has_ended = |job: &Value| matches!(text(job, "/executionState"), "succeeded" | "failed");
    let ended: Vec<Value> = site.all_jobs().into_iter().filter(has_ended).collect();
    assert_eq!(ended, [Value::Null; 0]);

    on_all_nodes(&mut site.cluster, row.repair);
    site.write("finish", "");
    site.until("all jobs have ended", || {
        site.all_jobs().iter().all(has_ended)
    });
    let jobs = site.all_jobs();
    assert_eq!(jobs.len(), 9);
    for job in jobs {
        assert_eq!(text(&job, "/executionState"), "succeeded", "{job:#}");
        assert!(job["retryCount"].is_null(), "{job:#}");
        let attempts = job["attempts"].as_array().unwrap();
        assert!(
            job["spec"]["nodeCount"] == 1 || attempts.len() == 1,
            "{job:#}"
        );
    }
    site.until("status no longer names the cause", || {
        let status = site.attempt("trainyard status").stdout;
        assert!(!status.contains("quarantined"), "{status}");
        !status.contains(row.words)
    });
}

#[test]
fn nightly_directory_service_is_unavailable() {
    check(&Row {
        fault: "echo 'passwd: absent [UNAVAIL=return] files' >/etc/nsswitch.conf",
        repair: "echo 'passwd: files' >/etc/nsswitch.conf",
        words: "the directory service is unavailable",
        directory: "home",
    });
}

/// Reading the accounts blocks on a pipe without a writer.
#[test]
fn nightly_directory_service_hangs() {
    check(&Row {
        fault: "mount --bind silent-$NODE /etc/passwd",
        repair: "exec 3<>silent-$NODE; umount -l /etc/passwd; sleep 1",
        words: "the directory service does not respond",
        directory: "home",
    });
}

#[test]
fn nightly_home_directories_hang() {
    check(&Row {
        fault: "kill -STOP $(cat home-$NODE.pid)",
        repair: "kill -CONT $(cat home-$NODE.pid)",
        words: "StorageHangs",
        directory: "home",
    });
}

#[test]
fn nightly_home_directories_fail() {
    check(&Row {
        fault: "kill -KILL $(cat home-$NODE.pid)",
        repair: "umount -l home; serve home",
        words: "StorageHangs",
        directory: "home",
    });
}

#[test]
fn nightly_file_server_of_a_required_mount_hangs() {
    check(&Row {
        fault: "kill -STOP $(cat corpus-$NODE.pid)",
        repair: "kill -CONT $(cat corpus-$NODE.pid)",
        words: "corpus is not responding",
        directory: "corpus",
    });
}

#[test]
fn nightly_an_agent_restarts_while_the_directory_service_hangs() {
    let (_servers, mut site) = start();
    let job = site.submit(
        "-N2 --gpus-per-node=1",
        "srun sh -c 'touch started-$SLURM_PROCID; until [ -e finish ]; do sleep 0.2; done'",
    );
    site.until("the job runs", || {
        site.run("ls").matches("started-").count() == 2
    });
    on_all_nodes(&mut site.cluster, "mount --bind silent-$NODE /etc/passwd");
    let node = site.cluster.node("node-2");
    node.daemon.kill().unwrap();
    node.daemon.start().unwrap();
    node.wait_ready().unwrap();
    site.write("finish", "");
    assert_eq!(site.wait(&job), "COMPLETED|0:0");
}

#[test]
fn a_pause_holds_the_queue_and_a_failed_job_can_be_requeued() {
    let site = Site::start(1);
    site.run("trainyard pause --reason 'new switches'");
    let job = site.submit("--export=ALL,WORD=kept", "echo $WORD >>runs; [ -e fixed ]");
    let said = "by admin: new switches";
    assert_eq!(
        site.run("squeue -h -o %r").trim(),
        format!("SitePaused {said}")
    );
    for command in [
        "trainyard status".to_owned(),
        format!("trainyard job explain {job}"),
    ] {
        let printed = site.attempt(&command).stdout;
        assert!(
            printed.contains(&format!("the site is paused {said}")),
            "{printed}"
        );
    }
    assert!(site.run("trainyard audit").contains("PauseSite"));
    assert_eq!(site.run("trainyard resume"), "resumed the site\n");
    assert_eq!(site.wait(&job), "FAILED|1:0");

    site.run(&format!("trainyard job retry {job}"));
    assert_eq!(site.wait(&job), "FAILED|1:0");
    site.run(&format!("touch fixed; scontrol requeuehold {job}"));
    assert_eq!(site.run("squeue -h -o %r").trim(), "JobHeldUser");
    site.run(&format!("scontrol release {job}"));
    assert_eq!(site.wait(&job), "COMPLETED|0:0");
    assert_eq!(site.read("runs"), "kept\n".repeat(3));
    let refused = site.attempt(&format!("scontrol requeue {job}")).stderr;
    assert!(refused.contains("has already finished"), "{refused}");
}

#[test]
fn nightly_a_stalled_job_is_requeued_but_not_during_a_pause() {
    let site = Site::start(1);
    site.set_stall_timeout("5s");
    let job = site.submit(
        "",
        "echo step 1; echo run >>runs; [ -n \"$SLURM_RESTART_COUNT\" ] || sleep 600",
    );
    site.until("the job runs", || !site.read("runs").is_empty());
    site.run("trainyard pause");
    std::thread::sleep(Duration::from_secs(15));
    let explained = site.run(&format!("trainyard job explain {job}"));
    assert!(
        explained.contains("is running")
            && explained.contains("not counted while the site is paused"),
        "{explained}"
    );
    site.run("trainyard resume");
    assert_eq!(site.wait(&job), "COMPLETED|0:0");
    assert_eq!(site.read("runs"), "run\nrun\n");
}
