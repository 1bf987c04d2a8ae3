//! Programs that use the schedulers: stock gRPC clients, the package for Python, and shells that
//! complete names.

mod stock;

use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use trainyard_e2e::cluster::{Binary, Cluster, WORKSPACE, binary, run};

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The package with its modules, in a directory of the test's own.
pub(crate) fn python_package(folder: &Path) -> PathBuf {
    let source = repository().join("clients/python");
    let mut copy = Command::new("cp");
    copy.arg("-r")
        .arg(source.join("src"))
        .arg(source.join("tests"));
    copy.arg(folder);
    run(copy).unwrap().success().unwrap();
    let mut generate = Command::new("/usr/bin/python3");
    generate
        .arg(source.join("generate.py"))
        .arg(folder.join("src"));
    run(generate).unwrap().success().unwrap();
    folder.join("src")
}

/// Runs Python with the package, behind a proxy that does not exist, and returns its output.
pub(crate) fn run_python(cluster: &Cluster, package: &Path, arguments: &[&str]) -> String {
    let mut python = Command::new("/usr/bin/python3");
    python
        .args(arguments)
        .current_dir(cluster.folder())
        .env("PYTHONPATH", package)
        .env("TRAINYARD_CONFIG", cluster.client_config())
        .env("TRAINYARD_TEST_COMMAND", binary(Binary::Command).unwrap())
        .env("TRAINYARD_TEST_EXAMPLES", repository().join("examples"))
        .env("TRAINYARD_TEST_REPOSITORY", repository())
        .env("https_proxy", "http://127.0.0.1:1")
        .env_remove("no_proxy");
    run(python).unwrap().success().unwrap()
}

#[test]
fn the_package_for_python_builds_the_same_jobs_as_the_command() {
    let cluster = Cluster::builder().start().unwrap();
    cluster.open_workspace(1).unwrap();
    let package = python_package(cluster.folder());
    run_python(&cluster, &package, &["tests/parity.py"]);
}

#[test]
fn both_clients_run_the_context_and_name_what_it_lacks() {
    let cluster = Cluster::builder().start().unwrap();
    cluster.open_workspace(1).unwrap();
    let package = python_package(cluster.folder());
    let project = cluster.open_folder("projects").unwrap();
    run_python(
        &cluster,
        &package,
        &["tests/contexts.py", project.to_str().unwrap()],
    );
}

#[test]
fn nightly_both_clients_refuse_copies_that_are_not_whole() {
    let cluster = Cluster::builder().start().unwrap();
    cluster.open_workspace(1).unwrap();
    let package = python_package(cluster.folder());
    let project = cluster.open_folder("projects").unwrap();
    run_python(
        &cluster,
        &package,
        &["tests/copies.py", project.to_str().unwrap()],
    );
}

#[test]
#[ignore = "needs tests/setup/frameworks"]
fn the_editable_installs_of_real_build_backends_import_the_context() {
    let cluster = Cluster::builder().start().unwrap();
    cluster.open_workspace(1).unwrap();
    let package = python_package(cluster.folder());
    let project = cluster.open_folder("projects").unwrap();
    let tools = repository().join("target/frameworks/editable");
    let [project, tools] = [&project, &tools].map(|path| path.to_str().unwrap());
    run_python(&cluster, &package, &["tests/contexts.py", project, tools]);
}

#[test]
fn the_package_for_python_survives_a_killed_leader() {
    let mut cluster = Cluster::builder().schedulers(3).start().unwrap();
    cluster.open_workspace(1).unwrap();
    let package = python_package(cluster.folder());
    let leader = cluster.leader().unwrap();
    let pid = cluster.scheduler(leader).daemon.pid().unwrap().to_string();
    run_python(&cluster, &package, &["tests/failover.py", &pid]);
}

#[test]
fn the_package_for_python_does_what_it_says() {
    let cluster = Cluster::builder().start().unwrap();
    cluster.open_workspace(1).unwrap();
    let package = python_package(cluster.folder());
    let python = |arguments: &[&str]| run_python(&cluster, &package, arguments);
    python(&["-m", "unittest", "discover", "-s", "tests"]);
    let page = fs::read_to_string(repository().join("clients/python/README.md")).unwrap();
    let (_, program) = page.split_once("```python\n").unwrap();
    let (program, _) = program.split_once("```").unwrap();
    assert_eq!(python(&["-c", program]), "hello from node-1\n0\n");
}

/// Types a line into an interactive shell and presses Tab, and waits until the shell has shown
/// `name`.
fn complete_in_terminal(cluster: &Cluster, shell: &[&str], script: &str, name: &str) {
    let mut terminal = Command::new("script");
    let folder = binary(Binary::Command).unwrap();
    let path = std::env::var("PATH").unwrap();
    let path = format!("{}:{path}", folder.parent().unwrap().display());
    let mut terminal = terminal
        .args(["--quiet", "--command", &shell.join(" "), "/dev/null"])
        .env("TRAINYARD_CONFIG", cluster.client_config())
        .env("PATH", path)
        .env("TERM", "xterm")
        .current_dir(cluster.folder())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = terminal.stdin.take().unwrap();
    let mut stdout = terminal.stdout.take().unwrap();
    let mut shown = String::new();
    let mut wait = |text: &str| {
        let mut block = [0; 4096];
        while !shown.contains(text) {
            let count = stdout.read(&mut block).unwrap();
            assert!(count > 0, "no {text:?} in {shown:?}");
            shown.push_str(&String::from_utf8_lossy(&block[..count]));
        }
    };
    stdin
        .write_all(format!("{script}; echo rea''dy\n").as_bytes())
        .unwrap();
    wait("ready");
    stdin
        .write_all(b"trainyard cluster show -w lab -n \t")
        .unwrap();
    wait(name);
    drop(stdin);
    let _ = terminal.kill();
    terminal.wait().unwrap();
}

#[test]
fn shells_complete_the_names_of_resources() {
    let cluster = Cluster::builder().start().unwrap();
    cluster
        .command(["workspace", "create", "-n", WORKSPACE])
        .unwrap();
    let name = "zebra-cluster";
    cluster
        .command([
            "cluster", "create", "-w", WORKSPACE, "-n", name, "--target", "0",
        ])
        .unwrap();
    for shell in ["bash", "zsh", "fish"] {
        let text = cluster.command(["completion", shell]).unwrap();
        cluster
            .write(&format!("completion.{shell}"), &text)
            .unwrap();
    }
    let bash = "source ./completion.bash";
    complete_in_terminal(&cluster, &["bash", "--norc", "-i"], bash, name);
    let zsh = "autoload -U compinit; compinit -u -D; source ./completion.zsh";
    complete_in_terminal(&cluster, &["zsh", "-f", "-i"], zsh, name);
    let fish = "source ./completion.fish; complete -C 'trainyard cluster show -w lab -n '";
    let mut shell = Command::new("fish");
    let folder = binary(Binary::Command).unwrap();
    shell
        .args(["--no-config", "-c", fish])
        .env("TRAINYARD_CONFIG", cluster.client_config())
        .env(
            "PATH",
            format!("{}:/usr/bin:/bin", folder.parent().unwrap().display()),
        )
        .current_dir(cluster.folder());
    let offered = run(shell).unwrap().success().unwrap();
    assert!(offered.starts_with(name), "{offered}");
}
