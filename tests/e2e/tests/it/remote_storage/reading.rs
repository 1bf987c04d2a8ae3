//! What jobs get when they read a bucket: declared data sets, the node's cache, and errors.

use trainyard_e2e::Daemon;
use trainyard_e2e::cluster::{CLUSTER, Gate, in_experiment};

use super::{Site, until};

fn start(site: &Site, name: &str, mount: &str, line: &str) {
    let flags = ["-c", CLUSTER, "-n", name, "-d", "--no-output-storage"];
    let arguments = [&flags[..], &["--mount", mount, "--", line]].concat();
    let run = in_experiment(&["run"], &arguments);
    site.cluster.command(run).unwrap();
}

fn put(site: &Site, name: &str, text: &str) {
    let local = site.cluster.write("local", text).unwrap();
    let put = site.file(&["put", &local, &format!("data:{name}")]);
    put.success().unwrap();
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_only_a_declared_mount_gets_an_old_file_and_no_later_job_does() {
    let site = Site::start("s3", 1);
    for (name, mount, expected) in [
        ("plain", "data:/sets", "old new new"),
        ("declared", "data:/sets:refreshSeconds=3600", "old old new"),
    ] {
        put(&site, "file", "old ");
        let gate = Gate::new(site.cluster.folder(), name).unwrap();
        // A file of the same second as the mount would count as new.
        std::thread::sleep(std::time::Duration::from_secs(1));
        let line = format!(
            "cd /sets; cat file; {}; cat file {name}",
            gate.wait_command()
        );
        start(&site, name, mount, &line);
        site.wait_log(name, "stdout.txt", "old");
        put(&site, "file", "new ");
        put(&site, name, "new");
        gate.open().unwrap();
        site.succeeds(name);
        assert_eq!(
            site.cluster.log(name, "stdout.txt").unwrap().trim(),
            expected
        );
    }
    start(
        &site,
        "later",
        "data:/sets:refreshSeconds=3600",
        "grep new /sets/file",
    );
    site.succeeds("later");
}

/// Binds the store again, through a relay that refuses all requests for `broken`, and delays those
/// for `slow`.
fn disturb(site: &mut Site) -> Daemon {
    let host = site.cluster.host("store");
    let (entrance, store) = (host.entrance(), format!("{}:8333", host.address()));
    let script = format!(
        "import time; from relay import Relay; relay = Relay('{store}', address=('', 8340)); \
         relay.reject('broken', 400, 'Broken', 1000); [relay.before('/slow ', lambda: time.sleep(1)) for _ in range(99)]; \
         print('ready', flush=True); time.sleep(900)"
    );
    let mut relay = Daemon::new(
        "relay",
        site.cluster.folder().join("relay.log"),
        move || {
            let mut command = entrance.command("/usr/bin/python3");
            let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/remote_storage");
            command
                .env("PYTHONPATH", directory)
                .args(["-B", "-c", &script]);
            command
        },
    );
    relay.start().unwrap();
    until("the relay is ready", || {
        relay.log_since_start().unwrap().contains("ready")
    });
    site.url = site.url.replace(":8333", ":8340");
    site.bind("writer");
    relay
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_a_job_that_ignores_an_error_fails_and_a_slow_one_gets_a_hint() {
    let mut site = Site::start("s3", 1);
    put(&site, "slow", "image");
    put(&site, "last.pt", "900");
    let _relay = disturb(&mut site);
    for (name, rest) in [("exits", "true"), ("goes-on", "sleep 600")] {
        let line = format!("ls /sets; test -e /sets/broken.pt || echo 100 >/sets/last.pt; {rest}");
        start(&site, name, "data:/sets", &line);
        site.fails(name, "ObjectStoreError");
        site.fails(name, "broken.pt");
    }
    assert_eq!(site.read("last.pt"), "900");

    let gate = Gate::new(site.cluster.folder(), "epochs").unwrap();
    let line = format!(
        "for n in $(seq 13); do cat /sets/slow; done; {}",
        gate.wait_command()
    );
    start(&site, "epochs", "data:/sets", &line);
    site.wait_log("epochs", "execution.log", "refreshSeconds=3600");
    gate.open().unwrap();
    site.succeeds("epochs");
}
