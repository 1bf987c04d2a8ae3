//! One job leads to the next: names that are used again, continued jobs, inputs, and the removal of
//! a job's files, for two users of one experiment.

use std::fs;
use std::path::PathBuf;

use trainyard_e2e::cluster::{Cluster, EXPERIMENT, Finished, WORKSPACE, in_experiment};

use super::processes::on_node;
use super::{Site, snapshot};
use crate::containers::{Image, TOOLS};

impl Site {
    /// `trainyard run` with these flags, which are split at spaces.
    fn launch(&self, user: &str, flags: &str, command: &[&str]) -> Finished {
        let flags = flags.split_whitespace().chain(["-g", "0", "--"]);
        let words: Vec<&str> = flags.chain(command.iter().copied()).collect();
        self.run(user, &in_experiment(&["run"], &words))
    }

    /// Any other command of a user about jobs.
    fn job(&self, user: &str, verb: &str, rest: &str) -> Finished {
        let verb: Vec<&str> = ["job"].into_iter().chain(verb.split(' ')).collect();
        self.run(
            user,
            &in_experiment(&verb, &Vec::from_iter(rest.split(' '))),
        )
    }

    /// The full name of the job that a short name refers to.
    fn full_name(&self, user: &str, name: &str) -> String {
        let shown = self.job(user, "show", &format!("-n {name} -o name"));
        shown.success().unwrap().trim().to_owned()
    }

    /// A directory with exactly these files.
    fn project(&self, files: &[(&str, &str)]) -> String {
        let _ = fs::remove_dir_all(self.cluster.folder().join("project"));
        let project = self.cluster.open_folder("project").unwrap();
        for (name, text) in files {
            fs::write(project.join(name), text).unwrap();
        }
        project.display().to_string()
    }

    fn has_file(&self, name: &str) -> bool {
        snapshot(self.cluster.folder()).contains(&format!("/{name} "))
    }
}

/// The first job saves a step and a program with absolute paths, and fails.
const FIRST: &str = r#"echo 900 >"$TRAINYARD_OUTPUT/step"; mkdir .venv
printf '#!/bin/sh\ncat %s/step %s/made\n' "$TRAINYARD_OUTPUT" "$(pwd -P)" >.venv/tool
chmod +x .venv/tool; echo earlier >made; exit 3"#;

#[test]
fn a_file_command_names_the_missing_mount_at_once() {
    let mut site = Site::start("");
    let logs = site.cluster.logs().display().to_string();
    let list = |site: &Site| site.run("ann", &["file", "ls", "-w", WORKSPACE, "logs:"]);
    on_node(&mut site, &format!("mount -t tmpfs tmpfs {logs}"));
    list(&site).success().unwrap();
    on_node(&mut site, &format!("umount -l {logs}"));
    let refused = list(&site);
    refused.refused(1, &["is not mounted on"]).unwrap();
    assert!(!refused.stderr.contains("respond"), "{}", refused.stderr);
}

#[test]
fn a_job_continues_with_new_code_and_the_earlier_files_at_the_same_paths() {
    let site = Site::start("");
    let places = [
        ("stored", ""),
        ("mixed", "--unpack-on node"),
        ("local", "--no-output-storage"),
    ];
    for (name, place) in places {
        let run = |flags: &str, files: &[(&str, &str)]| {
            let flags = format!("-n {name} {flags} --context {}", site.project(files));
            site.launch("ann", &flags, &["bash", "train.sh"])
        };
        let first = run(place, &[("train.sh", FIRST), ("old.py", "")]);
        assert_eq!(first.status, 3, "{}", first.stderr);
        let earlier = site.full_name("ann", name);
        let refused = run("", &[("train.sh", "")]);
        refused
            .refused(1, &["already exists", "--continue", "--new"])
            .unwrap();

        let fixed = [("train.sh", "ls; .venv/tool; exit 4")];
        let second = run("--continue", &fixed);
        assert_eq!(
            second.stdout, "made\ntrain.sh\n900\nearlier\n",
            "{}",
            second.stderr
        );
        let retry = site.job("ann", "retry", &format!("-n {earlier}"));
        retry.refused(1, &["was continued by"]).unwrap();
        // Each job has its own logs.
        assert_eq!(
            site.job("ann", "logs", &format!("-n {name}")).stdout,
            second.stdout
        );
        assert_eq!(site.job("ann", "logs", &format!("-n {earlier}")).stdout, "");

        let deleted = site.job("ann", "delete", &format!("-y --files -n {earlier}"));
        assert!(
            deleted.stderr.contains("has the same output"),
            "{}",
            deleted.stderr
        );
        // Without --context, the job has the code of the one that it continues.
        let flags = format!("-n {name} --continue");
        let third = site.launch("ann", &flags, &["bash", "train.sh"]);
        assert_eq!(third.stdout, second.stdout, "{}", third.stderr);
        let fresh = site.launch(
            "ann",
            &format!("-n {name} --new"),
            &["ls", "$TRAINYARD_OUTPUT"],
        );
        assert_eq!(fresh.success().unwrap(), "");

        assert!(site.has_file("step"));
        let all = site.job("ann", "delete", "-y --files --filter user=ann");
        assert!(
            all.stderr.contains("this deletes 3 jobs and removes"),
            "{}",
            all.stderr
        );
        assert!(
            !site.has_file("step") && !site.has_file("made"),
            "{name}: {}",
            all.stderr
        );
    }
}

#[test]
fn a_job_of_a_sweep_continues_with_its_parameters_and_frees_the_dependents() {
    let site = Site::start("");
    let save = [r#"echo $PARAM_X>"$TRAINYARD_OUTPUT/x"; exit $PARAM_X"#];
    assert_ne!(site.launch("ann", "-n rate --param X=0,3", &save).status, 0);
    let read = [r#"cat "$TRAINYARD_INPUTS"/*/x"#];
    assert_ne!(
        site.launch("ann", "-n best --depends-on rate", &read)
            .status,
        0
    );
    for _ in 0..2 {
        let again = site.launch("ann", "-n rate-1 --continue", &["echo", "$PARAM_X"]);
        assert_eq!(again.success().unwrap(), "3\n");
    }
    site.job("ann", "retry", "-n best").success().unwrap();
    site.job("ann", "wait", "-n best").success().unwrap();
    assert_eq!(site.job("ann", "logs", "-n best").stdout, "0\n3\n");
}

#[test]
fn a_name_refers_to_each_users_own_newest_job() {
    let site = Site::start("");
    let write = |user: &str, flags: &str| {
        let line = format!("cat $TRAINYARD_OUTPUT/*; echo {user} >$TRAINYARD_OUTPUT/{user}");
        site.launch(user, flags, &[&line]).success().unwrap()
    };
    assert_eq!(write("ann", "-n prep --continue"), "");
    // Until he has his own, bob's dependency is ann's job.
    let read = ["cat", "$TRAINYARD_INPUTS/prep/ann"];
    let early = site.launch("bob", "--depends-on prep", &read);
    assert!(early.stderr.contains("is a job of ann"), "{}", early.stderr);
    assert_eq!(write("bob", "-n prep --continue"), "");
    assert_eq!(write("bob", "-n prep --continue"), "bob\n");
    assert_eq!(write("ann", "-n prep --continue"), "ann\n");
    for user in ["ann", "bob"] {
        let listed = site.launch(
            user,
            "--depends-on prep",
            &["ls", "$TRAINYARD_INPUTS/prep/"],
        );
        assert_eq!(listed.success().unwrap(), format!("{user}\n"));
    }
    let of_ann = site.full_name("ann", "prep");
    let denied = site.job("bob", "delete", &format!("-y --files -n {of_ann}"));
    denied.refused(1, &["belongs to ann"]).unwrap();

    site.launch("ann", "-d -n desk", &["sleep", "600"])
        .success()
        .unwrap();
    let busy = site.launch("ann", "-n desk --continue", &["true"]);
    busy.refused(1, &["two jobs cannot write to the same files"])
        .unwrap();
    site.terminate("desk");
}

#[test]
fn parameters_and_their_defaults_reach_arguments_and_variables() {
    let site = Site::start("");
    let flags = "--env A=$PARAM_X,${PARAM_Y:-y} --set X=2";
    let script = ["bash", "-c", "echo $A $0", "${PARAM_X:-5},${PARAM_Y:-5}"];
    let done = site.launch("ann", flags, &script);
    assert_eq!(done.success().unwrap(), "2,y 2,5\n");
}

#[test]
fn inputs_are_the_outputs_of_jobs_and_sweeps_on_any_storage() {
    let site = Site::start("");
    let second: PathBuf = site.cluster.open_folder("second").unwrap();
    let binding = format!("second=hostPath:{}", second.display());
    let bind = [
        "workspace",
        "update",
        "-n",
        WORKSPACE,
        "--bind-storage",
        &binding,
    ];
    site.cluster.command(bind).unwrap();
    let write = [
        "bash",
        "-c",
        r#"echo "$0" >"$1""#,
        "$PARAM_X",
        "$TRAINYARD_OUTPUT/x",
    ];
    for flags in [
        "-n plain --set X=a;b --output-storage logs",
        "-n other --set X=c --output-storage second",
        "-n local --set X=d --no-output-storage",
        "-n sweep --param X=e,f --output-storage second",
    ] {
        site.launch("ann", flags, &write).success().unwrap();
    }
    let image = Image::make("inputs", TOOLS, &[]);
    let all = "--depends-on plain --depends-on other --depends-on local --depends-on sweep";
    let read = [r#"cd "$TRAINYARD_INPUTS"; cat plain/x other/x local/x sweep-*/x"#];
    for place in [String::new(), format!("--image {}", image.0)] {
        let done = site.launch(
            "ann",
            &format!("{all} {place} --output-storage logs"),
            &read,
        );
        assert!(!done.stderr.contains("warning"), "{}", done.stderr);
        assert_eq!(done.success().unwrap(), "a;b\nc\nd\ne\nf\n");
    }

    // A job that waits keeps its input, also if that job's name is used again.
    let flags = "-d -n late --begin 1h --depends-on plain --output-storage logs";
    site.launch("ann", flags, &["cat", "$TRAINYARD_INPUTS/plain/x"])
        .success()
        .unwrap();
    let deleted = site.job("ann", "delete", "-y --files -n plain");
    let reader = format!("{EXPERIMENT}/late uses them");
    assert!(deleted.stderr.contains(&reader), "{}", deleted.stderr);
    assert!(snapshot(&site.cluster.logs()).contains("/results/x "));

    fs::remove_dir_all(&second).unwrap();
    for place in [String::new(), format!("--image {}", image.0)] {
        let flags = format!("--depends-on other {place} --output-storage logs");
        let done = site.launch("ann", &flags, &["echo", "runs"]);
        assert!(
            done.stderr.contains("INPUTS/other is not available"),
            "{}",
            done.stderr
        );
        assert_eq!(done.success().unwrap(), "runs\n");
    }
    let flags = "--depends-on other --output-storage logs";
    let done = site.launch("ann", flags, &["echo", "$TRAINYARD_INPUTS/other"]);
    assert_ne!(done.status, 0, "{}", done.stderr);
    let said = &done.stderr;
    assert!(said.contains("INPUTS/other is not available"), "{said}");
    assert!(!said.contains("for access"), "{said}");
}

#[test]
fn a_retry_takes_secrets_again_and_names_the_dependents() {
    let site = Site::start("");
    let project = site.project(&[("token", "first-secret"), ("train.sh", "")]);
    let secret = format!("--secret TOKEN={project}/token");
    let flags = format!("-n train {secret} --here --context {project}");
    let failed = site.launch("ann", &flags, &["[ $TOKEN = second-secret ]"]);
    assert_eq!(failed.status, 1, "{}", failed.stderr);
    for flags in ["-n test --depends-on train", "-n report --depends-on test"] {
        site.launch("ann", flags, &["true"])
            .refused(1, &["DependencyFailed"])
            .unwrap();
    }
    site.job("ann", "retry", "-n train")
        .refused(1, &["--secret"])
        .unwrap();
    fs::write(format!("{project}/token"), "second-secret").unwrap();
    let retried = site.job("ann", "retry", &format!("-n train {secret}"));
    assert!(
        retried.stderr.contains("earlier code"),
        "{}",
        retried.stderr
    );
    let (_, hint) = retried.stderr.split_once("with: trainyard ").unwrap();
    site.run("ann", &Vec::from_iter(hint.split_whitespace()))
        .success()
        .unwrap();
    assert_eq!(site.cluster.wait("report").unwrap(), 0);
}

#[test]
fn a_job_without_a_storage_finds_its_output_on_the_same_node_and_is_told_on_another() {
    let cluster = Cluster::builder().nodes(2).start().unwrap();
    cluster.open_workspace(2).unwrap();
    let run = |flags: &str| {
        let line = "echo $TRAINYARD_NODE >>$TRAINYARD_OUTPUT/nodes; mkdir own && cat $TRAINYARD_OUTPUT/nodes; exit 1";
        let flags = flags
            .split(' ')
            .chain(["-n", "train", "--no-output-storage", "--", line]);
        cluster
            .attempt(in_experiment(&["run"], &Vec::from_iter(flags)))
            .unwrap()
    };
    let first = run("--exclude node-1 --max-retries 1");
    assert_eq!(first.stdout, "node-2\nnode-2\nnode-2\n", "{}", first.stderr);
    assert!(
        !first.stderr.contains("lacks the latest files"),
        "{}",
        first.stderr
    );
    // The node with the files is preferred. This time the job finds its own directory too.
    let second = run("--continue");
    assert!(second.stderr.contains("File exists"), "{}", second.stderr);
    let moved = run("--continue --exclude node-2");
    assert_eq!(moved.stdout, "node-1\n");
    assert!(
        moved.stderr.contains("on the disk of node-2"),
        "{}",
        moved.stderr
    );
}

#[test]
fn a_user_removes_their_own_files_below_the_directories_of_root() {
    let site = Site::start("");
    for user in ["ann", "bob"] {
        let touch = ["touch", &format!("$TRAINYARD_OUTPUT/{user}.pt")];
        site.launch(user, "-n train --new", &touch)
            .success()
            .unwrap();
    }
    let path = format!("logs:workspaces/{WORKSPACE}/experiments/{EXPERIMENT}");
    let removed = site.run("ann", &["file", "rm", "-w", WORKSPACE, "-r", "-y", &path]);
    removed
        .refused(1, &["permission denied", "deleted"])
        .unwrap();
    assert!(!site.has_file("ann.pt") && site.has_file("bob.pt"));
}

#[test]
fn a_deletion_that_leaves_a_mount_counts_the_other_files_and_fails() {
    let mut site = Site::start("");
    let script = "cd $TRAINYARD_OUTPUT; mkdir data; touch model; echo $TRAINYARD_OUTPUT";
    let done = site.launch("ann", "-n train --output-storage logs", &[script]);
    let output = done.success().unwrap();
    on_node(
        &mut site,
        &format!("mount -t tmpfs tmpfs {}/data", output.trim()),
    );
    let deleted = site.job("ann", "delete", "-y --files -n train");
    assert_eq!(deleted.status, 1, "{}", deleted.stderr);
    let amount = |before: &str| deleted.stderr.split_once(before)?.1.lines().next();
    assert_eq!(amount("and removes "), amount("\nremoved "));
}
