//! Private images that a node pulls with the login of the job's user.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use serde_json::json;
use trainyard_e2e::cluster::{CLUSTER, Finished, in_experiment, run, text};

use super::lab::Lab;
use super::{PASSWORD, succeed};

/// Stores a login as Docker does with a credential helper.
fn log_in(lab: &Lab, password: &str) {
    let config = json!({"credsStore": "lab"});
    fs::write(lab.path("config.json"), config.to_string()).unwrap();
    let (helper, answer) = (
        lab.path("docker-credential-lab"),
        json!({"Username": "reader", "Secret": password}),
    );
    fs::write(&helper, format!("#!/bin/sh\necho '{answer}'\n")).unwrap();
    fs::set_permissions(helper, fs::Permissions::from_mode(0o755)).unwrap();
}

fn submit(lab: &Lab, name: &str, more: &[&str]) -> Finished {
    let file = lab
        .cluster
        .write_job(name, &lab.job(&["node-1"], "cat /version"))
        .unwrap();
    let mut command = lab.cluster.raw_command().unwrap();
    command.env("DOCKER_CONFIG", lab.path(""));
    command.env("PATH", format!("{}:/usr/bin:/bin", lab.path("")));
    command.args(in_experiment(
        &["job", "create"],
        &["-n", name, "-c", CLUSTER, "-f", &file],
    ));
    command.args(more);
    run(command).unwrap()
}

fn pull_with_own_login(runtime: &str) {
    let mut lab = Lab::start(runtime);
    lab.push("public");
    log_in(&lab, "expired");
    submit(&lab, "public", &[]).success().unwrap();
    succeed(&lab.cluster, "public");

    lab.stop("registry");
    lab.start_private_registry();
    lab.image = lab.image.replace("train:", "private:");
    lab.push("private");
    let failure = |name: &str| {
        assert_ne!(lab.cluster.wait(name).unwrap(), 0, "{name}");
        text(&lab.show(name), "/executionInfo/errors/0/message").to_owned()
    };
    submit(&lab, "expired", &[]).success().unwrap();
    assert!(
        failure("expired").contains("log in again"),
        "{}",
        failure("expired")
    );

    log_in(&lab, PASSWORD);
    let withheld = submit(&lab, "withheld", &["--no-registry-login"]);
    assert!(!withheld.stderr.contains("login"), "{withheld:?}");
    failure("withheld");
    let sent = submit(&lab, "sent", &[]);
    assert!(sent.stderr.contains("--no-registry-login"), "{sent:?}");
    succeed(&lab.cluster, "sent");
    assert_eq!(lab.cluster.log("sent", "stdout.txt").unwrap(), "private\n");
    let log = lab.cluster.log("sent", "execution.log").unwrap();
    assert!(!format!("{sent:?} {log} {}", lab.show("sent")).contains(PASSWORD));

    // The other node has no copy, and a step brings its own login. `job show` prints this form.
    let digest = text(&lab.show("sent"), "/attempts/0/nodes/0/status/image/digest").to_owned();
    let image = format!("--container-image={}@{digest}", lab.image);
    let said = lab.slurm(&[
        "srun", "-w", "node-2", "-o", "step.out", &image, "cat", "/version",
    ]);
    assert!(said.contains("your login"), "{said}");
    assert_eq!(
        fs::read_to_string(lab.path("step.out")).unwrap(),
        "private\n"
    );
}

#[test]
fn nightly_podman_uses_the_users_login_only_after_a_refusal() {
    pull_with_own_login("podman");
}

#[test]
fn nightly_docker_does_so_too() {
    pull_with_own_login("docker");
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_apptainer_does_so_too() {
    pull_with_own_login("apptainer");
}
