//! Stock gRPC tools, with the commands of `docs/user/clients.md` as they are printed.

use std::fs;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::Signal;
use trainyard_e2e::cluster::{Cluster, EXPERIMENT, Following, JobFile, WORKSPACE, run};

use super::repository;

fn printed(heading: &str) -> String {
    let page = fs::read_to_string(repository().join("docs/user/clients.md")).unwrap();
    let section = page.split_once(&format!("\n## {heading}\n")).unwrap().1;
    let text = section.split_once("```sh\n").unwrap().1;
    text.split_once("```").unwrap().0.to_owned()
}

fn with_tools(script: &str) -> Command {
    let tools = repository().join("target/frameworks/grpc");
    let path = format!(
        "{0}/bin:{0}/npm/node_modules/.bin:{1}",
        tools.display(),
        std::env::var("PATH").unwrap()
    );
    let mut bash = Command::new("bash");
    bash.args(["-ec", script])
        .current_dir(repository())
        .env("PATH", path)
        .env("NODE_PATH", tools.join("npm/node_modules"));
    bash.env_remove("https_proxy").env_remove("http_proxy");
    bash
}

/// The first address is that of a follower, if there is one.
fn against(cluster: &Cluster, script: &str) -> Command {
    let (mut members, leader) = (cluster.members().to_vec(), cluster.leader().unwrap());
    members.sort_by_key(|(id, _)| *id == leader);
    let addresses: Vec<String> = members
        .iter()
        .map(|(_, address)| address.to_string())
        .collect();
    let authority = cluster.client_config().with_file_name("tls/ca.pem");
    let script = script
        .replace("HOST:PORT,HOST:PORT", &addresses.join(","))
        .replace("HOST:PORT", &addresses[0])
        .replace("ca.pem", authority.to_str().unwrap())
        .replace("demo", WORKSPACE)
        .replace("stubs", "$OWN/stubs")
        .replace("my-project", "$OWN/project");
    let mut bash = with_tools(&script);
    let token = cluster.command(["token", "create"]).unwrap();
    bash.env("TRAINYARD_TOKEN", token.trim())
        .env("OWN", cluster.folder());
    bash
}

fn follows_across_failures(heading: &str) {
    let mut cluster = Cluster::builder().schedulers(3).start().unwrap();
    cluster.open_workspace(1).unwrap();
    let project = cluster.open_folder("project").unwrap();
    let script = format!(
        "for step in 1 2 3; do echo step $step; until [ -e {}/$step ]; do sleep 0.1; done; done",
        project.display()
    );
    fs::write(project.join("train.sh"), script).unwrap();
    let mut client = Following::start(against(&cluster, &printed(heading))).unwrap();
    client.wait_line("step 1").unwrap();
    let leader = cluster.leader().unwrap();
    cluster.scheduler(leader).daemon.kill().unwrap();
    fs::write(project.join("1"), "").unwrap();
    client.wait_line("step 2").unwrap();
    cluster.scheduler(leader).daemon.start().unwrap();
    cluster.wait_caught_up(leader).unwrap();
    // Whichever scheduler the client uses, its stream comes from the leader.
    let leader = cluster.leader().unwrap();
    cluster
        .scheduler(leader)
        .daemon
        .signal(Signal::SIGSTOP)
        .unwrap();
    for step in ["2", "3"] {
        fs::write(project.join(step), "").unwrap();
    }
    let finished = client.finish(Duration::from_secs(90)).unwrap();
    cluster
        .scheduler(leader)
        .daemon
        .signal(Signal::SIGCONT)
        .unwrap();
    assert_eq!(finished.success().unwrap(), "step 1\nstep 2\nstep 3\n");
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_grpcio_follows_a_job_across_a_killed_and_a_frozen_scheduler() {
    follows_across_failures("Python without the package");
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_node_follows_a_job_across_a_killed_and_a_frozen_scheduler() {
    follows_across_failures("Node.js");
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_grpcurl_runs_jobs_commands_and_steps() {
    let cluster = Cluster::builder().start().unwrap();
    cluster.open_workspace(1).unwrap();
    let output = |script: &str| run(against(&cluster, script)).unwrap().success().unwrap();
    output(&printed("Submit a job"));
    let log = cluster
        .command([
            "logs",
            "-w",
            WORKSPACE,
            "-e",
            "runs",
            "--follow",
            "job-10000",
        ])
        .unwrap();
    assert!(log.ends_with("/outputs/results\n"), "{log}");

    let grpcurl = |words: &str| {
        output(&format!(
            "grpcurl -cacert ca.pem -H \"authorization: Bearer $TRAINYARD_TOKEN\" {words}"
        ))
    };
    let services = grpcurl("HOST:PORT list");
    assert!(
        services.contains("JobService") && !services.contains("Agent"),
        "{services}"
    );
    assert!(grpcurl("HOST:PORT describe trainyard.v1.Job").contains("A job of an experiment."));

    let mut job = cluster
        .submit_and_follow("j", &JobFile::custom("echo up; sleep 600"))
        .unwrap();
    job.wait_line("up").unwrap();
    let name = format!("workspaces/{WORKSPACE}/experiments/{EXPERIMENT}/jobs/j");
    // `cat` exits at the end of its input. `Y2F0` is its name in base64.
    for (method, start, input) in [
        (
            "InsideService/ExecJob",
            r#""command": ["cat"], "input": true"#,
            r#""aGkK""#,
        ),
        (
            "StepService/RunStep",
            r#""id": "a", "command": ["Y2F0"], "taskCount": 1, "input": true"#,
            r#"{"data": "aGkK"}"#,
        ),
    ] {
        let said = grpcurl(&format!(
            r#"-d '{{"start": {{"job": "{name}", {start}}}}} {{"input": {input}}}' HOST:PORT trainyard.v1.{method}"#
        ));
        assert!(said.contains("aGkK") && said.contains(r#""end""#), "{said}");
    }
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_the_protocol_breaks_no_client_of_the_last_release() {
    let (_, commit) = trainyard_builders::releases::last();
    let script = format!("git archive {commit}:proto | buf breaking proto --against=-#format=tar");
    run(with_tools(&format!("set -o pipefail; {script}")))
        .unwrap()
        .success()
        .unwrap();
}
