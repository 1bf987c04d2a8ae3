//! Hosts whose clocks are wrong: history stays, no job ends early, and relative times follow the
//! schedulers.

use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use trainyard_e2e::cluster::{Cluster, JobFile, WORKSPACE, WallClock, run, text};
use trainyard_e2e::wait_until;

const LIMIT: Duration = Duration::from_secs(60);
/// What the leader logs when it does not remove what is too old.
const KEPT: &str = "are kept regardless of their age";
/// Longer than anything is kept, and shorter than certificates live.
const AHEAD: &str = "+50d";

/// A cluster whose schedulers have clocks of their own, and two finished jobs that are kept for 30
/// days.
fn with_history(schedulers: u64) -> (Cluster, Vec<WallClock>) {
    let mut cluster = Cluster::builder().schedulers(schedulers).prepare().unwrap();
    let folder = cluster.folder().to_owned();
    let mut clocks = Vec::new();
    for (id, member) in cluster.schedulers() {
        clocks.push(WallClock::new(member, folder.join(format!("clock-{id}"))).unwrap());
        member.daemon.start().unwrap();
    }
    cluster.node("node-1").daemon.start().unwrap();
    cluster.wait_ready().unwrap();
    cluster.open_workspace(1).unwrap();
    let keep = ["-n", WORKSPACE, "--keep-jobs-for", "P30D"];
    cluster
        .command([&["workspace", "update"], &keep[..]].concat())
        .unwrap();
    for name in ["first", "second"] {
        cluster.submit(name, &JobFile::custom("true")).unwrap();
        assert_eq!(cluster.wait(name).unwrap(), 0);
    }
    (cluster, clocks)
}

/// Waits until a scheduler says that it keeps what is too old, which must be there all the while.
fn wait_kept(cluster: &mut Cluster, id: u64, jobs: &[&str]) {
    wait_until("it says that it keeps history", LIMIT, || {
        assert_eq!(cluster.job_names()?, jobs);
        let log = cluster.scheduler(id).daemon.log_since_start()?;
        Ok(log.contains(KEPT).then_some(()))
    })
    .unwrap();
}

fn warnings(cluster: &Cluster) -> String {
    cluster.attempt(["member", "list"]).unwrap().stderr
}

#[test]
fn one_start_with_a_clock_that_is_ahead_removes_no_history() {
    let (mut cluster, clocks) = with_history(1);
    cluster.scheduler(1).daemon.terminate(LIMIT).unwrap();
    clocks[0].set(AHEAD).unwrap();
    cluster.scheduler(1).daemon.start().unwrap();
    cluster.scheduler(1).wait_ready().unwrap();
    wait_kept(&mut cluster, 1, &["first", "second"]);
    let said = warnings(&cluster);
    assert!(
        said.contains("members/1: nothing is removed because of its age"),
        "{said}"
    );
    assert_eq!(cluster.job_names().unwrap(), ["first", "second"]);
    // A certificate from that time would lock its holder out after the correction.
    let said = cluster.attempt(["cert", "renew"]).unwrap().stderr;
    assert!(said.contains("clock is days ahead"), "{said}");

    // Nor does the next one, with the same clock or the right one.
    for clock in [AHEAD, "+0"] {
        clocks[0].set(clock).unwrap();
        cluster.scheduler(1).daemon.kill().unwrap();
        cluster.scheduler(1).daemon.start().unwrap();
        cluster.scheduler(1).wait_ready().unwrap();
        if clock == AHEAD {
            wait_kept(&mut cluster, 1, &["first", "second"]);
        }
        assert_eq!(cluster.job_names().unwrap(), ["first", "second"]);
    }
    assert_eq!(warnings(&cluster), "");
}

#[test]
fn a_leader_removes_what_is_too_old_only_if_a_majority_has_the_same_time() {
    let (mut cluster, clocks) = with_history(3);
    let leader = cluster.leader().unwrap();
    let own = usize::try_from(leader).unwrap() - 1;
    clocks[own].set(AHEAD).unwrap();
    // A change has retention look again.
    cluster.submit("third", &JobFile::custom("true")).unwrap();
    assert_eq!(cluster.wait("third").unwrap(), 0);
    wait_kept(&mut cluster, leader, &["first", "second", "third"]);
    let said = warnings(&cluster);
    assert!(
        said.contains(&format!("members/{leader}: its clock is"))
            && said.contains("days ahead of the majority of the schedulers: correct it")
            && said.matches("correct it").count() == 1,
        "{said}"
    );

    // When the others say the same, the time has passed.
    clocks.iter().for_each(|clock| clock.set(AHEAD).unwrap());
    wait_until("the old jobs are gone", LIMIT, || {
        let left = cluster.job_names()?;
        Ok((left == ["third"]).then_some(()))
    })
    .unwrap();
    let exports = cluster
        .install()
        .join(format!("members/{leader}/data/exports/{WORKSPACE}"));
    assert!(exports.is_dir(), "{}", exports.display());
}

#[test]
fn nightly_a_corrected_clock_counts_within_seconds_and_a_wrong_step_back_does_not() {
    let (cluster, clocks) = with_history(3);
    let leader = &clocks[usize::try_from(cluster.leader().unwrap()).unwrap() - 1];
    let mut number = 0;
    let mut wait_for_offset = |offset_s: i64| {
        wait_until("the leader has that time", Duration::from_secs(15), || {
            number += 1;
            let name = format!("job-{number}");
            cluster.submit(&name, &JobFile::custom("true"))?;
            let now = prost_types::Timestamp::from(SystemTime::now());
            let off_s = seconds(&cluster.show(&name)?, "/creationTime") - now.seconds;
            Ok(((off_s - offset_s).abs() <= 5).then_some(()))
        })
        .unwrap();
    };
    for (clock, offset_s) in [("+600", 600), ("+0", 0), ("+30", 30), ("+0", 0)] {
        leader.set(clock).unwrap();
        wait_for_offset(offset_s);
    }
    leader.set("-3600").unwrap();
    std::thread::sleep(Duration::from_secs(8));
    wait_for_offset(0);
    let status = cluster.attempt(["status"]).unwrap().stdout;
    assert!(
        status.contains("the clocks of the schedulers differ"),
        "{status}"
    );
}

fn seconds(value: &Value, pointer: &str) -> i64 {
    let time: prost_types::Timestamp = text(value, pointer).parse().unwrap();
    time.seconds
}

#[test]
fn a_new_leader_that_is_ahead_neither_times_out_nor_evicts_nor_bills_a_job() {
    let (mut cluster, clocks) = with_history(3);
    let started = SystemTime::now();
    let job = JobFile::custom("sleep 600").set("constraints", json!({"maxWallClockTime": "PT1H"}));
    cluster.submit("hour", &job).unwrap();
    let phase = "/attempts/0/nodes/0/status/phase";
    wait_until("the job runs", LIMIT, || {
        let job = cluster.show("hour")?;
        Ok((job.pointer(phase) == Some(&json!("running"))).then_some(()))
    })
    .unwrap();
    let drain = ["node", "drain", "-n", "node-1", "--deadline", "1h"];
    cluster.command(drain).unwrap();
    let next = cluster.leader().unwrap() % 3 + 1;
    clocks[usize::try_from(next).unwrap() - 1]
        .set("+2h")
        .unwrap();
    let id = next.to_string();
    cluster
        .command(["member", "transfer-leadership", &id])
        .unwrap();
    let session = cluster.scheduler(next).wait_log("session begins", LIMIT);
    session.unwrap();
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(
        text(&cluster.show("hour").unwrap(), "/executionState"),
        "running"
    );

    cluster
        .command(["node", "drain", "-n", "node-1", "--deadline", "1s"])
        .unwrap();
    let job = wait_until("the job is evicted at the new deadline", LIMIT, || {
        let job = cluster.show("hour")?;
        Ok(job.pointer("/attempts/0/endTime").is_some().then_some(job))
    })
    .unwrap();
    let ran = seconds(&job, "/attempts/0/endTime") - seconds(&job, "/attempts/0/startTime");
    let most = started.elapsed().unwrap().as_secs() + 1;
    assert!(ran >= 2 && ran.unsigned_abs() <= most, "{ran} s");
}

#[test]
fn relative_times_and_ages_do_not_depend_on_the_clock_of_the_client() {
    let cluster = Cluster::builder().schedulers(1).start().unwrap();
    let ahead = |arguments: &[&str]| {
        let mut command = cluster.raw_command().unwrap();
        WallClock::fake(command.args(arguments), "+3h");
        run(command).unwrap().success().unwrap()
    };
    let from_now = |json: &str, pointer: &str| {
        let now = prost_types::Timestamp::from(SystemTime::now());
        seconds(&serde_json::from_str(json).unwrap(), pointer) - now.seconds
    };
    let node = ahead(&[
        "node",
        "drain",
        "-n",
        "node-1",
        "--deadline",
        "10m",
        "-o",
        "json",
    ]);
    let deadline = from_now(&node, "/reservations/0/deadline");
    assert!((540..=600).contains(&deadline), "{deadline}");
    let token = ahead(&["token", "create", "--expires-after", "10m", "-o", "json"]);
    let expiry = from_now(&token, "/token/expireTime");
    assert!((540..=600).contains(&expiry), "{expiry}");
    let drained = ahead(&["node", "drain", "-n", "node-1", "--deadline", "10m"]);
    assert!(drained.contains("; jobs still running at 20"), "{drained}");
    assert!(ahead(&["node", "list"]).contains("drained, deadline 20"));
    let shown = ahead(&["node", "show", "-n", "node-1"]);
    assert!(
        shown.contains("drained for") && !shown.contains("for 3h"),
        "{shown}"
    );
}
