//! Jobs on GlusterFS, S3 (SeaweedFS) and Azure Blob Storage (Azurite). Each server runs on its own
//! host of the test's network.

mod checkpoints;
mod reading;
mod views;
mod writers;

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::json;
use trainyard_e2e::cluster::{
    CLUSTER, Cluster, Finished, Gate, JobFile, Timing, WORKSPACE, in_experiment, run, text,
};
use trainyard_e2e::{Daemon, output, wait_until};

const TIMEOUT: Duration = Duration::from_secs(180);
const DATA: &str = "$AZ_BATCHAI_JOB_MOUNT_ROOT/data";
const AZURE_KEY: &str = "c2VjcmV0LW9mLXRoZS1hY2NvdW50";

struct Site {
    server: Daemon,
    cluster: Cluster,
    url: String,
}

impl Site {
    fn start(kind: &'static str, nodes: usize) -> Site {
        Site::with_timing(kind, nodes, Timing::default())
    }

    fn with_timing(kind: &'static str, nodes: usize, timing: Timing) -> Site {
        let mut cluster = Cluster::builder()
            .nodes(nodes)
            .timing(timing)
            .host("store")
            .prepare()
            .unwrap();
        cluster.scheduler(1).daemon.start().unwrap();
        for node in cluster.nodes() {
            node.daemon.start().unwrap();
        }
        cluster.wait_ready().unwrap();
        cluster.open_workspace(nodes).unwrap();
        Site::serve(kind, cluster)
    }

    /// Starts the server on the host `store`, and binds it as `data`.
    fn serve(kind: &'static str, cluster: Cluster) -> Site {
        let (here, path) = (Path::new(env!("CARGO_MANIFEST_DIR")), path());
        let (host, directory) = (cluster.host("store"), cluster.folder().join("served"));
        let (entrance, address) = (host.entrance(), host.address());
        let server = Daemon::new(kind, cluster.folder().join("server.log"), move || {
            let mut command = entrance.command(here.join("storage-server"));
            command
                .env("PATH", &path)
                .arg(kind)
                .arg(address.to_string())
                .arg(&directory);
            command
        });
        let url = match kind {
            "s3" => format!("s3://data/lab?endpoint=http://{address}:8333"),
            "azure" => format!("azure://account/data?endpoint=http://{address}:10000/account"),
            _ => format!("gluster://{address}/data"),
        };
        let mut site = Site {
            server,
            cluster,
            url,
        };
        site.start_server();
        site.bind("writer");
        site
    }

    fn start_server(&mut self) {
        self.server.start().unwrap();
        until("the server is ready", || {
            self.server.log_since_start().unwrap().contains("ready")
        });
    }

    fn bind(&self, s3_user: &str) {
        let mut command = self.cluster.raw_command().unwrap();
        command
            .args(["workspace", "update", "-n", WORKSPACE, "--bind-storage"])
            .arg(format!("data={}", self.url));
        command
            .env("AWS_ACCESS_KEY_ID", s3_user)
            .env("AWS_SECRET_ACCESS_KEY", format!("secret-of-the-{s3_user}"));
        command.env("AZURE_STORAGE_KEY", AZURE_KEY);
        run(command).unwrap().success().unwrap();
    }

    /// Creates the cluster of two nodes again, with the storage at `$AZ_BATCHAI_MOUNT_ROOT/data`.
    fn mount_in_cluster(&self) {
        let container =
            json!({"accountName": "account", "containerName": "data", "relativeMountPath": "data"});
        let file = json!({"nodeSetup": {"mountVolumes": {"azureBlobFileSystems": [container]}}});
        let file = self
            .cluster
            .write("cluster.json", &file.to_string())
            .unwrap();
        self.cluster
            .command(["cluster", "delete", "-w", WORKSPACE, "-n", CLUSTER, "-y"])
            .unwrap();
        self.cluster
            .command([
                "cluster", "create", "-w", WORKSPACE, "-n", CLUSTER, "-t", "2", "-f", &file,
            ])
            .unwrap();
    }

    fn file(&self, arguments: &[&str]) -> Finished {
        self.cluster
            .attempt([&["file"], arguments, &["-w", WORKSPACE]].concat())
            .unwrap()
    }

    fn read(&self, name: &str) -> String {
        let to = self.cluster.folder().join(format!("copy-of-{name}"));
        self.file(&["get", &format!("data:{name}"), "--to", to.to_str().unwrap()])
            .success()
            .unwrap();
        fs::read_to_string(to).unwrap()
    }

    fn succeeds(&self, name: &str) {
        let job = self
            .cluster
            .wait_job(name, "has ended", |job| {
                matches!(text(job, "/executionState"), "succeeded" | "failed")
            })
            .unwrap();
        assert_eq!(text(&job, "/executionState"), "succeeded", "{job:#}");
    }

    fn fails(&self, name: &str, words: &str) {
        assert_ne!(self.cluster.wait(name).unwrap(), 0);
        let errors = self.cluster.show(name).unwrap()["executionInfo"]["errors"].to_string();
        assert!(errors.contains(words), "{errors}");
    }

    fn wait_log(&self, name: &str, file: &str, words: &str) {
        until(words, || {
            self.cluster
                .log(name, file)
                .is_ok_and(|log| log.contains(words))
        });
    }

    /// Starts a job that has written to an open file, and closes it after the gate.
    fn start_writer(&self, name: &str) -> Gate {
        let gate = Gate::new(self.cluster.folder(), name).unwrap();
        let command = format!(
            r#"perl -e '$| = 1; open F, ">{name}"; syswrite F, "result\n"; print "written\n"; <STDIN>; print "closing\n"' < <({})"#,
            gate.wait_command()
        );
        self.cluster.submit(name, &job(&command)).unwrap();
        self.wait_log(name, "stdout.txt", "written");
        gate
    }

    fn restart_agents(&mut self) {
        for node in self.cluster.nodes() {
            node.daemon.kill().unwrap();
            node.daemon.start().unwrap();
            node.wait_ready().unwrap();
        }
    }

    fn on_node(&mut self, script: &str) -> String {
        output(
            self.cluster
                .node("node-1")
                .host
                .command("sh")
                .args(["-c", script]),
        )
        .unwrap()
    }

    /// Kills the daemon of the only mount.
    fn kill_mount(&mut self) {
        let folder = self.cluster.folder().display().to_string();
        let record = self.on_node(&format!(
            "find {folder} -path '*/remote/*/daemon.json' -exec cat {{}} +"
        ));
        let record: serde_json::Value = serde_json::from_str(&record).unwrap();
        self.on_node(&format!("kill -9 {}", record["pid"]));
    }

    /// Each node reads an uploaded file and waits for the other node's. Logs and results are on the
    /// storage too.
    fn run_on_two_nodes(&self) {
        let input = self.cluster.write("input", "numbers\n").unwrap();
        self.file(&["put", &input, "data:input"]).success().unwrap();
        let exchange = format!(
            "cd {DATA} && cp input part-$(hostname) && until test -s part-node-1 -a -s part-node-2; do sleep 0.2; done"
        );
        let both = job("cat part-* | tee sum >$AZ_BATCHAI_OUTPUT_model/weights")
            .nodes(2)
            .preparation(&exchange);
        let both = both.log_below(DATA).set(
            "outputDirectories",
            json!([{"id": "model", "pathPrefix": DATA}]),
        );
        self.cluster.submit("both", &both).unwrap();
        self.succeeds("both");
        assert_eq!(self.read("sum"), "numbers\nnumbers\n");
        let list = in_experiment(&["job", "file", "list"], &["-n", "both", "-d", "model"]);
        assert!(self.cluster.command(list).unwrap().contains("weights"));
    }
}

/// With the servers, and with rclone as another client. Nodes have neither.
fn path() -> String {
    let programs = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../target/frameworks/storage/bin"
    );
    format!("{programs}:{}", std::env::var("PATH").unwrap())
}

fn job(command: &str) -> JobFile {
    let container =
        json!({"accountName": "account", "containerName": "data", "relativeMountPath": "data"});
    let job =
        JobFile::custom(&format!("cd {DATA} || exit; {command}")).log_below("$AZ_BATCHAI_JOB_TEMP");
    job.set("mountVolumes", json!({"azureBlobFileSystems": [container]}))
}

fn until(what: &str, mut holds: impl FnMut() -> bool) {
    wait_until(what, TIMEOUT, || Ok(holds().then_some(()))).unwrap();
}

#[test]
#[ignore = "needs FUSE mounts"]
fn nightly_jobs_share_a_gluster_volume_and_wait_out_its_outage() {
    let mut site = Site::start("gluster", 2);
    site.run_on_two_nodes();
    let gate = site.start_writer("restarted");
    site.restart_agents();
    gate.open().unwrap();
    site.succeeds("restarted");

    site.server.kill().unwrap();
    site.cluster
        .submit("patient", &job("cp restarted again"))
        .unwrap();
    site.cluster
        .wait_job("patient", "names the outage", |job| {
            job.to_string().contains("cannot reach gluster://")
        })
        .unwrap();
    site.start_server();
    site.succeeds("patient");
    assert_eq!(site.read("again"), "result\n");

    site.url.push_str("-typo");
    site.bind("");
    site.file(&["ls", "data:"]).success().unwrap_err();
    site.cluster.submit("typo", &job("true")).unwrap();
    site.fails("typo", "no such volume");
}

fn a_job_succeeds_only_after_its_upload(kind: &'static str) {
    let mut site = Site::start(kind, 2);
    site.run_on_two_nodes();
    let gate = site.start_writer("late");
    site.cluster.host("store").cut().unwrap();
    gate.open().unwrap();
    site.wait_log("late", "stdout.txt", "closing");
    site.restart_agents();
    assert_eq!(
        text(&site.cluster.show("late").unwrap(), "/executionState"),
        "running"
    );
    site.cluster.host("store").heal().unwrap();
    site.succeeds("late");
    assert_eq!(site.read("late"), "result\n");
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_a_job_on_s3_succeeds_only_after_its_upload() {
    a_job_succeeds_only_after_its_upload("s3");
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_a_job_on_azure_succeeds_only_after_its_upload() {
    a_job_succeeds_only_after_its_upload("azure");
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_keys_stay_secret_and_files_that_miss_the_store_are_kept() {
    let mut site = Site::start("s3", 1);
    let gate = site.start_writer("crash");
    let folder = site.cluster.folder().display().to_string();
    let files = site.on_node(&format!(
        "grep -rls -D skip --exclude-dir=served secret-of-the {folder}; true"
    ));
    assert_eq!(files.trim(), "");
    let environment = in_experiment(&["job", "exec"], &["-n", "crash", "--", "env"]);
    for shown in [
        site.on_node("ps -eww -o args"),
        site.cluster.command(environment).unwrap(),
        site.cluster
            .command(["workspace", "show", "-n", WORKSPACE, "-o", "json"])
            .unwrap(),
    ] {
        assert!(!shown.contains("secret-of-the"), "{shown}");
    }
    site.kill_mount();
    gate.open().unwrap();
    site.fails("crash", "daemon has exited");
    let kept = site.on_node(&format!(
        "find {folder} -path '*/not-uploaded-0/crash' -exec cat {{}} +"
    ));
    assert_eq!(kept.trim(), "result");

    site.bind("stranger");
    site.cluster.submit("stranger", &job("true")).unwrap();
    site.fails("stranger", "check the credentials");

    site.bind("reader");
    site.cluster
        .submit("reader", &job("echo result >refused; sleep 600"))
        .unwrap();
    site.fails("reader", "the store refused the upload");

    site.bind("writer");
    let gate = site.start_writer("cancelled");
    site.server.kill().unwrap();
    // The server dies only after its parents, and could still accept the file.
    let address = site.cluster.host("store").address();
    let connect = format!("bash -c ': </dev/tcp/{address}/8333' || echo closed");
    until("the store is down", || {
        site.on_node(&connect).contains("closed")
    });
    gate.open().unwrap();
    site.wait_log("cancelled", "stdout.txt", "closing");
    site.cluster
        .command(in_experiment(&["job", "terminate"], &["-n", "cancelled"]))
        .unwrap();
    site.fails("cancelled", "did not reach");
    until("the mount's daemon has exited", || {
        !site
            .on_node("ps -e -o args")
            .contains("trainyard-mount bucket {")
    });
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_checkpoints_that_are_renamed_are_complete() {
    let site = Site::start("s3", 1);
    let save = "for step in 1 2 3 4; do mkdir tmp-$step; for shard in $(seq 80); do echo $step/$shard >tmp-$step/$shard; done; \
                mv tmp-$step $step || exit; done";
    site.cluster.submit("save", &job(save)).unwrap();
    site.succeeds("save");
    let load = "for step in 1 2 3 4; do for shard in $(seq 80); do grep -qx $step/$shard $step/$shard || exit; done; done";
    site.cluster.submit("load", &job(load)).unwrap();
    site.succeeds("load");
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_a_node_that_returns_does_not_replace_newer_checkpoints() {
    let timing = Timing {
        lease_ms: 15_000,
        ..Timing::short_lease()
    };
    let mut site = Site::with_timing("s3", 2, timing);
    site.mount_in_cluster();
    let gate = Gate::new(site.cluster.folder(), "save").unwrap();
    let save = format!(
        "exec 3>own 4>$AZ_BATCHAI_MOUNT_ROOT/data/shared; echo written; test $TRAINYARD_ATTEMPT = 2 || {}; \
         echo $TRAINYARD_ATTEMPT >&3 & echo $TRAINYARD_ATTEMPT >&4; wait",
        gate.wait_command()
    );
    site.cluster.submit("save", &job(&save)).unwrap();
    site.wait_log("save", "stdout.txt", "written");
    let shown = site.cluster.show("save").unwrap();
    let first = text(&shown, "/attempts/0/nodes/0/node").trim_start_matches("nodes/");
    site.cluster.node(first).host.cut().unwrap();
    site.cluster.node(first).daemon.kill().unwrap();
    gate.open().unwrap();
    site.succeeds("save");

    site.cluster.node(first).host.heal().unwrap();
    site.cluster.node(first).daemon.start().unwrap();
    // It ends only when the mounts of both nodes have nothing left to upload.
    let load = job("true")
        .nodes(2)
        .preparation("grep -x 2 $AZ_BATCHAI_MOUNT_ROOT/data/shared");
    site.cluster.submit("load", &load).unwrap();
    site.succeeds("load");
    assert_eq!([site.read("own"), site.read("shared")], ["2\n", "2\n"]);
    let folder = site.cluster.folder().display().to_string();
    let kept = site.on_node(&format!(
        "find {folder} -name mounts -prune -o -path '*/not-uploaded-0/shared' -exec cat {{}} +"
    ));
    assert_eq!(kept.trim(), "1");
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_a_node_sees_the_new_version_of_a_file_that_it_has_created() {
    let site = Site::start("s3", 2);
    site.mount_in_cluster();
    let input = site.cluster.write("input", "put\n").unwrap();
    site.file(&["put", &input, "data:uploaded"])
        .success()
        .unwrap();
    for (step, other) in ["node-2", "node-1", "node-2"].into_iter().enumerate() {
        let append =
            format!("cd $AZ_BATCHAI_MOUNT_ROOT/data && echo {step} | tee -a created uploaded");
        let run = in_experiment(
            &["run"],
            &[
                "-c",
                CLUSTER,
                "--no-output-storage",
                "--exclude",
                other,
                "--",
                &append,
            ],
        );
        site.cluster.command(run).unwrap();
    }
    assert_eq!(site.read("created"), "0\n1\n2\n");
    assert_eq!(site.read("uploaded"), "put\n0\n1\n2\n");
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_a_stored_input_path_leads_to_the_input_on_another_node() {
    let site = Site::start("s3", 2);
    let run = |flags: &str, line: &str| {
        let flags = flags
            .split(' ')
            .chain(["-c", CLUSTER, "--output-storage", "data", "--", line]);
        site.cluster
            .command(in_experiment(&["run"], &Vec::from_iter(flags)))
            .unwrap()
    };
    run("-n base", "echo weights >$TRAINYARD_OUTPUT/model");
    run(
        "-n lora --depends-on base --exclude node-2",
        "echo $TRAINYARD_INPUTS/base >$TRAINYARD_OUTPUT/base",
    );
    let merged = run(
        "--depends-on lora --exclude node-1",
        "cat $(cat $TRAINYARD_INPUTS/lora/base)/model",
    );
    assert_eq!(merged, "weights\n");
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_a_job_runs_again_if_its_lease_expires_before_its_upload() {
    let timing = Timing {
        lease_ms: 15_000,
        ..Timing::short_lease()
    };
    let mut site = Site::with_timing("s3", 2, timing);
    site.mount_in_cluster();
    let gate = Gate::new(site.cluster.folder(), "save").unwrap();
    let save = format!(
        "exec 3>$AZ_BATCHAI_MOUNT_ROOT/data/result; echo written; test $TRAINYARD_ATTEMPT != 1 || {}; echo closing; echo $TRAINYARD_ATTEMPT >&3",
        gate.wait_command()
    );
    site.cluster
        .submit("save", &JobFile::custom(&save))
        .unwrap();
    site.wait_log("save", "stdout.txt", "written");
    site.cluster.host("store").cut().unwrap();
    gate.open().unwrap();
    site.wait_log("save", "stdout.txt", "closing");
    site.cluster.scheduler(1).daemon.kill().unwrap();
    until("the lease has expired", || {
        site.cluster.log_tails().contains("the lease has expired")
    });
    site.cluster.host("store").heal().unwrap();
    site.cluster.scheduler(1).daemon.start().unwrap();
    site.succeeds("save");
    assert_eq!(site.read("result"), "2\n");
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_a_checkpoint_that_is_saved_at_a_shutdown_reaches_the_next_attempt() {
    let mut site = Site::start("s3", 2);
    let save = "test $TRAINYARD_ATTEMPT = 1 || exec cp saved resumed; \
                trap 'echo state >saved; exit 143' TERM; echo started; sleep 600 & wait";
    site.cluster.submit("save", &job(save)).unwrap();
    site.wait_log("save", "stdout.txt", "started");
    let shown = site.cluster.show("save").unwrap();
    let first = text(&shown, "/attempts/0/nodes/0/node").trim_start_matches("nodes/");
    let node = site.cluster.node(first);
    let stopping = "mount -t tmpfs none /run && mkdir -p /run/systemd/system && \
                    printf '#!/bin/sh\\necho stopping\\n' >/run/stopping && chmod +x /run/stopping && \
                    mount --bind /run/stopping /usr/bin/systemctl";
    output(node.host.command("sh").args(["-c", stopping])).unwrap();
    node.daemon.terminate(TIMEOUT).unwrap();
    node.host.cut().unwrap();
    let shown = site.cluster.show_node(first).unwrap();
    assert_eq!(
        shown["stateReason"],
        "the host shut down",
        "{}",
        site.cluster.log_tails()
    );
    site.succeeds("save");
    assert_eq!(site.read("resumed"), "state\n");
}
