//! Many files, long logs, and the contexts of deleted jobs.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use trainyard_e2e::cluster::{CLUSTER, Cluster, WORKSPACE, in_experiment};
use trainyard_e2e::output;

/// More than one batch.
const FILES: usize = 2_600;

fn shell(directory: &Path, script: &str) -> String {
    let mut bash = Command::new("bash");
    output(bash.args(["-ec", script]).current_dir(directory)).unwrap()
}

#[test]
fn a_repeated_copy_sends_what_changed_and_says_what_is_missing() {
    let cluster = Cluster::builder().nodes(1).start().unwrap();
    cluster.open_workspace(1).unwrap();
    let here = cluster.open_folder("here").unwrap();
    let (set, stored) = (here.join("set"), cluster.logs().join("set"));
    fs::create_dir_all(set.join("locked")).unwrap();
    for number in 0..FILES {
        fs::write(set.join(number.to_string()), format!("{number:5000}")).unwrap();
    }
    fs::write(set.join("locked/file"), "closed").unwrap();
    let (from, to) = (
        set.display().to_string(),
        format!("{}/", here.join("back").display()),
    );
    let copy = |words: &[&str]| {
        let words = [&["file", words[0], "-w", WORKSPACE], &words[1..]].concat();
        cluster.attempt(words).unwrap()
    };
    let (put, get) = (["put", &from, "logs:set"], ["get", "logs:set", "--to", &to]);
    let says = |words: &[&str], summary: &str| {
        let run = copy(words);
        assert!(run.status == 0 && run.stderr.contains(summary), "{run:?}");
    };
    says(&put, "2601 files, 13 MB sent");
    says(&put, "2601 files, 0 B sent");

    // A change that keeps the size and the time is noticed, and a new time alone sends nothing.
    let time = set.join("7").metadata().unwrap().modified().unwrap();
    fs::write(set.join("7"), "x".repeat(5_000)).unwrap();
    File::open(set.join("7"))
        .unwrap()
        .set_modified(time)
        .unwrap();
    shell(&set, "touch 8");
    says(&put, "2601 files, 5.0 kB sent");

    shell(&stored, "chmod 0 9 locked");
    let missing = [
        "set/9 was not copied",
        "set/locked was not copied",
        "2599 of 2600 files copied",
    ];
    copy(&get).refused(1, &missing).unwrap();
    shell(&stored, "chmod 644 9; chmod 755 locked");
    says(&get, "2601 files, 5.0 kB received");
    says(&[&get[..], &["--ignore-times"]].concat(), "13 MB received");
    shell(&here, "diff -r set back/set");
}

#[test]
fn a_copy_over_an_earlier_one_replaces_only_what_it_names() {
    let cluster = Cluster::builder().nodes(1).start().unwrap();
    cluster.open_workspace(1).unwrap();
    let here = cluster.open_folder("here").unwrap();
    shell(
        &here,
        "mkdir -p a/v1 b/latest; printf %5000s a >a/model; printf %5000s b >b/model
         touch -d @1 a/model b/model; chmod 444 a/model b/model
         echo 1 >a/v1/file; ln -s v1 a/latest; echo 2 >b/latest/file",
    );
    let at = |path: &str| here.join(path).display().to_string();
    let copy = |words: &[&str]| {
        let words = [&["file", words[0], "-w", WORKSPACE], &words[1..]].concat();
        cluster.attempt(words).unwrap()
    };
    let succeeds = |words: &[&str]| {
        let run = copy(words);
        assert_eq!(run.status, 0, "{run:?}");
    };
    for (from, to) in [("a", "logs:a"), ("b", "logs:b"), ("a", "logs:both")] {
        succeeds(&["put", &at(from), to]);
    }
    let put = copy(&["put", &at("b"), "logs:both"]);
    put.refused(1, &["both/latest is a file or symbolic link"])
        .unwrap();
    let stored = shell(&cluster.logs(), "cat both/model both/v1/file | xargs");
    assert_eq!(stored.trim(), "b1");

    succeeds(&["get", "logs:a/*", "--to", &at("back")]);
    let get = copy(&["get", "logs:b/*", "--to", &at("back")]);
    get.refused(1, &["latest was not copied"]).unwrap();
    let received = shell(&here, "cat back/model back/v1/file | xargs");
    assert_eq!(received.trim(), "b1");

    let twice = copy(&["put", &at("a/model"), &at("b/model"), "logs:new/"]);
    twice.refused(2, &["two sources are named model"]).unwrap();
    let get = copy(&["get", "logs:none", "logs:a/v1", "--to", &at("rest")]);
    get.refused(1, &["logs:none: no such file"]).unwrap();
    assert!(here.join("rest/v1/file").exists());
}

#[test]
fn the_files_of_two_nodes_and_the_end_of_a_progress_bar_are_read() {
    let cluster = Cluster::builder().nodes(2).start().unwrap();
    cluster.open_workspace(2).unwrap();
    let script = "mkdir -p out/$TRAINYARD_NODE; seq 300 | split -l 1 - out/$TRAINYARD_NODE/; printf '\\r%d%%' $(seq 50000)";
    let rest = [
        "-n",
        "bars",
        "-c",
        CLUSTER,
        "-N",
        "2",
        "--each-node",
        "--",
        script,
    ];
    cluster.command(in_experiment(&["run"], &rest)).unwrap();
    let back = cluster.open_folder("back").unwrap();
    let rest = [
        "-n",
        "bars",
        "-d",
        "workdir",
        "out",
        "--to",
        back.to_str().unwrap(),
    ];
    cluster
        .command(in_experiment(&["job", "file", "get"], &rest))
        .unwrap();
    assert_eq!(shell(&back, "cat out/node-[12]/* | wc -l").trim(), "600");

    let rest = ["-n", "bars", "--tail", "2"];
    let tail = cluster
        .command(in_experiment(&["job", "logs"], &rest))
        .unwrap();
    let frames = ["49998%", "49999%", "50000%"].map(|frame| tail.matches(frame).count());
    // With the prefix of a rank, a line shows only its last frame.
    assert_eq!(frames, [0, 0, 2], "{tail:?}");
}

#[test]
fn deleting_a_job_removes_its_unchanged_context_unless_another_job_uses_it() {
    let cluster = Cluster::builder().nodes(1).start().unwrap();
    cluster.open_workspace(1).unwrap();
    let project = cluster.open_folder("project").unwrap();
    shell(
        &project,
        "mkdir src; echo 1 >src/main.py; echo 2 >settings; ln -s src/main.py link",
    );
    let project = project.display().to_string();
    let run = |name: &str| {
        let script = "echo 3 >>settings; touch model; pwd -P";
        let rest = [
            "-n",
            name,
            "-c",
            CLUSTER,
            "--context",
            &project,
            "--",
            script,
        ];
        cluster.command(in_experiment(&["run"], &rest)).unwrap()
    };
    let delete = |rest: &[&str]| {
        let run = cluster
            .attempt(in_experiment(&["job", "delete", "-y"], rest))
            .unwrap();
        assert_eq!(run.status, 0, "{run:?}");
        run.stderr
    };
    let left = |name: &str| {
        let script = format!(
            "cd workspaces/*/experiments/*/jobs/{name}/*/outputs; find . ! -type d | sort | xargs"
        );
        shell(&cluster.logs(), &script)
    };
    run("plain");
    let said = delete(&["-n", "plain"]);
    assert!(said.contains("unchanged files of 1 context"), "{said}");
    assert_eq!(left("plain").trim(), "./context/model ./context/settings");

    let variable = format!("EARLIER={}", run("used").trim());
    let rest = [
        "-d",
        "-n",
        "next",
        "-c",
        CLUSTER,
        "--env",
        &variable,
        "--",
        "sleep 600",
    ];
    run("kept");
    cluster.command(in_experiment(&["run"], &rest)).unwrap();
    let said = delete(&["-n", "used"]);
    assert!(said.contains("next uses it"), "{said}");
    delete(&["-n", "kept", "--keep-context"]);
    for name in ["used", "kept"] {
        assert!(left(name).contains("./context/src/main.py"), "{name}");
    }
}
