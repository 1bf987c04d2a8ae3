//! What the processes of a job have to themselves, and that all of them belong to the job.

use std::fs;
use std::process::Command;

use serde_json::json;
use trainyard_e2e::cluster::{CLUSTER, Cluster, JobFile, WORKSPACE, in_experiment};
use trainyard_e2e::output;

use super::{ANN, SHARE, Site, create_directory, snapshot};
use crate::containers::{Image, TOOLS, podman};

const SLEEP: &str = "sleep 600";

/// Runs a shell command on the node, as root.
pub(super) fn on_node(site: &mut Site, command: &str) -> String {
    let mut shell = site.cluster.node("node-1").host.command("bash");
    output(shell.args(["-c", command])).unwrap()
}

/// How many mounts belong to attempts of this site. A host also inherits those of other sites on
/// this machine.
fn attempt_mounts(site: &Site, mountinfo: &str) -> usize {
    let own = site.cluster.folder().to_str().unwrap();
    let is_own = |line: &&str| line.contains(own) && line.contains("/attempts/");
    mountinfo.lines().filter(is_own).count()
}

fn restart_agent(site: &mut Site) {
    let node = site.cluster.node("node-1");
    node.daemon.kill().unwrap();
    node.daemon.start().unwrap();
    node.wait_ready().unwrap();
}

#[test]
fn a_new_site_gives_jobs_their_users_accounts_and_their_own_shared_memory() {
    let mut site = Site::start("");
    assert!(
        !site
            .cluster
            .attempt(["status"])
            .unwrap()
            .stdout
            .contains("NOTICE")
    );
    let shared = site.succeed("carl", "no-account", &JobFile::custom("id -un"));
    assert!(
        ["nobody\n", "trainyard\n"].contains(&shared.as_str()),
        "{shared}"
    );

    let job = JobFile::custom(SLEEP).preparation("echo prepared >/dev/shm/data");
    site.submit("ann", "waits", &job);
    assert_eq!(
        site.exec("ann", "waits", "id -un; cat /dev/shm/data"),
        "ann\nprepared\n"
    );
    restart_agent(&mut site);
    assert_eq!(site.exec("ann", "waits", "cat /dev/shm/data"), "prepared\n");
    assert_eq!(
        site.succeed("ann", "other", &JobFile::custom("ls /dev/shm")),
        ""
    );
    assert!(!on_node(&mut site, "ls /dev/shm").contains("data"));

    // A command in bob's job sees no more processes than his tasks do.
    site.submit("bob", "looks", &JobFile::custom("sleep 601"));
    let seen = site.exec("bob", "looks", "cat /proc/[0-9]*/cmdline | tr '\\0' ' '");
    assert!(
        seen.contains("sleep 601") && !seen.contains(SLEEP),
        "{seen}"
    );

    let mounts = on_node(&mut site, "cat /proc/self/mountinfo");
    assert_eq!(attempt_mounts(&site, &mounts), 2, "{mounts}");
    site.terminate("looks");
    site.terminate("waits");
    let mounts = on_node(&mut site, "cat /proc/self/mountinfo");
    assert_eq!(attempt_mounts(&site, &mounts), 0, "{mounts}");

    let fills = JobFile::custom("head -c 1500M /dev/zero >/dev/shm/large");
    let fills = fills.set("resourcesPerNode", json!({"gpus": 0, "memoryGB": 1}));
    let error = site.fail("ann", "fills", &fills);
    assert!(error.contains("used all of its 1 GB"), "{error}");
}

#[test]
fn an_existing_site_keeps_what_jobs_share_and_status_names_it() {
    const SHARED: &str = "isolate_jobs = false";
    let builder = Cluster::builder().without_isolation_settings();
    let mut site = Site::start_as(builder.lease_witnesses(), SHARED);
    let job = JobFile::custom("id -un | tee /dev/shm/kept");
    assert_ne!(site.succeed("ann", "old", &job), "ann\n");
    assert!(on_node(&mut site, "ls /dev/shm").contains("kept"));
    let own = site.directory(&site.cluster.logs(), "old");
    assert_eq!(super::owner_and_mode(&own).1, 0o755);
    site.submit("ann", "running", &JobFile::custom(SLEEP));
    let on_host = site.cluster.open_folder("scratch").unwrap().join("logs");
    let on_host = JobFile::custom("id -un").log_below(on_host.to_str().unwrap());
    site.succeed("ann", "old-host", &on_host);
    fs::write(site.cluster.open_folder("project").unwrap().join("x"), "").unwrap();
    let context = in_experiment(
        &["run"],
        &[
            "-c",
            CLUSTER,
            "--gpus",
            "1",
            "--context",
            "project",
            "--",
            "id -un",
        ],
    );
    site.run("ann", &context).success().unwrap();
    let before = site.exec("ann", "running", "id -un; cat /dev/shm/kept");

    let file = site.cluster.install().join("nodes/node-1/agent.toml");
    let settings = fs::read_to_string(&file).unwrap();
    fs::write(&file, settings.replace(SHARED, "")).unwrap();
    restart_agent(&mut site);
    assert_ne!(site.succeed("ann", "kept", &on_host), "ann\n");
    let status = site.cluster.attempt(["status"]).unwrap().stdout;
    assert!(status.contains("keeps"), "{status}");
    let lines = status
        .lines()
        .filter_map(|line| line.trim().strip_prefix("set this in agent.toml: "));
    let lines: Vec<&str> = lines.collect();
    assert_eq!(lines.len(), 2, "{status}");
    fs::write(
        &file,
        fs::read_to_string(&file).unwrap() + &lines.join("\n"),
    )
    .unwrap();
    restart_agent(&mut site);

    // The same directories serve the new accounts, and what runs stays as it started.
    assert_eq!(site.succeed("ann", "new-host", &on_host), "ann\n");
    assert_eq!(site.run("ann", &context).success().unwrap(), "ann\n");
    assert_eq!(
        site.succeed("ann", "new", &JobFile::custom("id -un; ls /dev/shm")),
        "ann\n"
    );
    assert!(
        !site
            .cluster
            .attempt(["status"])
            .unwrap()
            .stdout
            .contains("NOTICE")
    );
    assert_eq!(
        site.exec("ann", "running", "id -un; cat /dev/shm/kept"),
        before
    );
    site.terminate("running");
}

#[test]
fn a_private_tmp_hides_the_hosts_and_keeps_the_jobs_own_directories() {
    let mut site = Site::start("private_tmp = true");
    let other = site.cluster.open_folder("other").unwrap();
    let name = format!("/tmp/private-{}", fastrand::u64(..));
    // The rig keeps the agent's data and the share in /tmp.
    assert!(other.starts_with("/tmp"), "run this test with TMPDIR=/tmp");
    let command = format!(
        "cat {name} && ! ls {} && echo x >$AZ_BATCHAI_STDOUTERR_DIR/x",
        other.display()
    );
    let job = JobFile::custom(&command).preparation(&format!("echo mine >{name}"));
    let mounts = on_node(&mut site, "cat /proc/self/mountinfo");
    assert_eq!(site.succeed("ann", "one", &job), "mine\n");
    assert!(
        site.directory(&site.cluster.logs(), "one")
            .join("stdouterr/x")
            .exists()
    );
    assert_eq!(on_node(&mut site, "cat /proc/self/mountinfo"), mounts);
    let data = site.cluster.folder().display().to_string();
    let left = on_node(
        &mut site,
        &format!(
            "find /tmp/private-* {data} -name {} 2>/dev/null; true",
            &name[5..]
        ),
    );
    assert_eq!(left, "");
}

#[test]
fn the_daemon_of_a_mount_command_lives_in_the_job_until_the_volume_is_unmounted() {
    let mut site = Site::start("");
    let allow = ["workspace", "update", "-n", WORKSPACE, "--allow-root=true"];
    site.cluster.command(allow).unwrap();
    let share = site.cluster.logs().display().to_string();
    // Like that of a FUSE mount, it leaves its session, and it says whether the volume was still
    // there when it had to end.
    let daemon = format!(
        "trap \"mountpoint -q $1; echo \\$? >{share}/ended; exit\" TERM; echo $$ >{share}/pid; sleep 600 & wait"
    );
    let command = format!(
        "setsid bash -c '{daemon}' - \"$1\" & until [ -s {share}/pid ]; do sleep 0.1; done; mount -t tmpfs scratch"
    );
    let volumes =
        json!({"unmanagedFileSystems": [{"mountCommand": command, "relativeMountPath": "m"}]});
    let job = JobFile::custom(SLEEP)
        .log_below(&share)
        .set("mountVolumes", volumes);
    site.submit(
        "ann",
        "mounts",
        &job.set("resourcesPerNode", json!({"gpus": 0, "memoryGB": 1})),
    );
    site.exec("ann", "mounts", "mountpoint $AZ_BATCHAI_JOB_MOUNT_ROOT/m");
    restart_agent(&mut site);
    let groups = site.exec(
        "ann",
        "mounts",
        &format!("cat /proc/$(cat {share}/pid)/cgroup"),
    );
    assert!(groups.contains(&site.field("mounts", "/uid")), "{groups}");
    site.terminate("mounts");
    let ended = fs::read_to_string(site.cluster.logs().join("ended")).unwrap();
    assert_ne!(ended, "0\n", "it was ended before the unmount");
    on_node(
        &mut site,
        &format!("! kill -0 $(cat {share}/pid) 2>/dev/null"),
    );
}

#[test]
fn a_users_own_fuse_mount_can_hold_the_working_directory_and_the_logs() {
    let mut site = Site::start("");
    // As distributions ship it.
    on_node(
        &mut site,
        "mknod -m 666 /dev/shm/fuse c 10 229 && mount --bind /dev/shm/fuse /dev/fuse",
    );
    let data = site.cluster.folder().join("ann-data");
    create_directory(&data, ANN, 0o700);
    let command = format!("bindfs --no-allow-other {}", data.display());
    let volumes =
        json!({"unmanagedFileSystems": [{"mountCommand": command, "relativeMountPath": "d"}]});
    let volume = "$AZ_BATCHAI_JOB_MOUNT_ROOT/d";
    let job = JobFile::custom("echo weights >model; echo done")
        .log_below(volume)
        .set("mountVolumes", volumes)
        .set("workingDirectory", json!(volume));
    site.succeed("ann", "fuse", &job);
    let log = site.directory(&data, "fuse").join("stdouterr/stdout.txt");
    assert_eq!(fs::read_to_string(log).unwrap(), "done\n");
    assert!(data.join("model").exists());
    assert!(!on_node(&mut site, "cat /proc/self/mountinfo /proc/[0-9]*/comm").contains("bindfs"));
}

#[test]
fn an_image_brings_no_devices_and_leads_root_nowhere() {
    let site = Site::start("");
    let (share, work) = (
        site.cluster.logs(),
        site.cluster.open_folder("work").unwrap(),
    );
    create_directory(&share.join("closed"), 0, 0o700);
    let before = snapshot(&share.join("closed"));
    let base = Image::make("isolation-base", TOOLS, &[]);
    // It has a device file, and its working directory and the place of the job's lead into the
    // share.
    let root = site.cluster.open_folder("root").unwrap();
    let name = format!("isolation-{}", std::process::id());
    podman(&["create", "--name", &name, &base.0, "/bin/sh"]);
    let archive = site
        .cluster
        .folder()
        .join("image.tar")
        .display()
        .to_string();
    podman(&["export", "--output", &archive, &name]);
    podman(&["rm", &name]);
    let (root, closed, work) = (root.display(), share.join("closed"), work.display());
    let (closed, link) = (closed.display(), format!("{root}{work}"));
    let build = format!(
        "tar -C {root} -xf {archive} && mknod -m 666 {root}/zero c 1 5 && mkdir -p {root}{closed} $(dirname {link}) && ln -s {closed}/missing {link} && \
         chmod -R a+rX {root} && tar -C {root} -cf {archive} ."
    );
    output(Command::new("sh").args(["-c", &build])).unwrap();
    let image = Image(format!("localhost/trainyard-test-{name}:1"));
    podman(&[
        "import",
        "--change",
        &format!("WORKDIR {closed}/new"),
        &archive,
        &image.0,
    ]);

    site.submit("ann", "waits", &JobFile::custom(SLEEP));
    site.exec("ann", "waits", "true");
    let command = format!(
        "[ -c /zero ] && ! (: </zero) && : </dev/zero && ! ls {SHARE}/closed && : >$AZ_BATCHAI_OUTPUT_A/x && cat /proc/[0-9]*/cmdline"
    );
    // Runtimes split their arguments at these characters.
    let odd = site.cluster.open_folder("12:30,out").unwrap();
    let job = JobFile::custom(&command)
        .set(
            "containerSettings",
            json!({"imageSourceRegistry": {"image": image.0}}),
        )
        .set(
            "outputDirectories",
            json!([{"id": "A", "pathPrefix": odd}, {"id": "B", "pathPrefix": format!("{work}/out")}]),
        );
    let seen = site.succeed("bob", "tries", &job);
    assert!(!seen.contains("sleep"), "{seen}");
    assert_eq!(snapshot(&share.join("closed")), before);
    let own = site.directory(&odd, "tries");
    assert!(own.join("outputs/x").exists());
    site.terminate("waits");
}
