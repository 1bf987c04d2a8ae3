//! `trainyard run` with real daemons: the first run on an empty site, `--each-node`, `--mount`, and
//! interactive jobs.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use trainyard_e2e::cluster::{Cluster, Following, Gate, WORKSPACE, in_experiment, text};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn first_runs_prepare_an_empty_site_and_can_use_all_of_its_nodes() {
    let site = Cluster::builder().nodes(2).gpus(1).start().unwrap();
    let runs = [(); 2].map(|()| site.background(["run", "--", "echo", "hi"]).unwrap());
    let runs = runs.map(|run| run.finish(TIMEOUT).unwrap());
    let notes = format!("{}{}", runs[0].stderr, runs[1].stderr);
    for created in ["created the workspace", "created the cluster"] {
        assert_eq!(notes.matches(created).count(), 1, "{notes}");
    }
    for run in runs {
        assert_eq!(run.success().unwrap(), "hi\n");
    }

    site.command(["experiment", "show", "-n", "runs"]).unwrap();

    let on_each_node = |line| site.attempt(["run", "-N", "2", "--each-node", "--", line]);
    let printed = on_each_node("echo $NODE_RANK/$NNODES ${MASTER_PORT:+port}");
    let printed = printed.unwrap().success().unwrap();
    assert!(
        printed.contains("0/2 port") && printed.contains("1/2 port"),
        "{printed}"
    );
    let failed = on_each_node("[ $NODE_RANK = 0 ] || exit 7; sleep 600").unwrap();
    assert_eq!(failed.status, 7, "{failed:#?}");
}

#[test]
fn a_job_sees_its_mounts_and_an_interactive_job_ends_with_its_client() {
    let site = Cluster::builder().nodes(1).gpus(1).start().unwrap();
    site.open_workspace(1).unwrap();
    let data = site.open_folder("data").unwrap();
    std::fs::write(data.join("in"), "sample\n").unwrap();
    let binding = format!("data=hostPath:{}", data.display());
    site.command([
        "workspace",
        "update",
        "-n",
        WORKSPACE,
        "--bind-storage",
        &binding,
    ])
    .unwrap();
    let flags = [
        "--mount",
        "data:/trainyard-mounted/sets",
        "--setup",
        "cp /trainyard-mounted/sets/in /trainyard-mounted/sets/out",
        "--",
        "cat /trainyard-mounted/sets/out; grep NoNewPrivs /proc/self/status",
    ];
    let printed = site.command(in_experiment(&["run"], &flags)).unwrap();
    assert_eq!(printed, "sample\nNoNewPrivs:\t1\n");
    assert!(data.join("out").exists() && !Path::new("/trainyard-mounted").exists());

    let session = in_experiment(&["run"], &["-n", "short", "-it", "--", "exit 3"]);
    assert_eq!(site.attempt(session).unwrap().status, 3);
    assert_eq!(
        text(&site.show("short").unwrap(), "/executionState"),
        "failed"
    );
    let session = in_experiment(
        &["run"],
        &["-n", "desk", "-i", "--", "echo attached; sleep 600"],
    );
    let mut client = site.background(session).unwrap();
    client.wait_line("attached").unwrap();
    drop(client);
    assert_eq!(site.wait("desk").unwrap(), 129);
}

#[test]
fn an_interactive_job_keeps_its_input_and_output_when_its_scheduler_is_killed() {
    let mut site = Cluster::builder().schedulers(1).nodes(1).start().unwrap();
    let gate = Gate::new(&site.open_folder("gates").unwrap(), "down").unwrap();
    let rows = site.folder().join("rows");
    let sent: String = (0..1_000_000).map(|row| row.to_string() + "\n").collect();
    std::fs::write(&rows, &sent).unwrap();
    let line = format!("echo attached >&2; {}; cat; exit 3", gate.wait_command());
    let client = site.raw_command().unwrap();
    let mut client = with_stdin(&client, &rows);
    client.current_dir(site.folder());
    client.args(["run", "-i", "--", &line]);
    let mut client = Following::start(client).unwrap();
    client.wait_error_line("attached").unwrap();

    site.scheduler(1).daemon.kill().unwrap();
    client.wait_error_line("the command continues").unwrap();
    gate.open().unwrap();
    site.scheduler(1).daemon.start().unwrap();
    let finished = client.finish(TIMEOUT).unwrap();
    assert_eq!(finished.status, 3, "{}", finished.stderr);
    assert!(finished.stdout == sent, "{} bytes", finished.stdout.len());
}

fn with_stdin(command: &Command, file: &Path) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", "exec \"$@\" <\"$0\""]).arg(file);
    shell.arg(command.get_program()).args(command.get_args());
    let variables = command.get_envs();
    shell.envs(variables.filter_map(|(name, value)| Some((name, value?))));
    shell
}

#[test]
fn here_gives_each_node_and_attempt_the_callers_directory_and_hidden_environment() {
    let site = Cluster::builder().nodes(2).start().unwrap();
    site.open_workspace(2).unwrap();
    let project = site.open_folder("my $project").unwrap();
    let line = r#"echo "$TRAINYARD_NODE $MINE $SET" >>seen; until [ $(($(wc -l <seen) % 2)) = 0 ]; do sleep 0.1; done; [ $(wc -l <seen) = 4 ]"#;
    let flags = [
        "-n",
        "j",
        "--here",
        "-N2",
        "--each-node",
        "--env=SET=flag",
        line,
    ];
    let mut command = site.raw_command().unwrap();
    command
        .args(in_experiment(&["run"], &flags))
        .current_dir(&project);
    command.envs([
        ("MINE", "private $HOME"),
        ("SET", "shell"),
        ("TRAINYARD_NODE", "login"),
    ]);
    assert_eq!(trainyard_e2e::cluster::run(command).unwrap().status, 1);
    site.command(in_experiment(&["job", "retry"], &["-n", "j"]))
        .unwrap();
    assert_eq!(site.wait("j").unwrap(), 0);
    let seen = std::fs::read_to_string(project.join("seen")).unwrap();
    for node in ["node-1", "node-2"] {
        let line = format!("{node} private $HOME flag\n");
        assert_eq!(seen.matches(&line).count(), 2, "{seen}");
    }
    let variables = site.log("j", "environment-node-2.txt").unwrap();
    let shown = site.show("j").unwrap().to_string() + &variables;
    assert!(!shown.contains("private"), "{shown}");
}

#[test]
fn a_job_is_wrapped_in_two_lines_and_its_log_keeps_their_order() {
    let site = Cluster::builder().start().unwrap();
    site.open_workspace(1).unwrap();
    let quiet = site.attempt(in_experiment(&["run"], &["echo hi"])).unwrap();
    assert_eq!(quiet.stdout, "hi\n");
    assert!(quiet.stderr.lines().count() <= 2, "{}", quiet.stderr);

    let gates = ["a", "b"].map(|name| Gate::new(&site.logs(), name).unwrap());
    let [first, second] = gates.each_ref().map(Gate::wait_command);
    let line = format!("echo line 1; {first}; echo line 2 >&2; {second}; echo line 3");
    let mut job = site
        .background(in_experiment(&["run"], &["-n", "j", &line]))
        .unwrap();
    job.wait_line("line 1").unwrap();
    gates[0].open().unwrap();
    job.wait_error_line("line 2").unwrap();
    gates[1].open().unwrap();
    job.finish(TIMEOUT).unwrap().success().unwrap();
    let path = site.folder().join("both");
    let both = std::fs::File::create(&path).unwrap();
    let mut logs = site.raw_command().unwrap();
    logs.args(in_experiment(&["logs"], &["j"]))
        .stdout(both.try_clone().unwrap())
        .stderr(both);
    assert!(logs.status().unwrap().success());
    let printed = std::fs::read_to_string(path).unwrap();
    assert!(printed.contains("line 1\nline 2\nline 3\n"), "{printed}");
}

#[test]
fn identical_contexts_are_submitted_at_once() {
    let site = Cluster::builder().start().unwrap();
    site.open_workspace(1).unwrap();
    let project = site.open_folder("project").unwrap();
    std::fs::write(project.join("data"), vec![7; 20_000_000]).unwrap();
    let flags = ["-g0", "--context", project.to_str().unwrap(), "wc -c <data"];
    for run in [(); 4].map(|()| site.background(in_experiment(&["run"], &flags)).unwrap()) {
        assert_eq!(
            run.finish(TIMEOUT).unwrap().success().unwrap(),
            "20000000\n"
        );
    }
}

#[test]
fn a_printed_job_is_submitted_again_and_runs_the_copy_of_a_program_on_the_path() {
    let site = Cluster::builder().start().unwrap();
    site.open_workspace(1).unwrap();
    site.command(["run", "true"]).unwrap();
    let project = site.open_folder("project").unwrap();
    std::fs::copy("/bin/true", project.join("mine")).unwrap();
    let file = site.command([
        "run",
        "--dry-run",
        "--here",
        "--context=project",
        "command -v mine",
    ]);
    let file = site.write("job.yaml", &file.unwrap()).unwrap();
    let mut create = site.raw_command().unwrap();
    create.args(["job", "create", "-n", "j", "--follow", "-f", &file]);
    create.env("PATH", format!("{}:/usr/bin:/bin", project.display()));
    let found = trainyard_e2e::cluster::run(create)
        .unwrap()
        .success()
        .unwrap();
    assert!(found.ends_with("/context/mine\n"), "{found}");
}
