//! A scheduler whose disk has no free block, and which is started again and again: it refuses with
//! the numbers or works from preallocated blocks, and keeps every acknowledged job. The disk is a
//! tmpfs, or ext4 without reserved blocks.

use std::path::Path;
use std::time::Duration;

use trainyard_e2e::cluster::{Api, CLUSTER, Cluster, Member};
use trainyard_e2e::{Daemon, output, wait_until};

const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const END_TIMEOUT: Duration = Duration::from_secs(60);
const JOBS: usize = 10;
/// How often a supervisor has started it before somebody makes room.
const STARTS: usize = 12;
/// More than the log has room for behind its end, at 100 KB each.
const MOST_JOBS: usize = 400;
/// How long a create is tried that may find nobody.
const HOPELESS_TIMEOUT: Duration = Duration::from_secs(8);

/// A disk of its own for the scheduler's data, which `mount` mounts; then the story.
fn outlive_a_full_disk(mount: impl FnOnce(&Cluster, &Path) -> Vec<String>) {
    let mut cluster = Cluster::builder().nodes(0).prepare().unwrap();
    let data = cluster.install().join("members/1/data");
    std::fs::create_dir(&data).unwrap();
    let arguments = mount(&cluster, &data);
    let host = &cluster.scheduler(1).host;
    output(host.command("mount").args(arguments).arg(&data)).unwrap();
    cluster.scheduler(1).daemon.start().unwrap();
    cluster.wait_ready().unwrap();
    cluster.open_workspace(0).unwrap();
    let api = Api::new(cluster.client_config(), CALL_TIMEOUT).unwrap();
    let create = |name: &str| {
        let command = format!("true {}", "x".repeat(30_000));
        api.create_job(name, CLUSTER, &command).unwrap();
        name.to_owned()
    };
    let mut names: Vec<String> = (0..JOBS).map(|n| create(&format!("early-{n}"))).collect();
    // What a store has been through matters: it was opened with data before.
    let member = cluster.scheduler(1);
    member.daemon.terminate(END_TIMEOUT).unwrap();
    member.daemon.start().unwrap();
    cluster.wait_ready().unwrap();
    names.extend((0..JOBS).map(|n| create(&format!("late-{n}"))));

    // Takes every block, and each that comes free.
    let filler = data.join("filler");
    let fill = format!(
        "while :; do cat /dev/zero >>{} 2>/dev/null; sleep 0.01; done",
        filler.display()
    );
    let client = cluster.client_config().to_owned();
    let member = cluster.scheduler(1);
    let entrance = member.host.entrance();
    let log = filler.with_file_name("../filler.log");
    let mut writer = Daemon::new("filler", log, move || {
        let mut command = entrance.command("/bin/sh");
        command.args(["-c", &fill]);
        command
    });
    writer.start().unwrap();
    wait_until("the disk is full", END_TIMEOUT, || {
        let mut free = member.host.command("stat");
        let free = output(free.args(["-f", "-c", "%a"]).arg(&data))?;
        Ok((free.trim() == "0").then_some(()))
    })
    .unwrap();
    // A supervisor starts it again and again. While the log owns blocks it may serve; then a crash
    // ends it.
    member.daemon.kill().unwrap();
    for _ in 0..STARTS {
        if serves(member) {
            member.daemon.kill().unwrap();
        }
    }
    // It acknowledges what it has room for, and ends when that is used up.
    let impatient = Api::new(&client, HOPELESS_TIMEOUT).unwrap();
    if serves(member) {
        for number in 0..MOST_JOBS {
            let name = format!("last-{number}");
            match impatient.create_job(&name, CLUSTER, &format!("true {}", "x".repeat(100_000))) {
                Ok(_) => names.push(name),
                Err(error) => {
                    eprintln!("{name}: {error}");
                    break;
                }
            }
        }
        let ended = member.daemon.wait(END_TIMEOUT).unwrap();
        assert_eq!(ended.code(), Some(1));
    }
    for _ in 0..STARTS {
        assert!(!serves(member), "it lacks room");
    }

    writer.kill().unwrap();
    output(member.host.command("rm").arg(&filler)).unwrap();
    member.daemon.start().unwrap();
    cluster.wait_ready().unwrap();
    let mut found = api.job_names().unwrap();
    // The outcome of the last request is unknown.
    found.retain(|name| !name.starts_with("last-") || names.contains(name));
    found.sort();
    names.sort();
    assert_eq!(found, names);
}

/// Starts a scheduler on the full disk. One that does not serve must say what it lacks, and call
/// nothing damaged.
fn serves(member: &mut Member) -> bool {
    member.daemon.start().unwrap();
    let serves = wait_until("it serves or ends", END_TIMEOUT, || {
        let ended = member.daemon.check_alive().is_err();
        let log = member.daemon.log_since_start()?;
        let ready = log.contains("trainyard-scheduler ready");
        Ok((ended || ready).then_some(!ended))
    });
    let serves = serves.unwrap();
    let log = member.daemon.log_since_start().unwrap();
    assert!(serves || log.contains("MiB free"), "{log}");
    assert!(!log.contains("damaged"), "{log}");
    serves
}

#[test]
fn on_a_disk_in_memory() {
    outlive_a_full_disk(|_, _| {
        ["-t", "tmpfs", "-o", "size=64m", "tmpfs"]
            .map(String::from)
            .into()
    });
}

#[test]
#[ignore = "needs a loop device"]
fn on_ext4_without_reserved_blocks() {
    let mut loops = std::process::Command::new("losetup");
    assert!(output(loops.arg("--find")).is_ok(), "needs a loop device");
    outlive_a_full_disk(|cluster, _| {
        let image = cluster.folder().join("disk");
        let file = std::fs::File::create(&image).unwrap();
        file.set_len(120 << 20).unwrap();
        let mut make = std::process::Command::new("mkfs.ext4");
        output(make.args(["-q", "-m", "0"]).arg(&image)).unwrap();
        vec!["-o".into(), "loop".into(), image.display().to_string()]
    });
}
