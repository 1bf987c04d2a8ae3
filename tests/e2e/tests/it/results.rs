//! Results that last: the output directory, and the working directory of `--context`.

use std::fs;

use trainyard_e2e::cluster::{CLUSTER, Cluster, in_experiment};

/// Saves and exits at the warning in its first attempt, and resumes in the second.
const TRAIN: &str = r#"
if [ -e checkpoint ]; then echo "resumed $(cat checkpoint settings "$TRAINYARD_OUTPUT/path" | xargs)"; echo "$TRAINYARD_OUTPUT"; exit; fi
trap 'echo step-9 >checkpoint; echo changed >settings; echo "$TRAINYARD_OUTPUT" >"$TRAINYARD_OUTPUT/path"; exit 0' USR1
while sleep 0.1; do :; done
"#;

#[test]
fn a_job_that_exits_at_its_warning_resumes_from_its_files() {
    let cluster = Cluster::builder().nodes(2).start().unwrap();
    cluster.open_workspace(2).unwrap();
    let project = cluster.open_folder("project").unwrap();
    fs::write(project.join("train.sh"), TRAIN).unwrap();
    fs::write(project.join("settings"), "submitted\n").unwrap();
    let project = project.display().to_string();
    let limits = "-N 2 --max-wall-clock-time PT60S --warning-time PT55S --retry-on wallclock --max-retries 1";
    let mut rest = vec!["-n", "train", "-c", CLUSTER, "--context", &project];
    rest.extend(limits.split(' ').chain(["--", "bash", "train.sh"]));
    let run = cluster.attempt(in_experiment(&["run"], &rest)).unwrap();
    assert_eq!(run.status, 0, "{run:?}");
    let output = run.stdout.lines().last().unwrap();
    assert!(
        output.starts_with(cluster.logs().to_str().unwrap()),
        "{run:?}"
    );
    let resumed = format!("resumed step-9 changed {output}\n");
    assert!(run.stdout.contains(&resumed), "{run:?}");
    assert!(
        run.stderr.contains(&format!("output: {output}\n")),
        "{run:?}"
    );

    let back = cluster.folder().join("back");
    for (id, file) in [("workdir", "checkpoint"), ("output", "path")] {
        let rest = [
            "-n",
            "train",
            "-d",
            id,
            file,
            "--to",
            back.to_str().unwrap(),
        ];
        let get = in_experiment(&["job", "file", "get"], &rest);
        cluster.command(get).unwrap();
        assert!(back.join(file).is_file());
    }
}

#[test]
fn a_broken_storage_costs_a_warning_and_the_output_stays_on_the_node() {
    let cluster = Cluster::builder().nodes(1).start().unwrap();
    cluster.open_workspace(1).unwrap();
    fs::remove_dir_all(cluster.logs()).unwrap();
    let rest = [
        "-n",
        "j",
        "-c",
        CLUSTER,
        "--",
        "echo weights >$TRAINYARD_OUTPUT/model.pt",
    ];
    let run = cluster.attempt(in_experiment(&["run"], &rest)).unwrap();
    assert_eq!(run.status, 0, "{run:?}");
    assert!(
        run.stderr.contains("cannot write to the storage logs"),
        "{run:?}"
    );
    let rest = ["-n", "j", "-d", "output", "-f", "model.pt"];
    let read = in_experiment(&["job", "file", "stream"], &rest);
    assert_eq!(cluster.command(read).unwrap(), "weights\n");
}
