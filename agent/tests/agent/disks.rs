//! A data directory that is full, out of inodes or read-only. These tests need root, for a small
//! file system.

use std::fs;
use std::io::Read as _;
use std::path::Path;
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use trainyard_agent::node::disk;
use trainyard_proto::v1::{Assignment, AttemptNodePhase as Phase, Desired};

use crate::node::{Agent, PATIENCE, Place, until_file};
use crate::ownership::Mounts;

const NONE: Option<&str> = None;
/// Leaves no free byte, and no free inode, in the current directory.
const FILLERS: [&str; 2] = [
    "cat /dev/zero >>fill",
    "mkdir fill; i=0; while : >fill/$((i++)); do true; done; false",
];

struct Node {
    agent: Agent,
    _mounts: Mounts,
    place: Place,
    jobs: u64,
}

impl Node {
    fn start() -> Node {
        let place = Place::new();
        let mounts = Mounts::below(&place);
        fs::create_dir(place.data()).unwrap();
        let (kind, size) = (Some("tmpfs"), Some("size=140m,nr_inodes=3000"));
        mount(kind, &place.data(), kind, MsFlags::empty(), size).unwrap();
        let agent = Agent::start(&place);
        Node {
            agent,
            _mounts: mounts,
            place,
            jobs: 0,
        }
    }

    async fn submit(&mut self, command: &str) -> Assignment {
        self.jobs += 1;
        let mut job = self.place.job(command);
        (job.uid, job.epoch) = (
            format!("{:08}-2222-3333-4444-555555555555", self.jobs),
            self.jobs,
        );
        self.agent.desire(&[&job]).await;
        job
    }

    /// Starts a job that runs a command once the fault is there.
    async fn run_into(&mut self, fault: impl FnOnce(&Path), command: &str) -> Assignment {
        let (ready, go) = (
            self.place.path().join("ready"),
            self.place.path().join("go"),
        );
        let _ = (fs::remove_file(&ready), fs::remove_file(&go));
        let (ready_name, go_name) = (ready.display(), go.display());
        let waits =
            format!("echo >{ready_name}; until [ -e {go_name} ]; do sleep 0.05; done; {command}");
        let job = self.submit(&waits).await;
        until_file(&ready, |text| !text.is_empty()).await;
        fault(&self.place.data());
        fs::write(go, "").unwrap();
        job
    }

    /// Checks the disk until the node's conditions are as wanted.
    async fn until_condition(&self, wanted: impl Fn(&str) -> bool) {
        let said = || {
            let conditions = self.agent.host.observed.conditions().into_iter();
            conditions
                .map(|it| format!("{}: {}", it.name, it.message))
                .collect::<String>()
        };
        let checking = async {
            loop {
                disk::probe(&self.agent.host).await;
                if wanted(&said()) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let found = tokio::time::timeout(PATIENCE, checking).await;
        assert!(found.is_ok(), "{}", said());
    }
}

fn shell(directory: &Path, command: &str) {
    let mut bash = std::process::Command::new("bash");
    bash.args(["-c", command])
        .current_dir(directory)
        .output()
        .unwrap();
}

#[tokio::test]
#[ignore = "needs permission to mount"]
async fn a_job_that_fills_the_disk_is_told_so_and_the_node_recovers() {
    let mut node = Node::start();
    for (command, codes) in [
        (FILLERS[0], &["JobFailed", "DiskFull"][..]),
        (FILLERS[1], &["JobFailed", "DiskFull"]),
        ("cat /dev/zero >fill; true", &["DiskFull"]),
    ] {
        let job = node.submit(command).await;
        node.agent.until(&job, Phase::Exited).await;
        let errors = node.agent.finish(&job).await.errors;
        let found: Vec<&str> = errors.iter().map(|error| error.code.as_str()).collect();
        assert_eq!(found, codes, "{errors:?}");
        assert!(
            errors[0].message.contains("The job filled the disk"),
            "{errors:?}"
        );
        assert_eq!(node.agent.host.observed.conditions()[0].name, "DiskFull");
        node.agent.desire(&[]).await;
        node.until_condition(str::is_empty).await;
    }
}

#[tokio::test]
#[ignore = "needs permission to mount"]
async fn output_that_exceeds_the_disk_reaches_a_working_share_completely() {
    let mut node = Node::start();
    let job = node.submit("yes | head -c 300M").await;
    node.agent.until(&job, Phase::Exited).await;
    let status = node.agent.finish(&job).await;
    assert_eq!((status.exit_code, status.errors), (Some(0), Vec::new()));
    let mut copy = fs::File::open(node.place.stdouterr().join("stdout.txt")).unwrap();
    let (expected, mut found) = (b"y\n".repeat(1 << 19), vec![0; 1 << 20]);
    for mib in 0..300 {
        copy.read_exact(&mut found).unwrap();
        assert!(found == expected, "MiB {mib}");
    }
}

#[tokio::test]
#[ignore = "needs permission to mount"]
async fn output_does_not_fill_the_disk_while_the_share_hangs() {
    let mut node = Node::start();
    // Stopped, the copier is as silent as on a server that does not respond. It is another child of
    // the shim.
    let signal = |name: &str| {
        format!(
            r#"for p in $(grep -lx "PPid:.$PPID" /proc/[0-9]*/status 2>/dev/null | cut -d/ -f3); do [ $p = $$ ] || kill -{name} $p; done"#
        )
    };
    let log = node.place.stdouterr().join("stdout.txt");
    let script = format!(
        "set -e; echo first; until [ -s {} ]; do sleep 0.01; done; {}; yes | head -c 300M; head -c 20M /dev/zero >neighbour; {}; echo last",
        log.display(),
        signal("STOP"),
        signal("CONT")
    );
    let job = node.submit(&script).await;
    node.agent.until(&job, Phase::Exited).await;
    let status = node.agent.finish(&job).await;
    assert_eq!((status.exit_code, status.errors), (Some(0), Vec::new()));
    let copy = fs::read_to_string(log).unwrap();
    assert!(copy.starts_with("first\n") && copy.ends_with("y\nlast\n"));
    assert!(copy.contains("\0\ntrainyard: output left out: output before byte "));
}

#[tokio::test]
#[ignore = "needs permission to mount"]
async fn a_disk_that_others_fill_fails_no_job() {
    let mut node = Node::start();
    for filler in FILLERS {
        for (command, exit_code, code) in
            [("true", 0, "DiskFull"), ("echo x >result", 1, "NodeError")]
        {
            let job = node.run_into(|data| shell(data, filler), command).await;
            assert_eq!(
                node.agent.until(&job, Phase::Exited).await.exit_code,
                Some(exit_code)
            );
            let errors = node.agent.finish(&job).await.errors;
            assert_eq!(errors[0].code, code, "{errors:?}");
            assert!(!errors[0].message.contains("filled"), "{errors:?}");

            // The clean-up has freed a little.
            shell(&node.place.data(), filler);
            let late = node.submit("true").await;
            assert_eq!(
                node.agent.until(&late, Phase::Failed).await.errors[0].code,
                "NodeError"
            );
            let files = node.agent.finish(&late).await.files;
            assert!(!files.contains(&"stdout.txt".to_owned()), "{files:?}");
            shell(&node.place.data(), "rm -r fill");
            node.until_condition(str::is_empty).await;
        }
    }
}

#[tokio::test]
#[ignore = "needs permission to mount"]
async fn results_stay_on_a_full_disk_until_their_job_is_deleted() {
    let mut node = Node::start();
    let job = node.submit("head -c 1M /dev/zero >model.pt").await;
    node.agent.until(&job, Phase::Exited).await;
    node.agent.finish(&job).await;
    node.agent.desire(&[]).await;
    shell(&node.place.data(), FILLERS[0]);
    let named = "job j keeps 1.0 MB of results there, which you can remove with `trainyard job delete -n w/e/j`";
    node.until_condition(|said| said.contains(named)).await;
    let results = node.agent.host.dirs.scratch_dir(&job.uid, 1);
    assert!(results.exists());
    assert_eq!(node.agent.host.observed.view(0).kept[0].uid, job.uid);

    let deleted_jobs = vec![job.uid];
    node.agent
        .see(Desired {
            deleted_jobs,
            ..Desired::default()
        })
        .await;
    node.until_condition(|said| !said.contains(named) && !results.exists())
        .await;
}

#[tokio::test]
#[ignore = "needs permission to mount"]
async fn a_read_only_disk_is_the_nodes_fault_and_holds_no_job() {
    let mut node = Node::start();
    let read_only = |data: &Path| {
        mount(Some(data), data, NONE, MsFlags::MS_BIND, NONE).unwrap();
        let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
        mount(NONE, data, NONE, flags, NONE).unwrap();
    };
    let running = node.run_into(read_only, "echo x >$PWD/result").await;
    assert_eq!(
        node.agent.until(&running, Phase::Exited).await.errors[0].code,
        "NodeError"
    );
    node.agent.finish(&running).await;
    let late = node.submit("true").await;
    assert_eq!(
        node.agent.until(&late, Phase::Failed).await.errors[0].code,
        "NodeError"
    );
    node.agent.finish(&late).await;
    node.until_condition(|said| said.starts_with("DiskFails") && said.contains("Read-only"))
        .await;
    umount2(&node.place.data(), MntFlags::MNT_DETACH).unwrap();
    node.until_condition(str::is_empty).await;
}
