//! Results that last: the output directory, and the working directory of `--context`.

use std::fs;
use std::time::Duration;

use trainyard_e2e::cluster::{CLUSTER, Cluster, WORKSPACE, in_experiment};
use trainyard_e2e::wait_until;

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

#[test]
fn results_on_a_managed_file_server_outlast_the_mount_on_a_machine_with_its_own_kernel() {
    // The machine is in the cluster. `node-1` exports, and stays in the pool.
    let mut cluster = Cluster::builder().machines(1).prepare().unwrap();
    cluster.scheduler(1).daemon.start().unwrap();
    cluster.scheduler(1).wait_ready().unwrap();
    cluster.machine("machine-1").start_agent().unwrap();
    cluster.open_workspace(1).unwrap();
    cluster.wait_node("machine-1", "ready").unwrap();
    cluster.node("node-1").daemon.start().unwrap();
    cluster.node("node-1").wait_ready().unwrap();
    let create = format!("file-server create -w {WORKSPACE} -n nas --managed --node node-1");
    cluster.command(create.split(' ')).unwrap();
    wait_until("the export", Duration::from_secs(60), || {
        Ok((cluster.show_node("node-1")?["exports"][0]["ready"] == true).then_some(()))
    })
    .unwrap();

    let project = cluster.open_folder("project").unwrap();
    fs::write(project.join("settings"), "submitted\n").unwrap();
    let mut rest = vec![
        "-n",
        "j",
        "-c",
        CLUSTER,
        "--context",
        project.to_str().unwrap(),
    ];
    let train = "cp settings checkpoint; echo weights >$TRAINYARD_OUTPUT/model.pt";
    rest.extend(["--context-storage", "nas", "--", train]);
    cluster.command(in_experiment(&["run"], &rest)).unwrap();
    for (id, file, content) in [
        ("output", "model.pt", "weights\n"),
        ("workdir", "checkpoint", "submitted\n"),
    ] {
        let back = cluster.folder().join(id);
        let rest = ["-n", "j", "-d", id, "--to", back.to_str().unwrap()];
        cluster
            .command(in_experiment(&["job", "file", "get"], &rest))
            .unwrap();
        assert_eq!(fs::read_to_string(back.join(file)).unwrap(), content);
    }
}

#[test]
fn each_job_of_an_array_has_its_own_output_and_all_are_downloaded_by_its_name() {
    let cluster = Cluster::builder().nodes(1).start().unwrap();
    cluster.open_workspace(1).unwrap();
    let write = "echo $PARAM_I >$TRAINYARD_OUTPUT/value";
    let rest = [
        "-n", "sweep", "-c", CLUSTER, "--param", "I=a,b", "--", write,
    ];
    cluster.command(in_experiment(&["run"], &rest)).unwrap();
    let back = cluster.folder().join("back");
    let rest = [
        "-n",
        "sweep",
        "-d",
        "output",
        "--to",
        back.to_str().unwrap(),
    ];
    cluster
        .command(in_experiment(&["job", "file", "get"], &rest))
        .unwrap();
    let values =
        ["sweep-0/value", "sweep-1/value"].map(|it| fs::read_to_string(back.join(it)).unwrap());
    assert_eq!(values, ["a\n", "b\n"]);
    let listed = cluster
        .attempt(in_experiment(&["job", "file", "list"], &rest[..2]))
        .unwrap();
    assert!(listed.stderr.contains("is an array"), "{listed:?}");
}

#[test]
fn a_path_that_one_attempt_has_stored_works_in_the_next_and_in_a_download() {
    let cluster = Cluster::builder().start().unwrap();
    cluster.open_workspace(1).unwrap();
    let save = "cd $AZ_BATCHAI_OUTPUT_output; cat latest && exit; echo saved >first; ln -s $PWD/first latest; exit 1";
    let run = in_experiment(&["run"], &["-n", "j", "--max-retries", "1", "--", save]);
    assert_eq!(cluster.command(run).unwrap(), "saved\n");
    let read = in_experiment(
        &["job", "file", "stream"],
        &["-n", "j", "-d", "output", "-f", "latest"],
    );
    assert_eq!(cluster.command(read).unwrap(), "saved\n");
}
