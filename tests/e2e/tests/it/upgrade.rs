//! A group is upgraded one scheduler at a time while people work: nothing is lost, made twice or
//! written too early.
//!
//! The older release is today's program that was told to know only the released feature level. With
//! `TRAINYARD_OLDER_BIN_DIR` set it is the real one from that directory, for schedulers and agents.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use trainyard_e2e::cluster::{Api, Builder, Cluster, Gate, JobFile, WORKSPACE};

const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const WRITERS: usize = 3;

/// What every scheduler logs when the group has risen above the last release's level.
fn risen() -> String {
    let (released, _) = trainyard_builders::releases::last();
    format!("the schedulers are at feature level {}", released + 1)
}

/// Three schedulers and a node of the older release.
fn start_older() -> Cluster {
    start_all_older(Cluster::builder().schedulers(3))
}

fn start_all_older(builder: Builder) -> Cluster {
    let mut cluster = builder.prepare().unwrap();
    for id in 1..=3 {
        let scheduler = cluster.scheduler(id);
        scheduler.run_older(true);
        scheduler.daemon.start().unwrap();
    }
    for node in cluster.nodes() {
        node.run_older(true);
        node.daemon.start().unwrap();
    }
    cluster.wait_ready().unwrap();
    cluster
}

/// A cluster without nodes, for jobs that shall wait.
fn park(cluster: &Cluster) {
    let parked = [
        "cluster", "create", "-w", WORKSPACE, "-n", "parked", "-t", "0",
    ];
    cluster.command(parked).unwrap();
}

/// Stops a scheduler and starts it as the other release.
fn change_release(cluster: &mut Cluster, id: u64, older: bool) {
    let scheduler = cluster.scheduler(id);
    let status = scheduler.daemon.terminate(STOP_TIMEOUT).unwrap();
    assert!(status.success(), "{status}");
    scheduler.run_older(older);
    scheduler.daemon.start().unwrap();
    cluster.wait_ready().unwrap();
    cluster.wait_caught_up(id).unwrap();
}

fn anybody_has_risen(cluster: &mut Cluster) -> bool {
    cluster.schedulers().any(|(_, member)| {
        fs::read_to_string(member.daemon.log_path())
            .unwrap()
            .contains(&risen())
    })
}

#[test]
fn a_group_is_upgraded_one_by_one_under_load() {
    let mut cluster = start_older();
    cluster.open_workspace(1).unwrap();
    park(&cluster);
    let open = cluster.open_folder("open").unwrap();
    let gate = Gate::new(&open, "gate").unwrap();
    let waiting = JobFile::custom(&format!("{}; exit 7", gate.wait_command()));
    cluster.submit("running", &waiting).unwrap();

    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let (config, stop) = (cluster.client_config().to_owned(), Arc::clone(&stop));
            std::thread::spawn(move || {
                let api = Api::new(&config, CALL_TIMEOUT)?;
                api.create_until(&format!("writer-{writer}"), "parked", &stop)
            })
        })
        .collect();

    // The leader last, so that the older release leads for as long as it can.
    let leader = cluster.leader().unwrap();
    let mut order: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    order.push(leader);
    for id in order {
        assert!(
            !anybody_has_risen(&mut cluster),
            "scheduler {id} does not know the level yet"
        );
        change_release(&mut cluster, id, false);
    }
    for (_, scheduler) in cluster.schedulers() {
        scheduler.wait_log(&risen(), CALL_TIMEOUT).unwrap();
    }
    // The agent has served the new schedulers as an older release; now it is upgraded as well,
    // around its task.
    let node = cluster.node("node-1");
    node.daemon.terminate(STOP_TIMEOUT).unwrap();
    node.run_older(false);
    node.daemon.start().unwrap();
    cluster.wait_ready().unwrap();
    gate.open().unwrap();
    assert_eq!(cluster.wait("running").unwrap(), 7);
    let job = cluster.show("running").unwrap();
    assert_eq!(job["attempts"].as_array().map(Vec::len), Some(1), "{job:#}");

    stop.store(true, Ordering::Relaxed);
    let mut acknowledged = vec!["running".to_owned()];
    for writer in writers {
        let names = writer.join().unwrap().unwrap();
        assert!(!names.is_empty());
        acknowledged.extend(names);
    }
    acknowledged.sort();
    let api = Api::new(cluster.client_config(), CALL_TIMEOUT).unwrap();
    let mut present = api.job_names().unwrap();
    present.sort();
    assert_eq!(present, acknowledged, "nothing is lost or made twice");
}

#[test]
fn the_way_back_is_open_until_the_last_member_is_upgraded() {
    let mut cluster = start_older();
    cluster.open_workspace(1).unwrap();
    let leader = cluster.leader().unwrap();
    let followers: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    for id in &followers {
        change_release(&mut cluster, *id, false);
    }
    cluster.submit("mixed", &JobFile::custom("true")).unwrap();
    assert_eq!(cluster.wait("mixed").unwrap(), 0);
    for id in &followers {
        change_release(&mut cluster, *id, true);
    }
    assert!(!anybody_has_risen(&mut cluster));
    cluster.submit("back", &JobFile::custom("true")).unwrap();
    assert_eq!(cluster.wait("back").unwrap(), 0);
}

/// More than a scheduler keeps of its log behind a snapshot.
fn write_much(cluster: &Cluster, prefix: &str) {
    const JOBS: usize = 220;
    let command = format!("true # {}", "x".repeat(120_000));
    let api = Api::new(cluster.client_config(), CALL_TIMEOUT).unwrap();
    for number in 0..JOBS {
        api.create_job(&format!("{prefix}-{number}"), "parked", &command)
            .unwrap();
    }
}

#[test]
fn schedulers_of_two_releases_bring_each_other_up_by_snapshot() {
    let builder = Cluster::builder().schedulers(3).nodes(0);
    let mut cluster = start_all_older(builder.snapshot_log_bytes(6 * 1024 * 1024));
    cluster.open_workspace(0).unwrap();
    park(&cluster);
    let leader = cluster.leader().unwrap();
    let (first, last) = (leader % 3 + 1, (leader + 1) % 3 + 1);

    // From the older release to the newer one.
    cluster
        .scheduler(first)
        .daemon
        .terminate(STOP_TIMEOUT)
        .unwrap();
    write_much(&cluster, "first");
    start_behind(&mut cluster, first, false);

    // And the other way round.
    change_release(&mut cluster, leader, false);
    cluster
        .scheduler(last)
        .daemon
        .terminate(STOP_TIMEOUT)
        .unwrap();
    write_much(&cluster, "last");
    start_behind(&mut cluster, last, true);
    assert!(!anybody_has_risen(&mut cluster));
}

/// Starts a scheduler that is too far behind for the log.
fn start_behind(cluster: &mut Cluster, id: u64, older: bool) {
    let scheduler = cluster.scheduler(id);
    scheduler.run_older(older);
    scheduler.daemon.start().unwrap();
    cluster.wait_ready().unwrap();
    cluster.wait_caught_up(id).unwrap();
    let log = cluster.scheduler(id).daemon.log_since_start().unwrap();
    assert!(
        log.contains("restoring a snapshot from the leader"),
        "{log}"
    );
}

#[test]
fn a_downgrade_is_refused_and_does_no_harm() {
    let mut cluster = Cluster::builder().schedulers(3).nodes(0).start().unwrap();
    cluster.open_workspace(0).unwrap();
    for (_, scheduler) in cluster.schedulers() {
        scheduler.wait_log(&risen(), CALL_TIMEOUT).unwrap();
    }
    let leader = cluster.leader().unwrap();
    let follower = leader % 3 + 1;
    let scheduler = cluster.scheduler(follower);
    scheduler.daemon.terminate(STOP_TIMEOUT).unwrap();
    scheduler.run_older(true);
    scheduler.daemon.start().unwrap();
    let status = scheduler.daemon.wait(CALL_TIMEOUT).unwrap();
    assert_eq!(status.code(), Some(1));
    let log = scheduler.daemon.log_since_start().unwrap();
    assert!(log.contains("start the release"), "{log}");
    assert!(!log.contains("panicked"), "{log}");

    cluster
        .submit("meanwhile", &JobFile::custom("true"))
        .unwrap();
    let scheduler = cluster.scheduler(follower);
    scheduler.run_older(false);
    scheduler.daemon.start().unwrap();
    cluster.wait_ready().unwrap();
    cluster.wait_caught_up(follower).unwrap();
}
