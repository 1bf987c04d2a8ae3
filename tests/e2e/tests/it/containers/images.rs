//! Images that are pushed again, prepared once, and lost while their jobs run.

use std::process::Command;

use serde_json::json;
use trainyard_e2e::cluster::{CLUSTER, Gate, in_experiment, text};
use trainyard_e2e::{output, wait_until};

use super::lab::Lab;
use super::{DAEMON_TIMEOUT, PASSWORD, in_image, succeed};

const FIRST: &[&str] = &["node-1"];
const BOTH: &[&str] = &["node-1", "node-2"];
const VERSIONS: &str = "trainyard-run --all 'cat /version'";
const WAIT: &str = "read -r _ <$AZ_BATCHAI_JOB_MOUNT_ROOT/logs/gate";

fn table(lab: &Lab, name: &str) -> String {
    let show = in_experiment(&["job", "show"], &["-n", name]);
    lab.cluster.command(show).unwrap()
}

/// Returns the number of jobs that had to prepare the image.
fn use_an_image(lab: &mut Lab) -> usize {
    lab.push("one");
    let change = "cat /version /root/weights ~/.cache/kept /root/new; whoami; \
                  echo cached >~/.cache/kept; echo changed >/root/new; rm -f /version";
    let change = lab.job(
        FIRST,
        &format!("{change}; echo >/new && echo >/volume/deep/new"),
    );
    let first = lab.run("first", &change);
    let user = text(&lab.show("first"), "/attempts/0/nodes/0/status/account").to_owned();
    assert_eq!(first, format!("one\nweights\n{user}\n"));
    assert_eq!(
        lab.run("second", &change),
        format!("one\nweights\ncached\n{user}\n")
    );
    let prepared = ["first", "second"].into_iter().filter(|name| {
        let log = lab.cluster.log(name, "execution.log").unwrap();
        log.contains("preparing the image") || log.contains("unpacking the image")
    });
    let prepared = prepared.count();

    // One node has the old version, and the other has none.
    lab.push("two");
    assert_eq!(lab.run("gang", &lab.job(BOTH, VERSIONS)), "two\ntwo\n");
    let digest = text(&lab.show("gang"), "/attempts/0/nodes/1/status/image/digest").to_owned();
    assert!(table(lab, "gang").contains(&format!("train:latest@{digest}")));
    let shown = in_image(
        lab.job(FIRST, "cat /version"),
        &format!("{}@{digest}", lab.image),
    );
    assert_eq!(lab.run("pinned", &shown), "two\n");

    // A retry keeps its version. Its terminal has a name, without which tmux does not start.
    let gate = Gate::new(&lab.cluster.logs(), "gate").unwrap();
    let again = format!("cat /version; [ $TRAINYARD_ATTEMPT = 2 ] || {{ {WAIT}; exit 1; }}");
    let again = lab
        .job(FIRST, &again)
        .set("constraints", json!({"maxRetryCount": 1}));
    let mut log = lab.cluster.submit_and_follow("again", &again).unwrap();
    log.wait_line("two").unwrap();
    let program = lab.cluster.raw_command().unwrap();
    let exec = in_experiment(&["job", "exec"], &["-t", "-n", "again", "--"]).join(" ");
    let program_path = program.get_program().display();
    let line = format!("{program_path} {exec} bash -c ': <>/dev/ptmx && tty'");
    let mut script = Command::new("script");
    script.envs(
        program
            .get_envs()
            .map(|(name, value)| (name, value.unwrap_or_default())),
    );
    let terminal = output(script.args(["-qec", &line, "/dev/null"])).unwrap();
    assert!(terminal.contains("/dev/pts/"), "{terminal}");
    lab.push("three");
    gate.open().unwrap();
    succeed(&lab.cluster, "again");
    assert_eq!(lab.cluster.log("again", "stdout.txt").unwrap(), "two\n");

    // Both nodes have an old version.
    assert_eq!(lab.run("newer", &lab.job(BOTH, VERSIONS)), "three\nthree\n");
    prepared
}

fn lose_the_registry(lab: &mut Lab) {
    lab.stop("registry");
    assert_eq!(
        lab.run("offline", &lab.job(BOTH, VERSIONS)),
        "three\nthree\n"
    );
    assert!(table(lab, "offline").contains("may be outdated"));
    let image = format!("--container-image={}", lab.image);
    let printed = lab.slurm(&["srun", "-n2", "-N1", "-O", &image, "cat", "/version"]);
    assert_eq!(printed.matches("may be outdated").count(), 1, "{printed}");
    lab.slurm(&[
        "sbatch",
        "-W",
        "-o",
        "job.out",
        &image,
        "--wrap",
        "cat /version",
    ]);
    let printed = std::fs::read_to_string(lab.path("job.out")).unwrap();
    assert!(
        printed.starts_with("trainyard: warning: ") && printed.ends_with("\nthree\n"),
        "{printed}"
    );
}

#[test]
fn podman_prepares_an_image_once_and_a_job_runs_one_version() {
    let mut lab = Lab::start("podman");
    assert_eq!(use_an_image(&mut lab), 1);

    let [pulls, checks] = lab.requests();
    let sweep =
        json!({"parameters": [{"name": "N", "values": ["1", "2", "3"]}], "maxRunningJobs": 1});
    let file = lab.job(FIRST, "true").set("parameterSweep", sweep);
    let file = lab.cluster.write_job("sweep", &file).unwrap();
    let create = ["-n", "sweep", "-c", CLUSTER, "-f", &file];
    lab.cluster
        .command(in_experiment(&["job", "create"], &create))
        .unwrap();
    succeed(&lab.cluster, "sweep-2");
    assert_eq!(lab.requests(), [pulls, checks + 1]);

    // The job kills the container's first process, which is its user's.
    let kill = r#"[ $TRAINYARD_ATTEMPT = 1 ] || exit 0
        for p in /proc/[0-9]*; do [ $p/root -ef / ] && mapfile -d '' words <$p/cmdline &&
            [ "${words[-1]}" = hold ] && kill -9 ${p#/proc/}; done; sleep 1000"#;
    lab.run("killer", &lab.job(FIRST, kill));
    let job = lab.show("killer");
    assert_eq!(text(&job, "/attempts/0/errors/0/code"), "TaskLost");
    assert!(
        job["attempts"][0]["errors"]
            .to_string()
            .contains("\"Container\"")
    );
    lose_the_registry(&mut lab);
}

#[test]
fn nightly_a_job_fails_if_a_node_cannot_get_its_version_and_a_refusal_blames_no_node() {
    let mut lab = Lab::start("podman");
    lab.push("one");
    lab.run("old", &lab.job(BOTH, "true"));
    lab.push("two");
    lab.run("new", &lab.job(&BOTH[1..], "true"));
    lab.stop("registry");
    lab.start_private_registry();
    let job = lab.job(BOTH, "cat /version");
    lab.cluster.submit("mixed", &job).unwrap();
    let wait = in_experiment(&["job", "wait"], &["mixed"]);
    let waited = lab.cluster.attempt(wait).unwrap();
    assert_eq!(waited.status, 1, "{waited:?}");
    assert!(waited.stderr.contains("different versions"), "{waited:?}");
    let errors = lab.show("mixed")["attempts"][0]["errors"].to_string();
    assert!(errors.contains("\"Container\""), "{errors}");
}

#[test]
fn nightly_docker_does_so_too_and_its_restart_queues_a_job_again() {
    let mut lab = Lab::start("docker");
    assert_eq!(use_an_image(&mut lab), 1);
    let command = "echo started; [ $TRAINYARD_ATTEMPT = 2 ] || sleep 1000";
    let job = lab.job(FIRST, command);
    let mut log = lab.cluster.submit_and_follow("upgrade", &job).unwrap();
    log.wait_line("started").unwrap();
    lab.stop("dockerd-node-1");
    let has_restarted = || Ok(lab.show("upgrade").pointer("/attempts/1").map(drop));
    wait_until(
        "the second attempt waits for docker",
        DAEMON_TIMEOUT,
        has_restarted,
    )
    .unwrap();
    lab.start_dockerd("node-1");
    succeed(&lab.cluster, "upgrade");
    let job = lab.show("upgrade");
    assert_eq!(text(&job, "/attempts/0/errors/0/code"), "TaskLost");
    assert!(text(&job, "/attempts/0/errors/0/message").contains("its runtime has failed"));
    lose_the_registry(&mut lab);

    // docker itself asks no registry for a digest that it has.
    lab.start_private_registry();
    lab.push("private");
    let (job, credentials) = (
        lab.job(FIRST, "true"),
        json!({"username": "reader", "password": PASSWORD}),
    );
    let source = json!({"imageSourceRegistry": {"image": lab.image, "credentials": credentials}});
    let with_password = job.clone().set("containerSettings", source);
    lab.run("owner", &with_password);
    super::workspaces::check_private(&lab.cluster, &lab.image, &job, &with_password);
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_apptainer_does_so_too() {
    let mut lab = Lab::start("apptainer");
    assert_eq!(use_an_image(&mut lab), 1);
    lose_the_registry(&mut lab);
}
