//! What runs when schedulers and nodes lose each other: on for as long as nobody knows better, and
//! never twice.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use nix::sys::signal::Signal;
use trainyard_e2e::cluster::{Cluster, JobFile, Timing, in_experiment, text};
use trainyard_e2e::wait_until;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Leases that last far longer than any of these tests waits.
fn patient() -> Timing {
    Timing {
        lease_ms: 600_000,
        fence_ms: 85_000,
        heartbeat_ms: 200,
        tick_ms: 50,
    }
}

/// A job that writes its pid again and again into a file named after its host, until the file
/// `done` is there.
struct Beats(PathBuf);

impl Beats {
    fn start(cluster: &Cluster) -> Self {
        let folder = cluster.open_folder("beats").unwrap();
        let shown = folder.display();
        let job = JobFile::custom(&format!(
            "until [ -e {shown}/done ]; do echo $$ >>{shown}/$(hostname); sleep 0.05; done"
        ));
        cluster.submit("beating", &job).unwrap();
        Self(folder)
    }

    fn of(&self, node: &str) -> Vec<String> {
        let text = fs::read_to_string(self.0.join(node)).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    /// Waits until the job has beaten so many times more on a node.
    fn wait(&self, node: &str, more: usize) {
        let before = self.of(node).len();
        wait_until(&format!("the job beats on {node}"), TIMEOUT, || {
            Ok((self.of(node).len() >= before + more).then_some(()))
        })
        .unwrap();
    }

    /// The node that runs the job, and the other one.
    fn place(&self) -> (&'static str, &'static str) {
        let nodes = [("node-1", "node-2"), ("node-2", "node-1")];
        wait_until("the job beats somewhere", TIMEOUT, || {
            Ok(nodes
                .into_iter()
                .find(|(node, _)| !self.of(node).is_empty()))
        })
        .unwrap()
    }

    fn end(&self, cluster: &Cluster) -> serde_json::Value {
        fs::write(self.0.join("done"), "").unwrap();
        assert_eq!(cluster.wait("beating").unwrap(), 0);
        cluster.show("beating").unwrap()
    }
}

fn attempts(job: &serde_json::Value) -> usize {
    job["attempts"].as_array().map_or(0, Vec::len)
}

#[test]
fn a_job_runs_on_while_all_schedulers_are_gone_for_long() {
    let builder = Cluster::builder().schedulers(3).timing(patient());
    let mut cluster = builder.start().unwrap();
    cluster.open_workspace(1).unwrap();
    let beats = Beats::start(&cluster);
    beats.wait("node-1", 1);
    for id in 1..=3 {
        cluster.scheduler(id).daemon.kill().unwrap();
    }
    // Twenty heartbeats are lost, which is four times what makes a node silent.
    beats.wait("node-1", 80);
    for id in 1..=3 {
        cluster.scheduler(id).daemon.start().unwrap();
    }
    cluster.wait_ready().unwrap();
    cluster.leader().unwrap();
    beats.wait("node-1", 10);
    let job = beats.end(&cluster);
    assert_eq!(attempts(&job), 1, "{job:#}");
    let mut pids = beats.of("node-1");
    pids.dedup();
    assert_eq!(pids.len(), 1, "one process wrote everything");
}

#[test]
fn the_job_of_a_dead_host_starts_again_as_soon_as_somebody_says_that_it_is_dead() {
    let builder = Cluster::builder().nodes(2).timing(patient());
    let mut cluster = builder.start().unwrap();
    cluster.open_workspace(2).unwrap();
    let beats = Beats::start(&cluster);
    let (dead, other) = beats.place();
    let lost = |node| cluster.attempt(["node", "lost", "--yes", "-n", node]);
    lost(dead)
        .unwrap()
        .refused(1, &[dead, "last responded"])
        .unwrap();

    cluster.node(dead).kill_all().unwrap();
    let silent = wait_until("the node is called silent", TIMEOUT, || {
        let node = cluster.show_node(dead)?;
        Ok(node["silentSince"].is_string().then_some(node))
    })
    .unwrap();
    assert_eq!(text(&silent, "/state"), "ready", "{silent:#}");
    let explained = cluster.command(in_experiment(&["job", "explain"], &["-n", "beating"]));
    let explained = explained.unwrap();
    assert!(
        explained.contains(&format!("trainyard node lost -n {dead}")),
        "{explained}"
    );
    assert_eq!(attempts(&cluster.show("beating").unwrap()), 1);

    cluster
        .command(["node", "lost", "--yes", "-n", dead])
        .unwrap();
    beats.wait(other, 1);
    cluster.wait_node(dead, "lost").unwrap();
    assert_eq!(attempts(&beats.end(&cluster)), 2);
    cluster.node(dead).daemon.start().unwrap();
    cluster.wait_node(dead, "ready").unwrap();
}

/// Two nodes, and a fence command that notes its arguments in `fenced` and then runs the script
/// `fence`.
fn fencing(timing: Timing, keys: &str) -> Cluster {
    let builder = Cluster::builder().nodes(2).timing(timing);
    let mut cluster = builder.prepare().unwrap();
    let dir = cluster.folder().display().to_string();
    cluster.write("fence", "exit 0").unwrap();
    let file = cluster.scheduler_config(1);
    let script = format!("echo \"$@\" >>{dir}/fenced; . {dir}/fence");
    let power = format!("[power]\nfence_command = ['/bin/sh', '-c', '{script}', 'sh']\n{keys}");
    fs::write(&file, fs::read_to_string(&file).unwrap() + &power).unwrap();
    cluster.scheduler(1).daemon.start().unwrap();
    for node in cluster.nodes() {
        node.daemon.start().unwrap();
    }
    cluster.wait_ready().unwrap();
    cluster.open_workspace(2).unwrap();
    cluster
}

#[test]
fn the_fence_command_moves_the_job_of_a_dead_host_with_default_times() {
    let defaults = Timing {
        lease_ms: 300_000,
        fence_ms: 45_000,
        heartbeat_ms: 2_000,
        tick_ms: 50,
    };
    let mut cluster = fencing(defaults, "");
    let beats = Beats::start(&cluster);
    let (dead, other) = beats.place();
    cluster.node(dead).kill_all().unwrap();
    let died = std::time::Instant::now();
    beats.wait(other, 1);
    println!("the job ran again after {:.1?}", died.elapsed());
    let fenced = fs::read_to_string(cluster.folder().join("fenced")).unwrap();
    assert_eq!(fenced, format!("{dead}\n"));
    let node = cluster.show_node(dead).unwrap();
    assert!(
        text(&node, "/stateReason").contains("fence_command"),
        "{node:#}"
    );
    assert_eq!(attempts(&beats.end(&cluster)), 2);
}

#[test]
fn a_fence_command_that_hangs_loses_no_node_and_shows_in_the_status() {
    let mut cluster = fencing(patient(), "fence_after_s = 2\ncommand_deadline_s = 1\n");
    cluster.write("fence", "echo no answer; sleep 600").unwrap();
    let beats = Beats::start(&cluster);
    let (silent, _) = beats.place();
    cluster.node(silent).host.cut().unwrap();
    let status = wait_until("the status names the failure", TIMEOUT, || {
        let status = cluster.attempt(["status"])?.stdout;
        Ok(status.contains("fence_command failed").then_some(status))
    })
    .unwrap();
    assert!(status.contains("no answer"), "{status}");
    cluster.node(silent).host.heal().unwrap();
    assert_eq!(attempts(&beats.end(&cluster)), 1);
}

#[test]
fn a_second_host_with_the_identity_of_a_node_is_refused_and_the_first_works_on() {
    let builder = Cluster::builder().timing(patient());
    let mut cluster = builder.start().unwrap();
    cluster.open_workspace(1).unwrap();
    let beats = Beats::start(&cluster);
    beats.wait("node-1", 1);
    cluster.copy_node("node-1", "copy").unwrap();
    let twin = cluster.node("copy");
    twin.daemon.start().unwrap();
    for words in [
        "nodes/node-1 is already served by",
        "trainyard-scheduler issue --node",
    ] {
        twin.wait_log(words, TIMEOUT).unwrap();
    }
    let node = cluster.show_node("node-1").unwrap();
    assert_eq!(text(&node, "/state"), "ready", "{node:#}");
    let reason = text(&node, "/stateReason");
    assert!(reason.contains("this node's identity"), "{node:#}");
    beats.wait("node-1", 10);
    let job = beats.end(&cluster);
    assert_eq!(attempts(&job), 1, "{job:#}");
    // The refusals do not keep the first host's agent from restarting. The copy must not connect in
    // between: these hosts share one kernel and so one boot ID, which makes it look like the
    // restarted agent.
    cluster.node("copy").daemon.signal(Signal::SIGSTOP).unwrap();
    let first = cluster.node("node-1");
    first.daemon.kill().unwrap();
    first.daemon.start().unwrap();
    first.wait_ready().unwrap();
}

#[test]
fn a_gang_leaves_a_node_that_freezes_before_the_start() {
    let timing = Timing {
        heartbeat_ms: 2_000,
        ..patient()
    };
    let mut cluster = Cluster::builder().nodes(3).timing(timing).start().unwrap();
    cluster.open_workspace(3).unwrap();
    let starts = cluster.open_folder("gang").unwrap().join("starts");
    let line = format!("hostname | tee -a {}; sleep 3", starts.display());
    cluster
        .node("node-1")
        .daemon
        .signal(Signal::SIGSTOP)
        .unwrap();
    let words = ["-n", "gang", "--nodes", "2", "--each-node", "--", &line];
    let output = cluster.command(in_experiment(&["run"], &words)).unwrap();
    assert_eq!(output.lines().count(), 2, "{output}");
    assert_eq!(attempts(&cluster.show("gang").unwrap()), 2);

    cluster
        .node("node-1")
        .daemon
        .signal(Signal::SIGCONT)
        .unwrap();
    cluster
        .submit("all", &JobFile::custom("true").nodes(3))
        .unwrap();
    assert_eq!(cluster.wait("all").unwrap(), 0);
    assert_eq!(fs::read_to_string(starts).unwrap().lines().count(), 2);
}
