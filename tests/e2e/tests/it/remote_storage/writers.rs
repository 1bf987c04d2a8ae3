//! Several writers, logs, and what a job's success needs.

use trainyard_e2e::cluster::{Binary, Gate, binary};
use trainyard_e2e::output;

use super::{AZURE_KEY, DATA, Site, job, path, until};

/// Runs the tests that call the file system without jobs.
fn two_mounts_agree(kind: &'static str) {
    let mut site = Site::start(kind, 1);
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/remote_storage");
    for program in ["mounts.py", "stores.py"] {
        let mut command = site.cluster.node("node-1").host.command("/usr/bin/python3");
        command
            .args(["-B", &format!("{directory}/{program}")])
            .arg(binary(Binary::Agent).unwrap())
            .arg(&site.url);
        command.env_clear().envs([
            ("PATH", path().as_str()),
            ("STORE_ACCESS_KEY_ID", "writer"),
            ("STORE_SECRET_ACCESS_KEY", "secret-of-the-writer"),
            ("STORE_ACCOUNT_KEY", AZURE_KEY),
        ]);
        output(&mut command).unwrap();
    }
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_two_mounts_agree_on_s3() {
    two_mounts_agree("s3");
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_two_mounts_agree_on_azure() {
    two_mounts_agree("azure");
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_a_conflict_fails_a_job_at_its_end_and_both_versions_stay() {
    let site = Site::start("s3", 2);
    let write = format!(
        "cd {DATA} && exec 3>>rows && touch opened-$(hostname) && until test -e opened-node-1 -a -e opened-node-2; do sleep 0.2; done; \
         hostname >&3 && exec 3>&- && hostname >weights-$(hostname)"
    );
    site.cluster
        .submit("both", &job("true").nodes(2).preparation(&write))
        .unwrap();
    site.fails("both", "FileConflict");
    let errors = &site.cluster.show("both").unwrap()["executionInfo"]["errors"];
    assert_eq!(errors[0]["code"], "FileConflict", "{errors}");
    let mut words = errors[0]["message"].as_str().unwrap().split(' ');
    let copy = words
        .find(|word| word.starts_with("rows.conflict-"))
        .unwrap();
    let mut rows = [site.read("rows"), site.read(copy.trim_end_matches('.'))];
    rows.sort();
    assert_eq!(
        rows,
        [site.read("weights-node-1"), site.read("weights-node-2")]
    );
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_logs_reach_the_store_while_a_job_runs_and_after_an_outage_at_its_end() {
    let site = Site::start("s3", 1);
    let gate = Gate::new(site.cluster.folder(), "log").unwrap();
    let command = format!("printf first; {}; echo last", gate.wait_command());
    let stored = |site: &Site| {
        let to = tempfile::tempdir_in(site.cluster.folder()).unwrap();
        let _ = site.file(&["get", "data:", "--to", to.path().to_str().unwrap()]);
        let mut cat = std::process::Command::new("find");
        output(
            cat.arg(to.path())
                .args(["-name", "stdout.txt", "-exec", "cat", "{}", "+"]),
        )
        .unwrap()
    };
    site.cluster
        .submit("quiet", &job(&command).log_below(DATA))
        .unwrap();
    until("the store has the open log", || {
        stored(&site).contains("first")
    });
    site.cluster.host("store").cut().unwrap();
    gate.open().unwrap();
    until("the copy has been given up", || {
        let log = site.cluster.log("quiet", "execution.log");
        log.is_ok_and(|log| log.contains("is incomplete on the share"))
    });
    site.cluster.host("store").heal().unwrap();
    site.succeeds("quiet");
    assert!(stored(&site).contains("firstlast\n"));
    assert!(
        !site
            .cluster
            .show("quiet")
            .unwrap()
            .to_string()
            .contains("OutputIncomplete")
    );

    site.cluster
        .submit("appends", &job("echo a >>log; echo b >>log"))
        .unwrap();
    site.succeeds("appends");
    assert_eq!(site.read("log"), "a\nb\n");
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_a_job_whose_mount_has_died_with_mapped_data_fails() {
    let mut site = Site::start("s3", 1);
    let gate = Gate::new(site.cluster.folder(), "map").unwrap();
    let program = "import mmap, os, sys; f = open('vectors', 'w+b'); f.truncate(4096); m = mmap.mmap(f.fileno(), 0); f.close(); \
                   m[:] = b'v' * 4096; print('mapped', flush=True); sys.stdin.read(); os._exit(0)";
    let command = format!(
        "/usr/bin/python3 -c \"{program}\" < <({})",
        gate.wait_command()
    );
    site.cluster.submit("map", &job(&command)).unwrap();
    site.wait_log("map", "stdout.txt", "mapped");
    site.kill_mount();
    gate.open().unwrap();
    site.fails("map", "daemon has exited");
}
