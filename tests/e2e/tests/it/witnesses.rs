//! With `lease_witnesses`, jobs outlive the schedulers, the jobs of a cut-off host still return,
//! and no job runs twice.

use std::fs;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;

use trainyard_e2e::cluster::{Binary, Cluster, JobFile, Timing, binary, run, text};
use trainyard_e2e::wait_until;

const TIMEOUT: Duration = Duration::from_secs(90);
const LEASE: Duration = Duration::from_secs(8);

fn site(nodes: usize) -> Cluster {
    let timing = Timing {
        lease_ms: 8_000,
        fence_ms: 3_000,
        ..Timing::short_lease()
    };
    let builder = Cluster::builder().nodes(nodes).timing(timing);
    let cluster = builder.lease_witnesses().start().unwrap();
    cluster.open_workspace(nodes).unwrap();
    cluster
}

/// A job that runs until the test ends it. It notes each start, and whether another attempt was
/// still running then.
struct Job {
    name: &'static str,
    dir: PathBuf,
}

impl Job {
    fn submit(cluster: &Cluster, name: &'static str) -> Self {
        let dir = cluster.open_folder(name).unwrap();
        let work = "hostname >>starts; until [ -e end ]; do echo >>beats; sleep 0.1; done";
        let line = format!(
            "cd {}; flock -n -E 77 lock sh -c '{work}'; [ $? != 77 ] || touch twice",
            dir.display()
        );
        cluster.submit(name, &JobFile::custom(&line)).unwrap();
        Job { name, dir }
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.dir.join(file)).unwrap_or_default()
    }

    /// Waits for a start, counted from 0, and returns its node.
    fn start(&self, number: usize) -> String {
        let node = || Ok(self.read("starts").lines().nth(number).map(str::to_owned));
        wait_until("the job starts", TIMEOUT, node).unwrap()
    }

    fn assert_running(&self) {
        let before = self.read("beats").len();
        let beats = || Ok((self.read("beats").len() > before).then_some(()));
        wait_until("the job is running", LEASE, beats).unwrap();
    }

    fn finish(&self, cluster: &Cluster, starts: usize) {
        fs::write(self.dir.join("end"), "").unwrap();
        assert_eq!(cluster.wait(self.name).unwrap(), 0);
        assert_eq!(self.read("starts").lines().count(), starts);
        assert!(!self.dir.join("twice").exists());
    }
}

fn wait_status(cluster: &Cluster, words: &str) -> String {
    wait_until(&format!("the status says: {words}"), TIMEOUT, || {
        let status = cluster.attempt(["status"])?.stdout;
        Ok(status.contains(words).then_some(status))
    })
    .unwrap()
}

fn wait_lease_file(cluster: &Cluster, node: &str, is_ready: fn(&[u8]) -> bool) {
    let file = cluster.folder().join("data").join(node).join("lease");
    wait_until("the node knows its witnesses", TIMEOUT, || {
        Ok(is_ready(&fs::read(&file).unwrap_or_default()).then_some(()))
    })
    .unwrap();
}

fn wait_witnesses(cluster: &Cluster, node: &str) {
    wait_lease_file(cluster, node, |bytes| {
        String::from_utf8_lossy(bytes).contains("nodes/")
    });
}

#[test]
fn a_job_outlives_the_scheduler_and_a_witness_and_then_leaves_a_host_that_is_cut_off() {
    let mut cluster = site(3);
    let job = Job::submit(&cluster, "train");
    let node = job.start(0);
    wait_witnesses(&cluster, &node);
    let other = if node == "node-1" { "node-2" } else { "node-1" };
    cluster.scheduler(1).daemon.kill().unwrap();
    cluster.node(other).daemon.kill().unwrap();
    cluster
        .node(&node)
        .wait_log("jobs keep running", TIMEOUT)
        .unwrap();
    cluster.node(&node).daemon.kill().unwrap();
    cluster.node(&node).daemon.start().unwrap();
    sleep(LEASE * 3 / 2);
    job.assert_running();
    cluster.scheduler(1).daemon.start().unwrap();
    cluster.node(other).daemon.start().unwrap();
    cluster.wait_ready().unwrap();

    // It still reaches its witnesses, but they have a leader.
    let scheduler = cluster.scheduler_host(1).address();
    cluster.node(&node).host.lose_from(&[scheduler]).unwrap();
    assert_ne!(job.start(1), node);
    job.finish(&cluster, 2);
}

#[test]
fn nightly_jobs_keep_running_while_no_node_reaches_the_scheduler() {
    let mut cluster = site(3);
    let job = Job::submit(&cluster, "train");
    wait_witnesses(&cluster, &job.start(0));
    let scheduler = cluster.scheduler_host(1).address();
    for node in cluster.nodes() {
        node.host.lose_from(&[scheduler]).unwrap();
    }
    wait_status(&cluster, "too few witnesses");
    sleep(LEASE * 3);
    job.assert_running();
    for node in cluster.nodes() {
        node.host.lose_nothing().unwrap();
    }
    job.finish(&cluster, 1);
}

#[test]
fn nightly_on_two_nodes_a_job_keeps_running_until_its_node_is_declared_lost() {
    let mut cluster = site(2);
    let job = Job::submit(&cluster, "train");
    let node = job.start(0);
    // A new site stores its first set of witnesses within a second. An empty set follows the 16
    // bytes of the deadline.
    wait_lease_file(&cluster, &node, |bytes| {
        bytes.get(16).is_some_and(|length| *length > 0)
    });
    cluster.node(&node).host.cut().unwrap();
    wait_status(&cluster, "its jobs may still be running");
    let shown = cluster.command(["node", "show", "-n", &node]).unwrap();
    assert!(shown.contains("not queued again automatically"), "{shown}");
    sleep(LEASE);
    job.assert_running();
    cluster.node(&node).kill_all().unwrap();
    cluster
        .command(["node", "lost", "--yes", "-n", &node])
        .unwrap();
    assert_ne!(job.start(1), node);
    job.finish(&cluster, 2);
}

#[test]
fn nightly_a_restore_keeps_running_jobs_and_waits_for_a_node_that_has_not_connected() {
    let mut cluster = site(3);
    let kept = Job::submit(&cluster, "kept");
    let fillers = ["first", "second"].map(|name| Job::submit(&cluster, name));
    let late = Job::submit(&cluster, "late");
    for job in [&kept, &fillers[0], &fillers[1]] {
        wait_witnesses(&cluster, &job.start(0));
        let runs =
            |job: &serde_json::Value| text(job, "/attempts/0/nodes/0/status/phase") == "running";
        cluster.wait_job(job.name, "runs", runs).unwrap();
    }
    let backup = cluster.folder().join("site.backup");
    cluster
        .command(["backup", "save", backup.to_str().unwrap()])
        .unwrap();
    fillers[0].finish(&cluster, 1);
    let node = late.start(0);
    cluster.scheduler(1).daemon.kill().unwrap();
    sleep(LEASE * 2);
    let scheduler = cluster.scheduler_host(1).address();
    cluster.node(&node).host.lose_from(&[scheduler]).unwrap();
    let mut restore = cluster
        .scheduler_host(1)
        .command(binary(Binary::Scheduler).unwrap());
    restore.arg("restore").arg(&backup);
    restore.args(["--here", "--replace", "--down-for", "1h", "--dir"]);
    restore.arg(cluster.install().join("members/1"));
    run(restore).unwrap().success().unwrap();
    cluster.scheduler(1).daemon.start().unwrap();
    wait_status(&cluster, &format!("until nodes/{node} has connected"));
    kept.finish(&cluster, 1);
    sleep(LEASE * 2);
    assert_eq!(cluster.show("late").unwrap()["executionState"], "queued");
    cluster.node(&node).host.lose_nothing().unwrap();
    late.start(1);
    late.finish(&cluster, 2);
}

#[test]
fn nightly_a_node_that_cannot_reach_its_witnesses_says_so() {
    let mut cluster = site(3);
    let others = ["node-2", "node-3"].map(|name| cluster.node(name).host.address());
    cluster.node("node-1").host.lose_from(&others).unwrap();
    // A new agent probes its witnesses soon.
    cluster.node("node-1").daemon.kill().unwrap();
    cluster.node("node-1").daemon.start().unwrap();
    let status = wait_status(&cluster, "cannot reach the witnesses node-2");
    assert!(status.contains("node-3"), "{status}");
}

#[test]
fn nightly_daemons_restart_and_find_each_other_while_no_name_resolves() {
    let mut cluster = Cluster::builder().schedulers(3).prepare().unwrap();
    let mut files = vec![cluster.install().join("nodes/node-1/agent.toml")];
    files.extend((1..=3).map(|id| cluster.scheduler_config(id)));
    for file in files {
        let mut settings = fs::read_to_string(&file).unwrap();
        for (id, address) in cluster.members() {
            let name = format!("scheduler-{id}:{}", address.port());
            settings = settings.replace(&address.to_string(), &name);
            settings = settings.replace(
                &format!("listen = \"{name}"),
                &format!("listen = \"{address}"),
            );
        }
        fs::write(file, settings).unwrap();
    }
    let start = |cluster: &mut Cluster| {
        for (_, scheduler) in cluster.schedulers() {
            scheduler.daemon.start().unwrap();
        }
        cluster.node("node-1").daemon.start().unwrap();
        cluster.wait_ready().unwrap();
    };
    start(&mut cluster);
    cluster.open_workspace(1).unwrap();
    let job = Job::submit(&cluster, "train");
    job.start(0);
    let dirs = (1..=3).map(|id| cluster.install().join(format!("members/{id}/data")));
    for dir in dirs.chain([cluster.folder().join("data/node-1")]) {
        let saved = || fs::read_to_string(dir.join("addresses")).unwrap_or_default();
        let has_all = || Ok((saved().lines().count() == 3).then_some(()));
        wait_until("the addresses are saved", TIMEOUT, has_all).unwrap();
    }
    // The hosts of the test network share this file, and no name server is reachable from them.
    let mut forget = cluster.node("node-1").host.command("sh");
    forget.args(["-c", "echo 127.0.0.1 localhost >/etc/hosts"]);
    run(forget).unwrap().success().unwrap();
    for (_, scheduler) in cluster.schedulers() {
        scheduler.daemon.kill().unwrap();
    }
    cluster.node("node-1").daemon.kill().unwrap();
    start(&mut cluster);
    wait_status(&cluster, "cannot resolve scheduler-1");
    job.finish(&cluster, 1);
}

#[test]
fn the_status_of_an_existing_site_names_the_setting() {
    let cluster = Cluster::builder().start().unwrap();
    let status = wait_status(&cluster, "`lease_witnesses = true`");
    let line = status.lines().find(|line| line.contains("lease_witnesses"));
    assert!(line.unwrap().starts_with("NOTICE"), "{status}");
}

#[test]
fn a_node_that_reaches_only_followers_runs_jobs_and_reports_its_closed_port() {
    let mut cluster = Cluster::builder().schedulers(3).start().unwrap();
    cluster.open_workspace(1).unwrap();
    let leader = cluster.scheduler_host(cluster.leader().unwrap()).address();
    cluster.node("node-1").host.lose_from(&[leader]).unwrap();
    wait_status(&cluster, "transfer-leadership");
    let job = Job::submit(&cluster, "train");
    job.start(0);
    job.finish(&cluster, 1);
}

#[test]
fn a_node_behind_a_firewall_accepts_no_jobs_until_its_port_is_open() {
    let mut cluster = site(1);
    let address = text(&cluster.show_node("node-1").unwrap(), "/agentAddress").to_owned();
    let port = address.rsplit(':').next().unwrap();
    let nft = |cluster: &mut Cluster, rules: &str| {
        let mut command = cluster.node("node-1").host.command("nft");
        command.arg(rules);
        run(command).unwrap().success().unwrap();
    };
    nft(
        &mut cluster,
        &format!(
            "table inet wall {{ chain i {{ type filter hook input priority 0; tcp dport {port} drop; }}; }}"
        ),
    );
    cluster.node("node-1").daemon.kill().unwrap();
    cluster.node("node-1").daemon.start().unwrap();
    cluster.wait_node("node-1", "unusable").unwrap();
    wait_status(&cluster, &address);
    nft(&mut cluster, "delete table inet wall");
    cluster.wait_node("node-1", "ready").unwrap();
}

#[test]
fn nightly_a_revoked_node_without_witnesses_stops_its_job() {
    let cluster = site(1);
    let job = Job::submit(&cluster, "train");
    wait_lease_file(&cluster, &job.start(0), |bytes| {
        bytes.get(16).is_some_and(|length| *length > 0)
    });
    cluster
        .command(["cert", "revoke", "node/node-1", "--yes"])
        .unwrap();
    let lock = fs::File::open(job.dir.join("lock")).unwrap();
    wait_until("the job has stopped", TIMEOUT, || Ok(lock.try_lock().ok())).unwrap();
}
