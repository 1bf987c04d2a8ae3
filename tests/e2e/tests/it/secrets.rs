//! What people and programs give in confidence comes out nowhere: no file of a daemon, no log, no
//! answer of a command or of the HTTP port, no support bundle and no backup has it.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use serde_json::json;
use trainyard_e2e::cluster::{
    CLUSTER, Cluster, EXPERIMENT, Gate, JobFile, WORKSPACE, in_experiment, run,
};
use trainyard_e2e::output;

/// Given by files, variables and REST.
const OF_JOB: &str = "planted-in-a-job";
const OF_SETUP: &str = "planted-in-a-set-up";
const OF_REGISTRY: &str = "planted-for-a-registry";
const OF_ACCOUNT: &str = "planted-for-an-account";
const OF_SERVER: &str = "planted-for-a-file-server";
const OF_SHARE: &str = "planted-for-a-share";
const OF_METRICS: &str = "planted-for-metrics";

const HTTP: &str = "127.0.0.1:7480";
/// Where programs find what is in the workspace `programs`.
const REST: &str =
    "/subscriptions/s/resourceGroups/g/providers/Microsoft.BatchAI/workspaces/programs";
/// Prints each answer whole, whatever its status: METHOD, address and body three by three.
const ASK: &str = r#"
import sys, urllib.error, urllib.request
site, token, *calls = sys.argv[1:]
for method, path, body in zip(*[iter(calls)] * 3):
    headers = {"authorization": "Bearer " + token, "cookie": "trainyard=" + token, "content-type": "application/json"}
    request = urllib.request.Request(site + path, body.encode() or None, headers, method=method)
    try:
        answer = urllib.request.urlopen(request)
    except urllib.error.HTTPError as error:
        answer = error
    print(method, path, answer.status, answer.headers, answer.read().decode())
"#;

/// A cluster whose daemons answer HTTP, with a workspace that binds an image and a share.
fn start() -> Cluster {
    let mut cluster = Cluster::builder().schedulers(1).nodes(1).prepare().unwrap();
    let http = format!("\n[http]\nlisten = \"{HTTP}\"\nmetrics_token = \"{OF_METRICS}\"\n");
    let install = cluster.install().to_owned();
    let logs = cluster.logs().display().to_string();
    let scheduler =
        format!("{http}\n[batchai.sizes]\n\"*\" = \"\"\n\n[batchai.shares]\nlogs = {logs:?}\n");
    for (file, text) in [
        ("members/1/scheduler.toml", &scheduler),
        ("nodes/node-1/agent.toml", &http),
    ] {
        let path = install.join(file);
        let mut file = OpenOptions::new().append(true).open(path).unwrap();
        file.write_all(text.as_bytes()).unwrap();
    }
    cluster.scheduler(1).daemon.start().unwrap();
    cluster.node("node-1").daemon.start().unwrap();
    cluster.wait_ready().unwrap();
    cluster.open_folder("logs").unwrap();
    let share = format!("logs=hostPath:{}", cluster.logs().display());
    let bind = [
        "--bind-storage",
        &share,
        "--bind-image",
        "team/train:3=host",
    ];
    let create = ["workspace", "create", "-n", WORKSPACE];
    cluster.command([&create[..], &bind].concat()).unwrap();
    cluster
        .command(["experiment", "create", "-w", WORKSPACE, "-n", EXPERIMENT])
        .unwrap();
    cluster
}

/// A file that is gone once the command has read it.
fn with_file(cluster: &Cluster, text: &str, arguments: &[&str]) {
    let path = cluster.write("given.json", text).unwrap();
    let given = cluster.command([arguments, &["-f", &path]].concat());
    fs::remove_file(path).unwrap();
    given.unwrap();
}

/// A cluster whose set-up has a secret, and a job that has got one and waits at the gate.
fn plant(cluster: &Cluster, gate: &Gate) {
    let scale = json!({ "manual": { "targetNodeCount": 1 } });
    let task = json!({
        "commandLine": format!("[ ${{#KEY}} = {} ]", OF_SETUP.len()),
        "secrets": [{ "name": "KEY", "value": OF_SETUP }],
        "stdOutErrPathPrefix": cluster.logs(),
    });
    let setup = json!({ "scaleSettings": scale, "nodeSetup": { "setupTask": task } });
    let file = json!({ "properties": setup }).to_string();
    let create = ["cluster", "create", "-w", WORKSPACE, "-n", CLUSTER];
    with_file(cluster, &file, &create);
    let command = format!(
        "[ ${{#KEY}} = {} ] && {}",
        OF_JOB.len(),
        gate.wait_command()
    );
    let registry = json!({
        "image": "team/train:3",
        "credentials": { "username": "robot", "password": OF_REGISTRY },
    });
    let job = JobFile::custom(&command)
        .set("secrets", json!([{ "name": "KEY", "value": OF_JOB }]))
        .set(
            "containerSettings",
            json!({ "imageSourceRegistry": registry }),
        );
    let create = in_experiment(&["job", "create"], &["-n", "sealed", "-c", CLUSTER]);
    with_file(cluster, &job.text(), &create);
}

/// What programs of Batch AI send along, and what they and monitoring get.
fn ask_http(cluster: &Cluster, mut on_node: Command, token: &str) -> String {
    let account = |password| json!({ "adminUserName": "robot", "adminUserPassword": password });
    let share = json!({
        "accountName": "a", "azureFileUrl": "https://a.file.core.windows.net/logs",
        "credentials": { "accountKey": OF_SHARE }, "relativeMountPath": "logs",
    });
    let machines = json!({ "properties": {
        "vmSize": "STANDARD_D1", "scaleSettings": { "manual": { "targetNodeCount": 0 } },
        "userAccountSettings": account(OF_ACCOUNT),
        "nodeSetup": { "mountVolumes": { "azureFileShares": [share] } },
    }});
    let server = json!({ "properties": {
        "vmSize": "STANDARD_D1",
        "sshConfiguration": { "userAccountSettings": account(OF_SERVER) },
        "dataDisks": { "diskSizeInGB": 1, "diskCount": 1, "storageAccountType": "Standard_LRS" },
    }});
    let (machines, server) = (machines.to_string(), server.to_string());
    let at = |path: &str| format!("{REST}{path}?api-version=2018-05-01");
    let calls = [
        ("PUT", at(""), r#"{"location": "here"}"#),
        ("PUT", at("/clusters/machines"), &machines),
        ("PUT", at("/fileServers/disks"), &server),
        ("GET", at("/clusters"), ""),
        ("GET", at("/fileServers"), ""),
        ("GET", at("/clusters/machines"), ""),
        ("GET", at("/fileServers/disks"), ""),
        ("GET", "/metrics".to_owned(), ""),
        ("GET", "/ui/jobs".to_owned(), ""),
    ];
    let site = format!("http://{HTTP}");
    let mut command = cluster.scheduler_host(1).command("/usr/bin/python3");
    command.args(["-c", ASK, &site, token]);
    for (method, address, body) in &calls {
        command.args([*method, address, *body]);
    }
    let said = output(&mut command).unwrap();
    assert!(said.contains("trainyard_raft_is_leader 1"), "{said}");
    for name in ["\"machines\"", "\"disks\"", "sealed"] {
        assert!(said.contains(name), "{name}: {said}");
    }
    on_node.args(["-c", ASK, &site, token, "GET", "/metrics", ""]);
    said + &output(&mut on_node).unwrap()
}

/// Every command below this one with its help, which lists the next ones.
fn below(cluster: &Cluster, command: &[String]) -> Vec<(Vec<String>, String)> {
    let asked = command.iter().map(String::as_str).chain(["--help"]);
    let help = cluster.command(asked).unwrap();
    let is_group = |line: &str| line.starts_with("Usage:") && line.ends_with(" <COMMAND>");
    if !help.lines().any(is_group) {
        return vec![(command.to_vec(), help)];
    }
    let lines = help.lines().take_while(|line| *line != "Options:");
    let lines = lines.filter(|line| !line.starts_with("  trainyard "));
    let names = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let names = names.filter(|name| !name.is_empty() && *name != "help");
    let each = names.map(|name| [command, &[name.to_owned()]].concat());
    each.flat_map(|command| below(cluster, &command)).collect()
}

/// Every command that shows something and changes nothing, with what it needs.
fn commands(cluster: &Cluster) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    for (mut command, help) in below(cluster, &[]) {
        let words: Vec<&str> = command.iter().map(String::as_str).collect();
        let (nouns, verb) = words.split_at(words.len() - 1);
        let reads = [
            "list", "show", "explain", "top", "report", "status", "events", "audit",
        ];
        // `config` and `private` read files of the user, and ask the site nothing.
        if !reads.contains(&verb[0]) || matches!(nouns, ["config" | "private"]) {
            continue;
        }
        let has = |text: &str, flag: &str| text.contains(&format!("{flag} <"));
        // It names what must be given.
        let usage = help.lines().find(|line| line.starts_with("Usage:"));
        let usage = usage.unwrap();
        let name = match nouns.first().copied().unwrap_or_default() {
            "workspace" => WORKSPACE,
            "cluster" => CLUSTER,
            "experiment" => EXPERIMENT,
            "job" => "sealed",
            "node" => "node-1",
            "file-server" => "disks",
            "node-class" => "small",
            "group" => "unix:staff",
            _ => "admin",
        };
        let workspace = match nouns {
            ["file-server"] => "programs",
            _ => WORKSPACE,
        };
        let mut needs = vec!["-o", "json"];
        for (flag, value, text) in [
            ("--workspace", workspace, &*help),
            ("--experiment", EXPERIMENT, &*help),
            ("--cluster", CLUSTER, usage),
            // For these two the name is optional, so their usage lines lack it.
            (
                "--name",
                name,
                if matches!(words[..], ["node" | "workspace", "show"]) {
                    &*help
                } else {
                    usage
                },
            ),
        ] {
            if has(text, flag) {
                needs.extend([flag, value]);
            }
        }
        command.extend(needs.into_iter().map(str::to_owned));
        found.push(command);
    }
    assert!(found.len() > 25, "{found:?}");
    found
}

/// What these commands say.
fn ask_commands(cluster: &Cluster, commands: &[Vec<String>]) -> String {
    let ask = |command: &Vec<String>| {
        let finished = cluster.attempt(command).unwrap();
        // 3: `status` has found something to look after.
        let good = [0, 3].contains(&finished.status) && !finished.stdout.is_empty();
        assert!(good, "{command:?}: {finished:?}");
        finished.stdout
    };
    commands.iter().map(ask).collect()
}

/// Looks through all files below a directory, of which a daemon may remove any at any time. Says
/// how many bytes there were.
fn search(folder: &Path, planted: &[&str], marks: &mut Vec<&str>) -> u64 {
    let mut bytes = 0;
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        let kind = entry.file_type().ok();
        if kind.is_some_and(|kind| kind.is_dir()) {
            bytes += search(&path, planted, marks);
        }
        if !kind.is_some_and(|kind| kind.is_file()) {
            continue;
        }
        let content = fs::read(&path).unwrap_or_default();
        bytes += content.len() as u64;
        // What is no text around a secret leaves it as it is.
        let content = String::from_utf8_lossy(&content);
        marks.retain(|mark| !content.contains(mark));
        let settings = path.extension().is_some_and(|end| end == "toml");
        for secret in planted {
            let belongs = settings && *secret == OF_METRICS;
            let has = !belongs && content.contains(secret);
            assert!(!has, "{} has {secret}", path.display());
        }
    }
    bytes
}

#[test]
fn what_is_given_in_confidence_comes_out_nowhere() {
    let mut cluster = start();
    let node = cluster.node("node-1").host.entrance();
    let made = |words: &[&str]| cluster.command(words).unwrap();
    made(&["node-class", "create", "-n", "small"]);
    made(&["group", "update", "-n", "unix:staff", "--grant", "reader"]);
    let api = made(&["token", "create"]);
    let of_node = made(&["node", "token", "create"]);
    let of_member = made(&["member", "token", "create"]);
    let value = |text: &str, prefix: &str| {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"_-".contains(c));
        let found = words
            .filter(|word| word.starts_with(prefix))
            .max_by_key(|word| word.len());
        found.unwrap().to_owned()
    };
    let tokens = [
        value(&api, "ty_"),
        value(&of_node, "tyj_"),
        value(&of_member, "tyj_"),
    ];
    // The id before the secret of an API token is known to all.
    let secret = tokens[0].rsplit('_').next().unwrap();
    let planted = [
        OF_JOB,
        OF_SETUP,
        OF_REGISTRY,
        OF_ACCOUNT,
        OF_SERVER,
        OF_SHARE,
        OF_METRICS,
        secret,
        &tokens[1],
        &tokens[2],
    ];
    let gate = Gate::new(cluster.folder(), "gate").unwrap();
    plant(&cluster, &gate);
    let commands = commands(&cluster);
    let look = |when: &str| {
        let said = ask_http(&cluster, node.command("/usr/bin/python3"), &tokens[0])
            + &ask_commands(&cluster, &commands);
        for secret in planted {
            assert!(
                !said.contains(secret),
                "{when}, an answer has {secret}:\n{said}"
            );
        }
        for file in ["bundle.txt", "site.backup"] {
            let _ = fs::remove_file(cluster.folder().join(file));
        }
        made(&["support-bundle", "bundle.txt"]);
        made(&["backup", "save", "site.backup"]);
        // Check that the search can find a secret at all.
        let mut marks = vec![
            "experiments/tries/jobs/sealed",
            "CreateJoinToken",
            "trainyard-scheduler ready",
        ];
        let bytes = search(cluster.folder(), &planted, &mut marks);
        assert!(marks.is_empty() && bytes > 100_000, "{marks:?} {bytes}");
    };
    cluster
        .wait_job("sealed", "runs", |job| job["executionState"] == "running")
        .unwrap();
    look("while the job runs");
    gate.open().unwrap();
    assert_eq!(cluster.wait("sealed").unwrap(), 0);
    look("after its end");
    let mut refused = cluster.raw_command().unwrap();
    refused
        .args(["workspace", "list"])
        .env("TRAINYARD_TOKEN", format!("{}x", tokens[0]));
    let refused = run(refused).unwrap();
    assert!(!refused.stderr.contains(secret), "{refused:?}");
}
