//! What keeps the way from an edit to a job's results short: contexts that send only their changes,
//! deletion in the background, and sweeps that are read at once.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use trainyard_e2e::cluster::{CLUSTER, Cluster, in_experiment};
use trainyard_e2e::{output, wait_until};

fn shell(directory: &Path, script: &str) -> String {
    let mut bash = Command::new("bash");
    output(bash.args(["-ec", script]).current_dir(directory)).unwrap()
}

fn site() -> Cluster {
    let cluster = Cluster::builder().nodes(1).gpus(4).start().unwrap();
    cluster.open_workspace(1).unwrap();
    cluster
}

#[test]
fn a_context_sends_its_changes_and_the_job_gets_all_of_it() {
    let cluster = site();
    let project = cluster.open_folder("project").unwrap();
    let digest = "find . -type f | LC_ALL=C sort | xargs sha256sum | sha256sum";
    let sends = |change: &str, sent: &str| {
        shell(&project, change);
        let rest = [
            "-c",
            CLUSTER,
            "--context",
            project.to_str().unwrap(),
            "--",
            digest,
        ];
        let run = cluster.attempt(in_experiment(&["run"], &rest)).unwrap();
        assert_eq!(run.stdout, shell(&project, digest), "{run:?}");
        assert!(run.stderr.contains(&format!(" {sent} sent")), "{run:?}");
    };
    let create = "mkdir src; head -c 2048000 /dev/urandom | split -b 102400 - src/; echo 1 >main";
    sends(create, "2.1 MB");
    sends("echo 22 >main", "1.0 kB");
    sends("mv src lib", "11 kB");
    let in_store = |script| {
        shell(
            &cluster.logs(),
            &format!("cd .trainyard/contexts/*; {script}"),
        )
    };
    in_store(
        "ls -ct | tail -n +2 | xargs rm; printf damage | dd of=$(ls) bs=1 seek=20000 conv=notrunc",
    );
    sends("echo 333 >main", "34 kB");
    in_store("rm *.tar");
    sends("echo 4444 >main", "2.1 MB");
}

#[test]
fn a_restarted_agent_deletes_the_temporary_files_that_were_waiting() {
    let mut cluster = site();
    let script = "mkdir $TMPDIR/set; touch $TMPDIR/set/{1..100}; realpath $TMPDIR/../..";
    let rest = ["-c", CLUSTER, "--", script];
    let jobs = cluster.command(in_experiment(&["run"], &rest)).unwrap();
    let jobs = Path::new(jobs.trim());
    let until_only = |names: &[&str]| {
        let is_done = || Ok((shell(jobs, "ls -A").lines().eq(names.iter().copied())).then_some(()));
        wait_until("the deletion", Duration::from_secs(30), is_done).unwrap();
    };
    until_only(&[]);
    let node = cluster.node("node-1");
    node.daemon.kill().unwrap();
    shell(
        jobs,
        "mkdir -p .trainyard-trash-1/a/b foreign; touch .trainyard-trash-1/a/b/c",
    );
    node.daemon.start().unwrap();
    until_only(&["foreign"]);
}

#[test]
fn a_sweep_is_printed_in_order_searched_on_its_node_and_downloaded() {
    let cluster = site();
    // The second job prints more than is held for a job that is not yet first.
    let script = "[ $PARAM_I = 1 ] && seq 200000; echo -n result $PARAM_I; echo Warned $PARAM_I >&2
        [ $PARAM_I = 7 ] || echo $PARAM_I >$TRAINYARD_OUTPUT/loss";
    let rest = [
        "-n",
        "lr",
        "-c",
        CLUSTER,
        "-g",
        "1",
        "--param",
        "I=0:29:30",
        "--",
        script,
    ];
    cluster.command(in_experiment(&["run"], &rest)).unwrap();
    let logs = |rest: &[&str]| {
        let words = in_experiment(&["job", "logs", "-n", "lr"], rest);
        let run = cluster.attempt(words).unwrap();
        assert_eq!(run.status, 0, "{run:?}");
        (run.stdout, run.stderr)
    };
    let each = |text: fn(u32) -> String| String::from_iter((0..30).map(text));
    let numbers = String::from_iter((1..=200_000).map(|number| format!("{number}\n")));
    let (results, (stdout, stderr)) = (each(|i| format!("result {i}\n")), logs(&[]));
    assert!(stdout == results.replacen("result 1", &(numbers + "result 1"), 1));
    assert_eq!(stderr, each(|i| format!("==> lr-{i} <==\nWarned {i}\n")));
    assert_eq!(logs(&["--grep", "RESULT"]).0, results);
    assert_eq!(logs(&["--grep", "99999"]).0, "99999\n199999\n");
    assert!(
        logs(&["--grep", "warned 29"])
            .1
            .ends_with("<==\nWarned 29\n")
    );

    let back = cluster.open_folder("back").unwrap();
    let rest = ["-n", "lr", "loss", "--to", back.to_str().unwrap()];
    let get = cluster.attempt(in_experiment(&["job", "file", "get"], &rest));
    let get = get.unwrap();
    let missing = [
        "lr-7 has no file loss",
        "lr-8: 1 file, 2 B received",
        "1 of the array's 30 jobs",
    ];
    let is_said = missing.iter().all(|text| get.stderr.contains(text));
    assert!(get.status == 1 && is_said, "{get:?}");
    for i in (0..30).filter(|i| *i != 7) {
        let loss = fs::read_to_string(back.join(format!("lr-{i}/loss")));
        assert_eq!(loss.unwrap(), format!("{i}\n"));
    }
}
