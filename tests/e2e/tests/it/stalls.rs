//! Jobs that hang are noticed, explained and restarted, and jobs that work silently are left alone.

use std::fs;
use std::io::Write;

use serde_json::{Value, json};
use trainyard_e2e::cluster::{CLUSTER, Cluster, JobFile, WORKSPACE, in_experiment, text};
use trainyard_e2e::{Daemon, wait_until};

use crate::containers::{Image, TOOLS, in_image};
use crate::frameworks::interpreter;

const WAIT: std::time::Duration = std::time::Duration::from_secs(300);
const STEPS: &str = "for step in 1 2 3 4 5 6; do echo step $step; sleep 0.2; done";
/// Imitates PyTorch's flight recorder, whose first dump takes seconds.
const RECORDER: &str = r#"pipe=${TORCH_NCCL_DEBUG_INFO_PIPE_FILE}0.pipe; mkfifo "$pipe"
while read -r <"$pipe"; do sleep ${delay-4}; delay=0; echo collectives >"${TORCH_NCCL_DEBUG_INFO_TEMP_FILE}0"; done &"#;

fn shell_job(command: &str, constraints: Value) -> JobFile {
    let job = JobFile::custom(command).set("constraints", constraints);
    job.set("resourcesPerNode", json!({"gpus": 1}))
}

fn job(cluster: &Cluster, verb: &str, rest: &[&str]) -> String {
    cluster
        .command(in_experiment(&["job", verb], rest))
        .unwrap()
}

#[test]
fn a_hang_is_reported_and_then_stopped_with_its_stacks() {
    let cluster = Cluster::builder().nodes(1).gpus(4).start().unwrap();
    cluster.open_workspace(1).unwrap();
    let policy = ["cluster", "policy", "-w", WORKSPACE, "-n", CLUSTER];
    let warning = ["--stall-warning-time", "2s"];
    cluster.command([&policy[..], &warning].concat()).unwrap();
    let heartbeat =
        format!("{RECORDER}\n{STEPS}; while :; do echo \"$(date) heartbeat\"; sleep 0.3; done");
    cluster
        .submit("hung", &shell_job(&heartbeat, json!({})))
        .unwrap();
    let blocked = format!("{STEPS}; sleep 600");
    cluster
        .submit("blocked", &shell_job(&blocked, json!({})))
        .unwrap();
    let diverges = "while :; do echo loss=nan; sleep 0.2; done";
    cluster
        .submit("nan", &shell_job(diverges, json!({"failOnNan": true})))
        .unwrap();

    let is_stalled = |job: &Value| job["attempts"][0]["stall"].is_object();
    cluster.wait_job("hung", "has stalled", is_stalled).unwrap();
    let listed = job(
        &cluster,
        "list",
        &["--filter", "state = stalled AND name = hung"],
    );
    assert!(
        listed.contains("hung") && listed.contains("stalled"),
        "{listed}"
    );
    for verb in ["show", "explain"] {
        let shown = job(&cluster, verb, &["-n", "hung"]);
        assert!(shown.contains("no progress since"), "{shown}");
    }
    assert!(job(&cluster, "stacks", &["-n", "hung"]).contains("on node-1:\n    kernel: "));
    let dump = cluster.log("hung", "flight-recorder-1-rank-0").unwrap();
    assert_eq!(dump, "collectives\n");

    // A shell loop cannot be told from slow work, so its hang is only suspected.
    for name in ["hung", "blocked"] {
        job(&cluster, "update", &["-n", name, "--stall-timeout", "2s"]);
    }
    for (name, code) in [("blocked", "JobStalled"), ("nan", "LossIsNaN")] {
        assert_eq!(cluster.wait(name).unwrap(), 1);
        let ended = cluster.show(name).unwrap();
        assert_eq!(text(&ended, "/executionInfo/errors/0/code"), code);
    }
    assert!(job(&cluster, "stacks", &["-n", "blocked"]).contains("on node-1:\n    kernel: "));
    let shown = job(&cluster, "show", &["-n", "hung"]);
    assert!(
        shown.contains("only suspected") && shown.contains("not watched closely"),
        "{shown}"
    );
    job(&cluster, "terminate", &["-n", "hung"]);
}

/// Trains beside a monitor, and then runs the statement in its first argument for 15 s.
const MONITORED: &str = r#"
import itertools, sys, threading, time
def monitor():
    for n in itertools.count():
        print(f"energy consumed: {n / 7:.5f}", flush=True)
        time.sleep(0.3)
def load_batch():
    threading.Event().wait()
threading.Thread(target=monitor, daemon=True).start()
for step in range(20):
    print(f"step {step}", flush=True)
    time.sleep(0.2)
for item in range(50):
    exec(sys.argv[1])
    time.sleep(0.3)
"#;

#[test]
fn nightly_only_a_proof_or_the_jobs_own_signal_stops_it() {
    let cluster = Cluster::builder()
        .schedulers(1)
        .nodes(1)
        .gpus(4)
        .start()
        .unwrap();
    cluster.open_workspace(1).unwrap();
    let script = cluster.open_folder("training").unwrap().join("train.py");
    fs::write(&script, MONITORED).unwrap();
    let jobs = [
        ("hangs", "load_batch()", json!({}), 1),
        ("works", "pass", json!({}), 0),
        (
            "misses-pattern",
            "pass",
            json!({"progressPattern": r"^step \d"}),
            1,
        ),
        (
            "misses-file",
            r#"item < 8 and open("alive", "w").close()"#,
            json!({"progressFile": "alive"}),
            1,
        ),
    ];
    for (name, statement, constraints, _) in &jobs {
        let mut constraints = constraints.clone();
        constraints["stallTimeout"] = json!("4s");
        let command = format!("/usr/bin/python3 {} '{statement}'", script.display());
        cluster
            .submit(name, &shell_job(&command, constraints))
            .unwrap();
    }
    for (name, _, _, status) in jobs {
        let (found, ended) = (cluster.wait(name).unwrap(), cluster.show(name).unwrap());
        assert_eq!(found, status, "{ended:#}");
        let expected = match name {
            "works" => continue,
            "hangs" => "called from load_batch (train.py:8)",
            _ => "after its progress signal",
        };
        assert!(
            text(&ended, "/executionInfo/errors/0/message").contains(expected),
            "{ended:#}"
        );
    }
}

#[test]
fn nightly_a_sleep_prevents_a_proof_unless_it_is_that_of_a_monitor() {
    let cluster = Cluster::builder()
        .schedulers(1)
        .nodes(1)
        .gpus(4)
        .start()
        .unwrap();
    cluster.open_workspace(1).unwrap();
    let python = |last: &str| {
        format!(
            "/usr/bin/python3 -uc 'import os, signal, time\nfor n in range(20): print(\"step\", n); time.sleep(.2)\n{last}'"
        )
    };
    let blocks = python("signal.pause()");
    let jobs = [
        ("child", python("os.system(\"sleep 30\")"), 0),
        ("script", format!("{blocks} & sleep 30 & wait $!"), 0),
        ("replaced", format!("{blocks} & exec sleep 30"), 0),
        (
            "monitor",
            format!("while :; do expr $SECONDS + 1 >>monitor.log; sleep 1; done & {blocks}; exit"),
            1,
        ),
    ];
    for (name, command, _) in &jobs {
        cluster
            .submit(name, &shell_job(command, json!({"stallTimeout": "4s"})))
            .unwrap();
    }
    for (name, _, status) in jobs {
        assert_eq!(
            cluster.wait(name).unwrap(),
            status,
            "{}",
            job(&cluster, "show", &["-n", name])
        );
    }
    assert!(job(&cluster, "show", &["-n", "monitor"]).contains("JobStalled"));
    let early = "while :; do expr $SECONDS + 1 >>monitor.log; sleep 1; done & /usr/bin/python3 -c 'import signal; signal.pause()'; exit";
    cluster
        .submit("early", &shell_job(early, json!({"stallTimeout": "4s"})))
        .unwrap();
    let is_stalled = |job: &Value| job["attempts"][0]["stall"].is_object();
    cluster
        .wait_job("early", "has stalled", is_stalled)
        .unwrap();
    job(&cluster, "terminate", &["-n", "early"]);
}

#[test]
fn nightly_a_signal_before_the_first_poll_counts() {
    let cluster = Cluster::builder()
        .schedulers(1)
        .nodes(1)
        .gpus(4)
        .start()
        .unwrap();
    cluster.open_workspace(1).unwrap();
    let command = "echo ready; touch alive; for n in $(seq 60); do echo step $n; sleep 1; done";
    for (name, key) in [("ready", "progressPattern"), ("alive", "progressFile")] {
        let constraints = json!({"stallTimeout": "8s", key: name});
        cluster
            .submit(name, &shell_job(command, constraints))
            .unwrap();
    }
    let context = cluster.open_folder("code").unwrap();
    fs::write(context.join("train.sh"), command).unwrap();
    let flags = format!(
        "-d -n context --gpus 1 --context {} --stall-timeout 8s --progress-file alive -- sh train.sh",
        context.display()
    );
    cluster
        .command(in_experiment(&["run"], &Vec::from_iter(flags.split(' '))))
        .unwrap();
    for name in ["ready", "alive", "context"] {
        assert_eq!(cluster.wait(name).unwrap(), 1, "{name}");
        let ended = cluster.show(name).unwrap();
        assert_eq!(text(&ended, "/executionInfo/errors/0/code"), "JobStalled");
    }
}

#[test]
fn nightly_silent_work_and_an_agent_restart_cause_no_stall() {
    let mut cluster = Cluster::builder().nodes(1).gpus(4).start().unwrap();
    cluster.open_workspace(1).unwrap();
    let phases = [
        ("saves", "head -c 1000000 /dev/zero >checkpoint; sleep 0.3"),
        ("loads", "cat /bin/bash | cksum >/dev/null; sleep 0.3"),
        ("logs", "echo sample $((++i)) >>eval.txt; sleep 0.3"),
        ("compiles", "timeout 2 bash -c 'while :; do :; done'"),
    ];
    for (name, work) in phases {
        let command = format!("{STEPS}; while ((SECONDS < 25)); do {work}; done; echo step 7");
        cluster
            .submit(name, &shell_job(&command, json!({"stallTimeout": "5s"})))
            .unwrap();
    }
    let has_steps = || {
        Ok(cluster
            .log("compiles", "stdout.txt")
            .ok()
            .filter(|it| it.contains("step 6")))
    };
    wait_until("the last job has printed its steps", WAIT, has_steps).unwrap();
    let agent = cluster.node("node-1");
    agent.daemon.kill().unwrap();
    agent.daemon.start().unwrap();
    agent.wait_ready().unwrap();
    for (name, _) in phases {
        assert_eq!(
            cluster.wait(name).unwrap(),
            0,
            "{:#}",
            cluster.show(name).unwrap()
        );
    }
}

#[test]
fn nightly_python_stacks_are_read_in_a_container() {
    let files = [TOOLS, &["/usr/bin/python3.11"]].concat();
    let image = Image::make("stacks", &files, &["libpython3.11-minimal"]);
    let mut cluster = Cluster::builder().schedulers(1).nodes(1).prepare().unwrap();
    cluster.scheduler(1).daemon.start().unwrap();
    cluster.node("node-1").daemon.start().unwrap();
    cluster.wait_ready().unwrap();
    cluster.open_workspace(1).unwrap();
    let script =
        "python3.11 -c 'import time\ndef hang(): print(\"ready\"); time.sleep(1e6)\nhang()'";
    let file = in_image(JobFile::custom(script), &image.0);
    let mut followed = cluster.submit_and_follow("inside", &file).unwrap();
    followed.wait_line("ready").unwrap();
    let stacks = job(&cluster, "stacks", &["-n", "inside"]);
    job(&cluster, "terminate", &["-n", "inside"]);
    followed.finish(WAIT).unwrap();
    assert!(stacks.contains("    hang (<string>:2)\n"), "{stacks}");
}

/// Prints the body of each request.
const WEBHOOK: &str = r"
import http.server
class Hook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers['Content-Length'])).decode(), flush=True)
        self.send_response(200)
        self.end_headers()
server = http.server.HTTPServer(('127.0.0.1', 8555), Hook)
server.serve_forever()
";

/// In the first attempt, rank 1 never reaches the all-reduce of step 10.
const TRAINER: &str = r"
import os, time, torch, torch.distributed as dist
def load_batch(hangs):
    time.sleep(1e6 if hangs else 0.2)
dist.init_process_group('gloo')
rank, path = dist.get_rank(), os.environ['CHECKPOINT']
first = torch.load(path) + 1 if os.path.exists(path) else 0
print(f'starting from {first}', flush=True)
for step in range(first, 15):
    load_batch(first == 0 and step == 10 and rank == 1)
    dist.all_reduce(torch.ones(1))
    if rank == 0:
        torch.save(step, path)
        print(f'step {step}', flush=True)
dist.destroy_process_group()
";

#[test]
#[ignore = "needs tests/setup/frameworks"]
fn a_stuck_pytorch_rank_is_named_and_the_job_resumes_from_its_checkpoint() {
    let mut cluster = Cluster::builder().schedulers(1).nodes(2).prepare().unwrap();
    let mut config = fs::File::options()
        .append(true)
        .open(cluster.scheduler_config(1))
        .unwrap();
    writeln!(
        config,
        "\n[notifications]\nallowed_webhooks = [\"http://127.0.0.1:8555/\"]"
    )
    .unwrap();
    let entrance = cluster.scheduler_host(1).entrance();
    let mut webhook = Daemon::new("webhook", cluster.folder().join("webhook.log"), move || {
        let mut python = entrance.command("/usr/bin/python3");
        python.args(["-c", WEBHOOK]);
        python
    });
    webhook.start().unwrap();
    cluster.scheduler(1).daemon.start().unwrap();
    cluster
        .nodes()
        .for_each(|node| node.daemon.start().unwrap());
    cluster.wait_ready().unwrap();
    cluster.open_workspace(2).unwrap();
    let subscribe = "notification create -n hook --webhook http://127.0.0.1:8555/x --on stalled";
    cluster.command(subscribe.split(' ')).unwrap();

    let shared = cluster.open_folder("training").unwrap();
    fs::write(shared.join("train.py"), TRAINER).unwrap();
    let settings = json!({
        "pythonScriptFilePath": shared.join("train.py"),
        "pythonInterpreterPath": interpreter("torch"),
    });
    let variables = json!([
        {"name": "CHECKPOINT", "value": shared.join("checkpoint")},
    ]);
    let file = JobFile::of("torchrunSettings", settings)
        .nodes(2)
        .set("environmentVariables", variables)
        .set(
            "constraints",
            json!({"stallTimeout": "10s", "maxRetryCount": 1}),
        )
        .set("resourcesPerNode", json!({"gpus": 1}));
    let followed = cluster.submit_and_follow("train", &file).unwrap();
    let done = followed.finish(WAIT).unwrap();
    let ended = cluster.show("train").unwrap();
    assert_eq!(done.status, 0, "{done:#?}\n{ended:#}");
    assert!(done.stdout.contains("starting from 10"), "{done:#?}");
    assert_eq!(text(&ended, "/attempts/0/errors/0/code"), "JobStalled");
    let named = "rank 1 on node-2, in load_batch (train.py:4); 1 other rank in all_reduce";
    assert!(
        text(&ended, "/attempts/0/errors/0/message").contains(named),
        "{ended:#}"
    );
    let stacks = job(&cluster, "stacks", &["-n", "train"]);
    assert!(
        stacks.contains("rank 1 on node-2 (odd):\n    load_batch"),
        "{stacks}"
    );
    let is_told = || Ok(webhook.log_since_start()?.contains(named).then_some(()));
    wait_until("the webhook has the stuck rank", WAIT, is_told).unwrap();
}
