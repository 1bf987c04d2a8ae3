//! Processes that outlive the command, the task or the connection that started them.

use std::process::Command;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use trainyard_e2e::cluster::{Cluster, Gate, JobFile, in_experiment, run};
use trainyard_e2e::wait_until;

use crate::containers::{Image, TOOLS, in_image};

const TIMEOUT: Duration = Duration::from_secs(60);

fn exec<'a>(flags: &[&'a str], line: &'a str) -> Vec<&'a str> {
    let words = [flags, &["-n", "desk", "--", "bash", "-c", line]].concat();
    in_experiment(&["job", "exec"], &words)
}

/// Waits until the node runs exactly the commands `sleep 800N` with these digits.
fn wait_for_sleepers(cluster: &mut Cluster, node: &str, digits: &str) {
    let host = &cluster.node(node).host;
    let mut found = String::new();
    let waited = wait_until("the sleepers are as expected", TIMEOUT, || {
        let list = host.command("pgrep").args(["-afx", "sleep 800."]).output();
        let list = String::from_utf8(list.unwrap().stdout).unwrap();
        let mut last: Vec<char> = list.lines().filter_map(|it| it.chars().last()).collect();
        last.sort_unstable();
        found = last.into_iter().collect();
        Ok((found == digits).then_some(()))
    });
    assert!(waited.is_ok(), "{node} has {found} instead of {digits}");
}

fn detached_processes_end_only_with(job: impl FnOnce(JobFile) -> JobFile) {
    let mut cluster = Cluster::builder().nodes(2).start().unwrap();
    cluster.open_workspace(2).unwrap();
    let gate = Gate::new(&cluster.logs(), "gate").unwrap();
    let command = "(trap '' TERM; exec sleep 8002) & echo started; \
                   [ $NODE_RANK = 1 ] || read -r _ <$AZ_BATCHAI_JOB_MOUNT_ROOT/logs/gate";
    let settings = json!({"commandLine": command, "eachNode": true});
    let file = JobFile::of("customToolkitSettings", settings).nodes(2);
    let file = job(file.preparation("sleep 8001 &"));
    cluster.submit("desk", &file).unwrap();
    let has_exited = |job: &serde_json::Value| {
        job.pointer("/attempts/0/nodes/1/status/exitCode") == Some(&json!(0))
    };
    let waited = cluster.wait_job("desk", "the second task exits", has_exited);
    waited.unwrap();

    // The command returns at once with all of its output, although its child keeps printing.
    let printing = "(for ((;;)); do printf '%9999s' >&2 || exit; sleep 0.01; done) & \
                    echo $! >printer; sleep 8003 & echo left; exit 3";
    let left = cluster.attempt(exec(&[], printing)).unwrap();
    assert_eq!((left.status, &*left.stdout), (3, "left\n"));
    let on_terminal = "nohup sleep 8004 >/dev/null 2>&1 & sleep 0.5; echo left";
    let left = cluster.command(exec(&["-t", "--rank", "1"], on_terminal));
    assert_eq!(left.unwrap().trim(), "left");

    // Ctrl-C reaches only the command.
    let orphan = "setsid -f env --default-signal sleep 8008; sleep 8009";
    let client = cluster.background(exec(&["--rank", "1"], orphan)).unwrap();
    wait_for_sleepers(&mut cluster, "node-2", "12489");
    kill(Pid::from_raw(client.pid().cast_signed()), Signal::SIGINT).unwrap();
    client.finish(TIMEOUT).unwrap();

    // A lost client and a lost agent stop only what is attached.
    let lost = "nohup sleep 8005 & setsid sleep 8006 & (trap '' TERM; sleep 8009)";
    let client = cluster.background(exec(&[], lost)).unwrap();
    wait_for_sleepers(&mut cluster, "node-1", "123569");
    drop(client);
    wait_for_sleepers(&mut cluster, "node-1", "12356");
    let _client = cluster.background(exec(&[], "setsid sleep 8007 & sleep 8009"));
    wait_for_sleepers(&mut cluster, "node-1", "1235679");
    for node in cluster.nodes() {
        node.daemon.kill().unwrap();
        node.daemon.start().unwrap();
        node.wait_ready().unwrap();
    }
    wait_for_sleepers(&mut cluster, "node-1", "123567");
    wait_for_sleepers(&mut cluster, "node-2", "1248");
    wait_until("the printer is still running", TIMEOUT, || {
        let checked = cluster.attempt(exec(&[], "sleep 0.5; kill -0 $(<printer)"))?;
        Ok((checked.status == 0).then_some(()))
    })
    .unwrap();

    gate.open().unwrap();
    assert_eq!(cluster.wait("desk").unwrap(), 0);
    let job = cluster.show("desk").unwrap();
    assert_eq!(job.pointer("/executionInfo/errors"), None, "{job:#}");
    for node in ["node-1", "node-2"] {
        wait_for_sleepers(&mut cluster, node, "");
    }
}

#[test]
fn detached_processes_end_only_with_their_job() {
    detached_processes_end_only_with(|job| job);
}

#[test]
fn nightly_detached_processes_in_containers_end_only_with_their_job() {
    let tools = [TOOLS, &["/usr/bin/nohup", "/usr/bin/setsid"]].concat();
    let image = Image::make("detached", &tools, &[]);
    detached_processes_end_only_with(|job| in_image(job, &image.0));
}

#[test]
fn each_job_has_its_own_tmux_server_which_outlives_ssh() {
    let mut cluster = Cluster::builder().start().unwrap();
    cluster.open_workspace(1).unwrap();
    let outer = cluster.open_folder("outer").unwrap();
    for name in ["one", "two"] {
        let mut submit = cluster.raw_command().unwrap();
        submit.args(["run", "--here", "-d", "-g", "0", "-n", name, "sleep", "600"]);
        submit.current_dir(&outer).env("TMUX_TMPDIR", &outer);
        submit.env("TMUX", format!("{}/server,1,0", outer.display()));
        run(submit).unwrap().success().unwrap();
    }
    let entries = cluster.command(["ssh-config", "one", "two"]).unwrap();
    cluster.write("ssh_config", &entries).unwrap();
    let script = "for job in one two; do
            ssh -F ssh_config $job SHELL=/bin/sh tmux new -d -s in-$job sleep 8001
        done
        for job in one two; do ssh -F ssh_config $job tmux ls -F '\\#S'; done";
    let mut shell = Command::new("bash");
    shell.args(["-ec", script]).current_dir(cluster.folder());
    assert_eq!(run(shell).unwrap().success().unwrap(), "in-one\nin-two\n");

    wait_for_sleepers(&mut cluster, "node-1", "11");
    cluster.command(["cancel", "one"]).unwrap();
    wait_for_sleepers(&mut cluster, "node-1", "1");
}
