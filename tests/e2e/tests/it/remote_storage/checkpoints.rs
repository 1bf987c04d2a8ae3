//! Crosses the kinds of storage with the ways to save of `checkpoints.py`, and with a kill, a
//! reboot, a power cut and an outage. The node has its own kernel, so a power cut loses its caches.

use std::fs;
use std::time::Duration;

use serde_json::json;
use trainyard_e2e::cluster::{Cluster, WORKSPACE};
use trainyard_e2e::hosts::Ganesha;

use super::{Site, TIMEOUT, job, until};

const MACHINE: &str = "machine-1";
const WAYS: [&str; 6] = ["replace", "rotate", "shards", "seek", "mapped", "append"];
const OUTAGE: Duration = Duration::from_secs(20);

fn on_machine(cluster: &mut Cluster, command: &str) -> String {
    cluster.machine(MACHINE).uml.run(command, TIMEOUT).unwrap()
}

fn start_agent(cluster: &mut Cluster) {
    on_machine(
        cluster,
        "insmod /usr/lib/uml/modules/$(uname -r)/kernel/fs/fuse/fuse.ko",
    );
    // Gluster's client writes to /tmp, which is read-only here.
    let overlay = format!(
        "cd /run && mkdir kept upper work && mount --bind {0} kept && \
         mount -t overlay -o lowerdir=/tmp,upperdir=upper,workdir=work overlay /tmp && mount --bind kept {0}",
        cluster.folder().display()
    );
    on_machine(cluster, &overlay);
    cluster.machine(MACHINE).start_agent().unwrap();
}

fn start() -> Cluster {
    let builder = Cluster::builder()
        .nodes(0)
        .machines(1)
        .systemd()
        .host("store");
    let mut cluster = builder.prepare().unwrap();
    cluster.scheduler(1).daemon.start().unwrap();
    cluster.scheduler(1).wait_ready().unwrap();
    start_agent(&mut cluster);
    cluster.open_workspace(1).unwrap();
    // Root owns every file that the machine creates in the test's directory.
    cluster
        .command(["workspace", "update", "-n", WORKSPACE, "--allow-root"])
        .unwrap();
    cluster
}

fn bind(cluster: &Cluster, target: &str) {
    let binding = format!("data={target}");
    cluster
        .command([
            "workspace",
            "update",
            "-n",
            WORKSPACE,
            "--bind-storage",
            &binding,
        ])
        .unwrap();
}

fn no_fault_loses_a_checkpoint(cluster: &mut Cluster) {
    let notes = cluster.open_folder("notes").unwrap();
    let program = cluster
        .write("checkpoints.py", include_str!("checkpoints.py"))
        .unwrap();
    let train = job(&format!(
        "exec /usr/bin/python3 {program} {}",
        notes.display()
    ));
    // The kill uses the only retry.
    cluster
        .submit(
            "train",
            &train.set("constraints", json!({"maxRetryCount": 1})),
        )
        .unwrap();
    let read = |name: &str| fs::read_to_string(notes.join(name)).unwrap_or_default();
    let saves_again = |cluster: &Cluster, attempt: u32| {
        let count = |way| read(way).matches(&format!("attempt-{attempt} ")).count();
        let before = WAYS.map(count);
        until(&format!("attempt {attempt} saves in every way"), || {
            std::thread::sleep(Duration::from_millis(300));
            let shown = cluster.show("train").unwrap();
            assert_ne!(
                shown["executionState"], "failed",
                "{}",
                shown["executionInfo"]
            );
            WAYS.into_iter()
                .zip(before)
                .all(|(way, before)| count(way) >= before + 2)
        });
        assert_eq!(read("lost"), "");
    };
    saves_again(cluster, 1);

    let servers = [cluster.host("store"), cluster.scheduler_host(1)];
    servers.iter().for_each(|host| host.cut().unwrap());
    std::thread::sleep(OUTAGE);
    servers.iter().for_each(|host| host.heal().unwrap());
    saves_again(cluster, 1);

    on_machine(cluster, &format!("kill -KILL {}", read("pid")));
    saves_again(cluster, 2);

    for (attempt, is_orderly) in [(3, true), (4, false)] {
        if is_orderly {
            on_machine(cluster, "systemctl start shutdown.target");
        }
        let uml = &mut cluster.machine(MACHINE).uml;
        uml.kill().unwrap();
        uml.power_on().unwrap();
        start_agent(cluster);
        saves_again(cluster, attempt);
    }
    fs::write(notes.join("stop"), "").unwrap();
    assert_eq!(cluster.wait("train").unwrap(), 0);
}

#[test]
fn nightly_on_a_host_directory() {
    let mut cluster = start();
    bind(
        &cluster,
        &format!(
            "hostPath:{}",
            cluster.open_folder("data").unwrap().display()
        ),
    );
    no_fault_loses_a_checkpoint(&mut cluster);
}

#[test]
fn nightly_on_nfs() {
    let mut cluster = start();
    let _server =
        Ganesha::start(cluster.host("store"), &cluster.open_folder("data").unwrap()).unwrap();
    let create =
        format!("file-server create -w {WORKSPACE} -n nfs --address store --export /export");
    cluster.command(create.split(' ')).unwrap();
    bind(&cluster, "nfs:/");
    no_fault_loses_a_checkpoint(&mut cluster);
}

#[test]
#[ignore = "needs FUSE mounts"]
fn nightly_on_gluster() {
    no_fault_loses_a_checkpoint(&mut Site::serve("gluster", start()).cluster);
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_on_s3() {
    no_fault_loses_a_checkpoint(&mut Site::serve("s3", start()).cluster);
}

#[test]
fn nightly_a_managed_file_server_outlasts_the_jobs_of_its_host_but_not_its_package() {
    let mut cluster = start();
    let create = format!("file-server create -w {WORKSPACE} -n nfs --managed");
    cluster.command(create.split(' ')).unwrap();
    bind(&cluster, "nfs:/");
    let save = "[ ! -e saved ] || exit 0; trap 'sleep 1; echo >saved; exit' TERM; echo >begun; echo begun; sleep 600 & wait";
    cluster.submit("save", &job(save)).unwrap();
    cluster.follow("save").unwrap().wait_line("begun").unwrap();
    let listeners = |cluster: &mut Cluster| on_machine(cluster, "ss -Hltn sport = 7424 | wc -l");
    on_machine(&mut cluster, "systemctl start shutdown.target");
    assert_eq!(listeners(&mut cluster), "0\n");
    on_machine(
        &mut cluster,
        "systemctl stop shutdown.target && systemctl start trainyard-agent",
    );
    assert_eq!(cluster.wait("save").unwrap(), 0);
    assert_eq!(listeners(&mut cluster), "1\n");
    let remove = concat!(
        "ln -sf /usr/bin/systemctl /usr/bin/deb-systemd-invoke && sh ",
        env!("CARGO_MANIFEST_DIR"),
        "/../../deploy/debian/trainyard-agent/prerm remove"
    );
    on_machine(&mut cluster, remove);
    assert_eq!(listeners(&mut cluster), "0\n");
}
