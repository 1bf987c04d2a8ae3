//! Directories of jobs on a share that several users have.

use std::fs;
use std::os::unix::fs::symlink;

use serde_json::json;
use trainyard_e2e::cluster::{CLUSTER, EXPERIMENT, JobFile, WORKSPACE, in_experiment};

use super::{ANN, BOB, SHARE, Site, create_directory, owner_and_mode, set_mode, snapshot};

fn below(prefix: &str, command: &str) -> JobFile {
    JobFile::custom(command).set("stdOutErrPathPrefix", json!(prefix))
}

#[test]
fn shared_directories_are_roots_and_those_of_a_job_are_closed_to_other_users() {
    let site = Site::start("");
    let (share, scratch) = (
        site.cluster.logs(),
        site.cluster.open_folder("scratch").unwrap(),
    );
    // The top of a volume, a new directory on it, and a new directory of the host.
    let on_host = scratch.join("logs");
    let prefixes = [
        (SHARE.to_owned(), share.clone()),
        (format!("{SHARE}/team/logs"), share.join("team/logs")),
        (on_host.display().to_string(), on_host),
    ];
    for (index, (named, prefix)) in prefixes.iter().enumerate() {
        let (first, second) = (format!("ann-{index}"), format!("bob-{index}"));
        assert_eq!(
            site.succeed("ann", &first, &below(named, "id -un")),
            "ann\n"
        );
        let own = site.directory(prefix, &first);
        assert_eq!(owner_and_mode(&own), (ANN, 0o700));
        for above in own
            .ancestors()
            .skip(1)
            .take_while(|above| above.starts_with(prefix))
        {
            assert_eq!(owner_and_mode(above).0, 0, "{}", above.display());
        }
        let path = own.display();
        let attack = format!(
            "! cat {path}/stdouterr/stdout.txt && ! mv {path} {path}-old && ! mv {named}/workspaces {named}/old"
        );
        site.succeed("bob", &second, &below(named, &attack));
        assert_eq!(
            owner_and_mode(&site.directory(prefix, &second)),
            (BOB, 0o700)
        );
        site.succeed(
            "ann",
            &format!("rm-{index}"),
            &below(named, &format!("rm -r {path}")),
        );
    }

    // In her own directory everything stays ann's, and bob's job changes nothing there.
    let home = share.join("ann");
    create_directory(&home, ANN, 0o755);
    let in_home = below(&format!("{SHARE}/ann"), "true");
    site.succeed("ann", "at-home", &in_home);
    assert_eq!(owner_and_mode(&home.join("workspaces")), (ANN, 0o700));
    let before = snapshot(&home);
    assert!(
        site.fail("bob", "guest", &in_home)
            .contains("Permission denied")
    );
    assert_eq!(snapshot(&home), before);

    // The working directory is closed to her primary group too.
    site.submit(
        "ann",
        "waits",
        &JobFile::custom("echo weights >model; sleep 600"),
    );
    let work = site.exec(
        "ann",
        "waits",
        "until [ -e model ]; do sleep 0.1; done; pwd",
    );
    let attack = format!("! cat {0}/model && ! touch {0}/torch.py", work.trim());
    site.succeed("bob", "looks", &JobFile::custom(&attack));
    site.terminate("waits");
}

#[test]
fn a_refused_path_fails_the_job_before_anything_is_mounted_or_created() {
    let site = Site::start("");
    let share = site.cluster.logs();
    create_directory(&share.join("code"), 0, 0o755);
    let before = snapshot(&share);
    let outputs = |prefix: &str| json!([{"id": "A", "pathPrefix": format!("{SHARE}/fine")}, {"id": "B", "pathPrefix": prefix}]);
    let job =
        JobFile::custom("true").set("outputDirectories", outputs(&format!("{SHARE}/code/numpy")));
    let error = site.fail("bob", "on-volume", &job);
    assert!(
        error.contains("outputDirectories[1].pathPrefix") && error.contains("/code/numpy"),
        "{error}"
    );

    let command = format!("touch {}/ran #", share.display());
    let volumes =
        json!({"unmanagedFileSystems": [{"mountCommand": command, "relativeMountPath": "m"}]});
    let job = below("/usr/logs", "true").set("mountVolumes", volumes);
    assert!(site.fail("bob", "on-host", &job).contains("/usr/logs"));
    assert_eq!(snapshot(&share), before);
}

#[test]
fn a_tree_that_an_earlier_release_gave_to_its_first_user_goes_to_root() {
    let site = Site::start("");
    let share = site.cluster.logs();
    let jobs = share.join(format!(
        "workspaces/{WORKSPACE}/experiments/{EXPERIMENT}/jobs"
    ));
    let old = jobs.join("old/uuid");
    for directory in old.ancestors().take_while(|above| *above != share) {
        create_directory(directory, BOB, 0o755);
    }
    site.succeed("ann", "new", &JobFile::custom("true"));
    for directory in jobs.ancestors().take_while(|above| *above != share) {
        assert_eq!(owner_and_mode(directory), (0, 0o1755));
    }
    assert_eq!(owner_and_mode(&old), (BOB, 0o755));
}

#[test]
fn what_another_user_puts_in_the_place_of_a_jobs_directory_is_refused() {
    let site = Site::start("");
    let (share, home) = (site.cluster.logs(), site.cluster.folder().join("home"));
    create_directory(&home, ANN, 0o700);
    fs::write(home.join("marker"), "private").unwrap();
    let outputs = json!([{"id": "OUT", "pathPrefix": SHARE}]);
    site.succeed(
        "ann",
        "ended",
        &JobFile::custom("true").set("outputDirectories", outputs),
    );
    let outputs = site.directory(&share, "ended").join("outputs");
    fs::remove_dir(&outputs).unwrap();
    symlink(&home, &outputs).unwrap();
    let stream = in_experiment(
        &["job", "file", "stream"],
        &["-n", "ended", "-d", "OUT", "-f", "marker"],
    );
    site.run("bob", &stream)
        .refused(1, &["symbolic link"])
        .unwrap();

    site.submit("ann", "gate", &JobFile::custom("sleep 600"));
    let after = json!([{"job": {"id": "gate"}, "condition": "end"}]);
    for name in ["linked", "taken"] {
        site.submit(
            "ann",
            name,
            &JobFile::custom("echo log").set("dependsOn", after.clone()),
        );
    }
    let (linked, taken) = (
        site.directory(&share, "linked"),
        site.directory(&share, "taken"),
    );
    create_directory(linked.parent().unwrap(), BOB, 0o777);
    symlink(&home, &linked).unwrap();
    create_directory(&taken, BOB, 0o777);
    let before = snapshot(&home);
    site.terminate("gate");
    for (name, reason) in [
        ("linked", "symbolic link"),
        ("taken", "belongs to user 61002"),
    ] {
        assert_ne!(site.cluster.wait(name).unwrap(), 0);
        assert!(site.error(name).contains(reason), "{}", site.error(name));
    }
    assert_eq!(snapshot(&home), before);
    assert_eq!(fs::read_dir(&taken).unwrap().count(), 0);
}

#[test]
fn each_user_has_contexts_of_their_own() {
    let site = Site::start("");
    let share = site.cluster.logs();
    // As an earlier release left it.
    create_directory(&share.join(".trainyard"), BOB, 0o755);
    create_directory(&share.join(".trainyard/contexts"), BOB, 0o755);
    let project = site.cluster.open_folder("project").unwrap();
    fs::write(project.join("train.sh"), "id -un").unwrap();
    set_mode(&project.join("train.sh"), 0o644);
    for (user, uid) in [("ann", ANN), ("bob", BOB)] {
        let rest = [
            "-c",
            CLUSTER,
            "--context",
            "project",
            "--",
            "sh",
            "train.sh",
        ];
        let printed = site.run(user, &in_experiment(&["run"], &rest)).success();
        assert_eq!(printed.unwrap(), format!("{user}\n"));
        let own = share.join(".trainyard/contexts").join(user);
        assert_eq!(owner_and_mode(&own), (uid, 0o700));
    }
    assert_eq!(owner_and_mode(&share.join(".trainyard/contexts")).0, 0);

    // A directory that was renamed to bob's stays its owner's.
    let own = share.join(".trainyard/contexts/bob");
    fs::write(own.join("notes"), "").unwrap();
    for owner in [ANN, 0] {
        create_directory(&own, owner, 0o700);
        let rest = ["-c", CLUSTER, "--context", "project", "--", "true"];
        let refused = site.run("bob", &in_experiment(&["run"], &rest));
        refused
            .refused(1, &[&format!("belongs to user {owner}")])
            .unwrap();
        assert_eq!(owner_and_mode(&own), (owner, 0o700));
    }
}

#[test]
fn a_read_only_token_does_not_read_with_its_users_account() {
    let site = Site::start("");
    for (name, mode) in [("private", 0o600), ("public", 0o644)] {
        let path = site.cluster.logs().join(name);
        fs::write(&path, name).unwrap();
        std::os::unix::fs::chown(&path, Some(ANN), None).unwrap();
        set_mode(&path, mode);
    }
    let reads = |name: &str, token: &[&str]| {
        let created = site
            .run("ann", &[&["token", "create"], token].concat())
            .success()
            .unwrap();
        let token = created
            .split_whitespace()
            .find(|word| word.starts_with("ty_"))
            .unwrap();
        let (mut get, to) = (
            site.cluster.raw_command().unwrap(),
            tempfile::tempdir().unwrap(),
        );
        get.env(
            "TRAINYARD_CONFIG",
            site.cluster.folder().join("ann/config.toml"),
        )
        .env("TRAINYARD_TOKEN", token);
        get.args([
            "file",
            "get",
            "-w",
            WORKSPACE,
            &format!("logs:{name}"),
            "--to",
        ])
        .arg(to.path().join(name));
        trainyard_e2e::cluster::run(get).unwrap().success().is_ok()
    };
    assert!(reads("private", &[]) && reads("public", &["--read-only"]));
    assert!(!reads("private", &["--read-only"]));
}
