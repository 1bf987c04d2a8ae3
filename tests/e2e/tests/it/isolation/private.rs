//! Whose account a job gets, which of its files other users get, and that nothing acts for it
//! outside its sandbox.

use std::fs;
use std::os::unix::fs::symlink;

use serde_json::{Value, json};
use trainyard_e2e::cluster::{Cluster, JobFile, in_experiment};

use super::Site;
use super::processes::on_node;
use crate::containers::{Image, TOOLS};

#[test]
fn a_user_without_an_account_is_refused_with_the_remedy() {
    let settings = "shared_account_users = [\"admin\"]\naccount_domains = [\"example.org\"]";
    let site = Site::start_as(Cluster::builder().without_isolation_settings(), settings);
    let job = JobFile::custom("id -un");
    let error = site.fail("carl", "refused", &job);
    assert!(
        error.contains("create a personal account `carl`")
            && error.contains("shared_account_users"),
        "{error}"
    );

    site.add_user("ann@example.org");
    assert_eq!(site.succeed("ann@example.org", "mapped", &job), "ann\n");
    let shown = site.run("bob", &in_experiment(&["job", "show"], &["-n", "mapped"]));
    assert!(shown.stdout.contains(", account ann"), "{}", shown.stdout);
}

#[test]
fn only_users_who_may_enter_a_job_get_its_home_and_temporary_files() {
    let site = Site::start("");
    // The shared account has no home on the host.
    let command = "mkdir context; echo key | tee ~/key $TMPDIR/key .netrc context/.env; echo result >model; ln -s tmp/key link; sleep 600";
    site.submit("carl", "works", &JobFile::custom(command));
    site.exec("carl", "works", "until [ -e link ]; do sleep 0.1; done");
    let file = |user: &str, verb: &str, more: &[&str]| {
        let rest = [&["-n", "works", "-d", "workdir"], more].concat();
        site.run(user, &in_experiment(&["job", "file", verb], &rest))
    };
    for (index, path) in [".home/key", "tmp/key", ".netrc"].into_iter().enumerate() {
        let to = format!("fetched-{index}");
        file("carl", "get", &[path, "--to", &to]).success().unwrap();
        assert_eq!(
            fs::read_to_string(site.cluster.folder().join(to).join(path)).unwrap(),
            "key\n"
        );
    }
    for (directory, name) in [
        (".home", "key"),
        ("tmp", "key"),
        (".", ".netrc"),
        (".", "link"),
        ("context", ".env"),
    ] {
        let read = file("bob", "stream", &["-p", directory, "-f", name]);
        read.refused(1, &["may run commands in the job"]).unwrap();
    }
    file("bob", "get", &["**", "--to", "all"])
        .success()
        .unwrap();
    site.terminate("works");
    let listed = |user| file(user, "list", &[]).success().unwrap();
    assert!(listed("carl").contains(".home"));
    let others = listed("bob");
    assert!(
        others.contains("model") && !others.contains(".home") && !others.contains(".netrc"),
        "{others}"
    );
}

#[test]
fn readers_get_the_results_of_a_working_directory_that_is_an_output_but_not_its_hidden_files() {
    let site = Site::start("");
    let output = json!([{"id": "workdir", "pathPrefix": "$AZ_BATCHAI_JOB_TEMP"}]);
    // The job's directory stays its own when others may write to it.
    let command = "cd $AZ_BATCHAI_OUTPUT_workdir; echo key >.env; echo result >model; chmod -R g+w $AZ_BATCHAI_JOB_TEMP/workspaces";
    let job = JobFile::custom(command).set("outputDirectories", output);
    site.succeed("ann", "works", &job);
    let read = |user: &str, name: &str| {
        let rest = ["-n", "works", "-d", "workdir", "-f", name];
        site.run(user, &in_experiment(&["job", "file", "stream"], &rest))
    };
    assert_eq!(read("ann", ".env").success().unwrap(), "key\n");
    assert_eq!(read("bob", "model").success().unwrap(), "result\n");
    let hidden = read("bob", ".env");
    hidden.refused(1, &["may run commands in the job"]).unwrap();
}

#[test]
fn the_files_of_a_job_are_opened_inside_its_sandbox() {
    let mut site = Site::start("");
    let work = site.cluster.open_folder("work").unwrap();
    let script = |text: &str, key: &str, path: &str| {
        let mut settings = json!({"script": format!("#!/bin/sh\n{text}\n"), "directory": work, "output": "/dev/null"});
        settings[key] = json!(path);
        JobFile::of("slurmSettings", Value::Null).set("slurmSettings", settings)
    };
    let sees_output = script("echo x; test -e /dev/shm/out", "output", "/dev/shm/out");
    site.succeed("bob", "output", &sees_output);
    assert!(!on_node(&mut site, "ls /dev/shm").contains("out"));
    let process = "proc/1";
    let error = site.fail(
        "bob",
        "input",
        &script("cat", "input", &format!("/{process}/cmdline")),
    );
    assert!(error.contains("cannot open the input file"), "{error}");
    site.succeed(
        "bob",
        "host",
        &JobFile::custom("true").set("workingDirectory", json!("/")),
    );
    let rest = [
        "-n", "host", "-d", "workdir", "-p", process, "-f", "cmdline",
    ];
    let read = site.run("bob", &in_experiment(&["job", "file", "stream"], &rest));
    read.refused(1, &["leads into /proc"]).unwrap();

    let image = Image::make("sandbox", TOOLS, &[]);
    for (name, target, reason) in [
        ("proc", "/proc", "leads into /proc"),
        ("root", "/", "root directory"),
    ] {
        symlink(target, work.join(name)).unwrap();
        let job = JobFile::custom("true")
            .set(
                "containerSettings",
                json!({"imageSourceRegistry": {"image": image.0}}),
            )
            .set("workingDirectory", json!(work.join(name)));
        let error = site.fail("bob", name, &job);
        fs::remove_file(work.join(name)).unwrap();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn nightly_an_output_file_in_memory_counts_against_the_jobs_limit() {
    let site = Site::start("");
    let script = "#!/bin/sh\nhead -c 1500M /dev/zero\n";
    let settings = json!({"script": script, "directory": "/", "output": "/dev/shm/out"});
    let job = JobFile::of("slurmSettings", Value::Null)
        .set("slurmSettings", settings)
        .set("resourcesPerNode", json!({"gpus": 0, "memoryGB": 1}));
    let error = site.fail("bob", "fills", &job);
    assert!(error.contains("used all of its 1 GB"), "{error}");
}

#[test]
fn nightly_a_suspension_cuts_the_grace_time_of_a_job_short() {
    let site = Site::start("");
    let job = JobFile::custom("trap '' TERM; touch $TMPDIR/ready; sleep 3000")
        .set("constraints", json!({"stopGraceTime": "PT1H"}));
    site.submit("ann", "stays", &job);
    site.exec(
        "ann",
        "stays",
        "until [ -e $TMPDIR/ready ]; do sleep 0.1; done",
    );
    let suspend = ["user", "suspend", "-y", "-n", "ann"];
    site.cluster.command(suspend).unwrap();
    // It needs the whole node.
    site.succeed("bob", "next", &JobFile::custom("true"));
}
