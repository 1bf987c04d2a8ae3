//! A newcomer's path: the README's first job, Getting started and the tutorial, in this order, in
//! one terminal and on one `trainyard dev`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;
use trainyard_e2e::cluster::{Binary, binary};
use trainyard_e2e::output;

use super::{blocks, repository};

/// Separates the output of the blocks.
const NEXT: &str = "NEXT BLOCK";
/// Follows each command that fails.
const FAILED: &str = "COMMAND FAILED";

/// `start LOG COMMAND...` starts an installation, which stops when the script ends.
const PRELUDE: &str = r#"
ip link set lo up
trap 'kill $(jobs -p) || true; wait' EXIT
start() {
    : >"$1"
    "${@:2}" >>"$1" 2>&1 &
    until grep -qx ready "$1"; do kill -0 $! || { cat "$1" >&2; exit 1; }; sleep 0.1; done
}
link() { grep -o 'http://.*/ui/link.*' "$1"; }
visit() { curl -sL -b jar -c jar -o /dev/null -w '%{http_code} %{url_effective}\n' "$1" | sed 's#http://[^/]*##; s#?.*##'; }
"#;

/// A directory that jobs can enter, with the programs where the quickstart builds them.
fn checkout() -> TempDir {
    let directory = TempDir::new().unwrap();
    fs::set_permissions(directory.path(), Permissions::from_mode(0o755)).unwrap();
    fs::create_dir(directory.path().join("target")).unwrap();
    let command = binary(Binary::Command).unwrap();
    std::os::unix::fs::symlink(
        command.parent().unwrap(),
        directory.path().join("target/debug"),
    )
    .unwrap();
    directory
}

/// Runs a script on a network of its own, where the printed ports are free.
fn run_script(directory: &Path, script: &str) -> String {
    let mut command = Command::new("unshare");
    command
        .args(["--net", "bash", "-ec", &format!("{PRELUDE}{script}")])
        .env_clear()
        .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
        .env("HOME", directory)
        .env("TERM", "xterm")
        .current_dir(directory);
    output(&mut command).unwrap()
}

/// What a terminal shows in the end of what a program wrote to it: lines that were written over are
/// gone, and colours.
fn on_terminal(written: &str) -> Vec<String> {
    let mut text = String::new();
    let mut characters = written.chars();
    while let Some(character) = characters.next() {
        if character == '\u{1b}' {
            // ESC [ numbers letter.
            characters.find(char::is_ascii_alphabetic);
        } else {
            text.push(character);
        }
    }
    let lines = text.lines().map(|line| line.trim_end_matches('\r'));
    lines
        .map(|line| line.rsplit('\r').next().unwrap().trim_end().to_owned())
        .collect()
}

/// Whether a line is what the page prints; `...` at its end stands for anything.
fn is_printed(line: &str, printed: &str) -> bool {
    match printed.strip_suffix("...") {
        Some(begin) => {
            let words = |text: &str| {
                text.split_whitespace()
                    .map(str::to_owned)
                    .collect::<Vec<_>>()
            };
            words(line).starts_with(&words(begin))
        }
        None => line == printed,
    }
}

/// The blocks of commands, each with the output that is printed below it.
fn steps() -> Vec<(String, String)> {
    let read = |path| fs::read_to_string(repository(path)).unwrap();
    let readme = read("README.md");
    let first_job = readme
        .split("\n## ")
        .find(|section| section.starts_with("Your first job"))
        .unwrap();
    let pages = [
        first_job,
        &read("docs/user/getting-started.md"),
        &read("docs/user/tutorial.md"),
    ]
    .join("\n");
    let mut steps = Vec::new();
    for block in blocks(&pages) {
        match block.language.as_str() {
            "sh" => steps.push((block.text, String::new())),
            "text" => steps.last_mut().unwrap().1 = block.text,
            other => panic!("a block of {other:?} is neither commands nor output"),
        }
    }
    steps
}

/// The printed lines appear in order, and nothing fails or warns unless the page shows it.
fn compare(shown: &[String], printed: &str) {
    let all = shown.join("\n");
    let expected: Vec<&str> = printed.lines().filter(|line| *line != "...").collect();
    let mut lines = shown.iter();
    for line in &expected {
        assert!(line.chars().count() <= 80, "{line}");
        assert!(
            lines.any(|shown| is_printed(shown, line)),
            "{line:?} is missing, or too early, in\n{all}"
        );
    }
    for line in shown.iter().filter(|line| line.starts_with("warning:")) {
        assert!(
            expected.iter().any(|printed| is_printed(line, printed)),
            "{all}"
        );
    }
    let failures = expected
        .iter()
        .filter(|line| line.starts_with("error:") || line.contains(" failed "));
    assert_eq!(all.matches(FAILED).count(), failures.count(), "{all}");
}

#[test]
fn the_readme_getting_started_and_the_tutorial_run_in_sequence_as_printed() {
    let checkout = checkout();
    let tmp = format!("{}/", checkout.path().display());
    let write = |name: &str, text: &str| {
        fs::write(checkout.path().join(name), text.replace("/tmp/", &tmp)).unwrap()
    };
    let steps = steps();
    let ((dev, _), steps) = steps.split_first().unwrap();
    write(
        "dev.sh",
        &dev.replace("trainyard dev", "exec trainyard dev"),
    );
    let typed: Vec<&str> = steps
        .iter()
        .map(|(commands, _)| commands.as_str())
        .collect();
    let typed = typed.join(&format!("echo {NEXT}\n"));
    write(
        "typed.sh",
        &format!("stty rows 24 cols 80\ntrap 'echo {FAILED}' ERR\n{typed}"),
    );
    let script = "start dev.log bash dev.sh\nvisit $(link dev.log)\nscript --quiet --command 'bash typed.sh' /dev/null";
    let shown = on_terminal(&run_script(checkout.path(), script).replace(&tmp, "/tmp/"));
    assert_eq!(shown[0], "200 /ui");
    let outputs: Vec<&[String]> = shown.split(|line| line == NEXT).collect();
    assert!(
        outputs.len() == steps.len() && steps.len() > 10,
        "{shown:#?}"
    );
    for (shown, (_, printed)) in outputs.iter().zip(steps) {
        compare(shown, printed);
    }
}

#[test]
fn neighbours_have_their_own_dashboards_and_a_restart_revokes_the_link() {
    let script = r#"
        PATH=$PWD/target/debug:$PATH
        dev() { start $1.log trainyard dev --schedulers 1 --nodes 0 --data $1 --port $2; }
        dev a 7401; dev b 7400
        a=$(link a.log) old=$(link b.log)
        visit $a; visit $old; visit ${a%/link*}/jobs
        kill $!; wait $!; dev b 7400
        new=$(link b.log)
        visit "${new%=*}=${old#*=}"; visit $new
        find b.log -perm /044
    "#;
    let shown = run_script(checkout().path(), script);
    assert_eq!(
        shown,
        "200 /ui\n200 /ui\n200 /ui/jobs\n401 /ui/link\n200 /ui\n"
    );
}

#[test]
fn the_link_opens_every_schedulers_dashboard_until_its_user_signs_out() {
    let script = r#"
        PATH=$PWD/target/debug:$PATH
        start dev.log trainyard dev --nodes 0 --data site
        link=$(link dev.log)
        visit $link
        pages=$(sed -n 's|^listen = "\(.*\)"|http://\1/ui|p' $(grep -rlF '[http]' site --include '*.toml'))
        for page in $pages; do visit $page/jobs; done
        cp jar copy
        secret=$(curl -s -b jar ${link%/link*} | grep -om1 'name="secret" value="[^"]*' | cut -d'"' -f4)
        curl -s -b jar -d secret=$secret ${link%/link*}/sign-out
        for page in $pages; do cp copy jar; visit $page/jobs; done
    "#;
    let shown = run_script(checkout().path(), script);
    let expected = [
        "200 /ui\n",
        &"200 /ui/jobs\n".repeat(3),
        &"200 /ui/sign-in\n".repeat(3),
    ];
    assert_eq!(shown, expected.concat());
}

#[test]
fn wrong_defaults_are_named_and_only_a_terminal_gets_local_times() {
    let script = r#"
        export PATH=$PWD/target/debug:$PATH TRAINYARD_CONFIG=a/clients/admin/config.toml TZ=JST-9
        start a.log trainyard dev --schedulers 1 --nodes 0 --data a --no-http
        trainyard 2>&1 | grep -qx 'Daily use:'
        trainyard workspace create demo >/dev/null
        for default in 'workspace deno' 'workspace demo' 'cluster gpu'; do trainyard config set $default 2>&1; done
        {
            script -qc 'trainyard workspace show demo; trainyard workspace show demo -o json' /dev/null
            trainyard workspace show demo
        } | grep -E 'Created|creationTime'
    "#;
    let shown = on_terminal(&run_script(checkout().path(), script));
    let [workspace, cluster, terminal, json, piped] = &shown[..] else {
        panic!("{shown:#?}")
    };
    assert!(
        workspace.contains("deno does not exist") && workspace.contains(": demo"),
        "{workspace}"
    );
    assert!(cluster.contains("cluster gpu does not exist"), "{cluster}");
    assert!(
        terminal.ends_with(" JST") && json.contains("Z\"") && piped.ends_with('Z'),
        "{shown:#?}"
    );
}

#[test]
fn the_only_workspace_needs_no_flag() {
    let script = r#"
        export PATH=$PWD/target/debug:$PATH TRAINYARD_CONFIG=a/clients/admin/config.toml
        start a.log trainyard dev --schedulers 1 --nodes 0 --data a --no-http
        trainyard workspace create demo >/dev/null
        trainyard workspace show -o name
        trainyard cluster create gpu --target 0 >/dev/null
        trainyard cluster policy gpu --order fifo -o name
        trainyard workspace create other >/dev/null
        trainyard workspace show 2>/dev/null || echo $?
        trainyard cluster policy gpu --preempt 2>/dev/null || echo $?
    "#;
    let shown = on_terminal(&run_script(checkout().path(), script));
    assert_eq!(
        shown,
        ["workspaces/demo", "workspaces/demo/clusters/gpu", "2", "2"]
    );
}

#[test]
fn a_reset_prints_the_previous_scheduling_policy() {
    let script = r#"
        export PATH=$PWD/target/debug:$PATH TRAINYARD_CONFIG=a/clients/admin/config.toml
        start a.log trainyard dev --schedulers 1 --nodes 0 --data a --no-http
        trainyard workspace create demo --all-nodes >/dev/null
        trainyard cluster policy all --order fifo >/dev/null
        { trainyard cluster policy all 2>&1; trainyard cluster show all; } | sed -n 's/^Queue order: *//p; s/.*has reset \(.*\);.*/\1/p'
    "#;
    let shown = on_terminal(&run_script(checkout().path(), script));
    assert_eq!(shown, [r#"order (was "fifo")"#, "fairshare"]);
}
