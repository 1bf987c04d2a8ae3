//! `trainyard node test`, with imitated GPUs, real containers, and gloo over a rate-limited link.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use trainyard_e2e::cluster::{Cluster, JobFile, text};
use trainyard_e2e::hosts::GpuDriver;
use trainyard_e2e::{output, wait_until};

use crate::containers::{Image, TOOLS};

const TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const CUDA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../data/gpus/node-test-cuda.c");

/// The exit status and the report.
fn test(site: &Cluster, flags: &[&str]) -> (i32, Value) {
    let command = site.background([&["node", "test", "--json"], flags].concat());
    let finished = command.unwrap().finish(4 * TIMEOUT).unwrap();
    let report = serde_json::from_str(&finished.stdout).unwrap_or_else(|_| panic!("{finished:#?}"));
    (finished.status, report)
}

/// `OUTCOME SUBJECT: MESSAGE` of each check with this name.
fn checks(report: &Value, node: usize, name: &str) -> Vec<String> {
    let all = report["nodes"][node]["checks"].as_array().unwrap().iter();
    let line = |it| {
        format!(
            "{} {}: {}",
            text(it, "/outcome"),
            text(it, "/subject"),
            text(it, "/message")
        )
    };
    all.filter(|it| it["name"] == name).map(line).collect()
}

fn program(directory: &Path, name: &str, body: &str) -> String {
    let path = directory.join(name);
    fs::write(&path, format!("#!/bin/sh\n{body}\n")).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path.display().to_string()
}

fn edit(file: &Path, before: &str, after: &str) {
    let settings = fs::read_to_string(file).unwrap();
    let key = before.split_inclusive('=').next().unwrap_or("=");
    let kept: Vec<&str> = settings.lines().filter(|it| !it.starts_with(key)).collect();
    let settings = kept.join("\n");
    fs::write(file, format!("{before}\n{settings}\n{after}\n")).unwrap();
}

fn start(site: &mut Cluster) {
    site.scheduler(1).daemon.start().unwrap();
    for node in site.nodes() {
        node.daemon.start().unwrap();
    }
    site.wait_ready().unwrap();
    site.wait_feature_level().unwrap();
}

fn jobs(site: &Cluster) -> String {
    site.command(["job", "list", "-w", "trainyard-node-test", "-o", "name"])
        .unwrap()
}

fn limit_link(site: &mut Cluster, node: &str) {
    let limit = "tc qdisc add dev eth0 root tbf rate 40mbit burst 32k latency 200ms";
    output(site.node(node).host.command("sh").args(["-c", limit])).unwrap();
}

fn wait_shown(site: &Cluster, node: &str, words: &str) -> String {
    let shown =
        || Ok(Some(site.command(["node", "show", "-n", node])?).filter(|it| it.contains(words)));
    wait_until(words, TIMEOUT, shown).unwrap()
}

/// A node with four imitated GPUs, and the directory of its `libcuda.so.1`, which is on the jobs'
/// `PATH`.
fn gpu_host(driver_says: &str) -> (Cluster, std::path::PathBuf) {
    let mut site = Cluster::builder()
        .nodes(1)
        .gpus_of_driver()
        .prepare()
        .unwrap();
    let (driver, tools) = (
        site.folder().join("driver"),
        site.open_folder("tools").unwrap(),
    );
    let driver = GpuDriver::install_with_devices(&site.node("node-1").host, &driver).unwrap();
    driver.says(driver_says).unwrap();
    let mut compiler = Command::new("gcc");
    output(
        compiler
            .args(["-shared", "-fPIC", CUDA, "-o"])
            .arg(tools.join("libcuda.so.1")),
    )
    .unwrap();
    let directory = tools.display().to_string();
    edit(
        &site.install().join("nodes/node-1/agent.toml"),
        &format!("path = \"{directory}:/usr/bin:/bin\""),
        "",
    );
    // A gap in the isolation, which reports must leave out.
    let file = site.install().join("nodes/node-1/agent.toml");
    let settings = fs::read_to_string(&file).unwrap();
    fs::write(file, settings.replace("shared_account_users", "# ")).unwrap();
    start(&mut site);
    (site, tools)
}

/// Asserts that the first check with this name has the outcome, and a message with the words.
fn assert_check(report: &Value, name: &str, outcome: &str, words: &str) {
    let found = &checks(report, 0, name)[0];
    assert!(
        found.starts_with(outcome) && found.contains(words),
        "{name}: {report:#}"
    );
}

#[test]
fn a_full_test_finds_faults_and_never_passes_an_imitation() {
    let (site, tools) = gpu_host("count 4\nminors 0\nuuids 1\n");
    let saved = tools.join("report.json").display().to_string();
    let run = |broken: &str| {
        let body = format!(
            "BROKEN_GPU={broken} LD_LIBRARY_PATH={} exec /usr/bin/python3 -S \"$@\"",
            tools.display()
        );
        let python = program(&tools, broken, &body);
        test(&site, &["--full", "--python", &python, "--report", &saved])
    };
    let (status, report) = run("peers");
    assert_eq!(status, 1, "{report:#}");
    let has_gap = |json: &Value| json.to_string().contains("shared_account_users");
    assert!(has_gap(&site.show_node("node-1").unwrap()));
    assert!(!has_gap(&report), "{report:#}");
    assert_check(&report, "p2p", "failed", "the data is corrupt");
    assert_check(&report, "cuda", "skipped", "no real GPU");
    assert_check(&report, "filter", "skipped", "(2 hidden)");
    assert_check(&report, "hang", "skipped", "PyTorch was not found");
    let (_, report) = run("filter");
    assert_check(&report, "filter", "failed", "without CUDA_VISIBLE_DEVICES");
    assert_check(&report, "p2p", "skipped", "4 of 12 directions");
    assert_eq!(
        serde_json::from_slice::<Value>(&fs::read(&saved).unwrap()).unwrap(),
        report
    );

    // The node stays in service, and a test leaves its job alone.
    site.open_workspace(1).unwrap();
    let wait = format!(
        "cd {}; touch started; until [ -e finish ]; do sleep 0.1; done",
        tools.display()
    );
    site.submit("busy", &JobFile::custom(&wait)).unwrap();
    wait_until("the job runs", TIMEOUT, || {
        Ok(tools.join("started").exists().then_some(()))
    })
    .unwrap();
    let (status, report) = test(&site, &["--full", "--wait", "0s"]);
    assert_eq!(status, 3, "{report:#}");
    assert_check(&report, "job", "skipped", "is running a job");
    fs::write(tools.join("finish"), "").unwrap();
    assert_eq!(site.wait("busy").unwrap(), 0);
}

#[test]
fn nightly_a_full_test_names_the_rank_that_hangs_with_gloo() {
    let (site, _) = gpu_host("count 4\nminors 0\n");
    let (status, report) = test(&site, &["--full", "--python", "/usr/bin/python3"]);
    assert_eq!(status, 3, "{report:#}");
    assert_check(&report, "collective", "skipped", "correct sums");
    assert_check(
        &report,
        "hang",
        "skipped",
        "rank 1 on node-1, in block_forever",
    );
    wait_until("the jobs are deleted", TIMEOUT, || {
        Ok(jobs(&site).is_empty().then_some(()))
    })
    .unwrap();
}

#[test]
#[ignore = "builds an image of a gigabyte"]
fn a_full_test_uses_cuda_and_pytorch_in_the_image() {
    let (site, tools) = gpu_host("count 4\nminors 0\nuuids 1\n");
    let cuda = format!("/usr/lib/libcuda.so.1={}/libcuda.so.1", tools.display());
    let files = [TOOLS, &["/usr/bin/python3", &cuda]].concat();
    let packages = [
        "libpython3.11-minimal",
        "libpython3.11-stdlib",
        "python3-numpy",
        "python3-torch",
        "python3-typing-extensions",
    ];
    let image = Image::make("full", &files, &packages);
    let (status, report) = test(
        &site,
        &["--full", "--python", "/no/python", "--image", &image.0],
    );
    assert_eq!(status, 3, "{report:#}");
    assert!(
        checks(&report, 0, "filter")[1].contains("(2 hidden)"),
        "{report:#}"
    );
    assert_check(&report, "collective", "skipped (container", "correct sums");
    assert_check(
        &report,
        "hang",
        "skipped (container",
        "rank 1 on node-1, in block_forever",
    );
    assert_ne!(text(&report, "/nodes/0/facts/image_pytorch"), "");
}

#[test]
fn a_gpu_host_in_the_pool_is_checked_and_nothing_is_left() {
    let (site, tools) = gpu_host("count 4\nminors 1\n");
    let directory = tools.display().to_string();
    let python = |broken| {
        format!("BROKEN_GPU={broken} LD_LIBRARY_PATH={directory} exec /usr/bin/python3 -S \"$@\"")
    };
    program(&tools, "dcgmi", "echo '| software | Pass |'");
    program(
        &tools,
        "all_reduce_perf",
        "echo '# Avg bus bandwidth    : 450.25 '",
    );
    // As NVIDIA's toolkit would add it.
    let driver = format!("/usr/lib/libcuda.so.1={directory}/libcuda.so.1");
    let image = Image::make("node-test", &[TOOLS, &[&driver]].concat(), &[]);

    let good = program(&tools, "good", &python("none"));
    let (status, report) = test(
        &site,
        &[
            "--python",
            &good,
            "--storage",
            &directory,
            "--image",
            &image.0,
        ],
    );
    assert_eq!(status, 0, "{report:#}");
    assert_eq!(checks(&report, 0, "cuda").len(), 4);
    assert_eq!(
        checks(&report, 0, "container"),
        ["passed : a container sees its GPU and no other"]
    );
    assert_eq!(
        checks(&report, 0, "nccl"),
        ["passed : 3602.0 Gbit/s between the node's GPUs"]
    );
    assert_eq!(text(&report, "/nodes/0/facts/gpu_api"), "CUDA 12.4");
    assert!(checks(&report, 0, "network")[0].starts_with("skipped"));

    site.command(["node", "drain", "-n", "node-1"]).unwrap();
    program(&tools, "dcgmi", "echo '| memory | Fail |'; exit 226");
    program(
        &tools,
        "all_reduce_perf",
        "echo '# Out of bounds values : 248 FAILED'; echo '#'; exit 1",
    );
    let bad = program(&tools, "bad", &python("2"));
    let failed = site
        .attempt([
            "node",
            "test",
            "node-1",
            "--python",
            &bad,
            "--storage",
            "/no/where",
        ])
        .unwrap();
    assert_eq!(failed.status, 1, "{failed:#?}");
    for words in [
        "cuda GPU 2 on node-1: cuInit failed with error 802",
        "memory Fail",
        "248 FAILED",
        "storage /no/where on",
        "FAILED: 1 of 1",
    ] {
        assert!(failed.stdout.contains(words), "{words}: {failed:#?}");
    }
    assert!(!wait_shown(&site, "node-1", "Last test:").contains("NodeTestFails"));
    wait_shown(&site, "node-1", "it failed its last node test");

    program(
        &tools,
        "dcgmi",
        &format!("touch {directory}/started; sleep 600"),
    );
    let running = site
        .background(["node", "test", "--python", &good])
        .unwrap();
    wait_until("dcgmi runs", TIMEOUT, || {
        Ok(tools.join("started").exists().then_some(()))
    })
    .unwrap();
    assert_ne!(jobs(&site), "");
    output(Command::new("kill").args(["-INT", &running.pid().to_string()])).unwrap();
    assert_eq!(running.finish(TIMEOUT).unwrap().status, 130);
    wait_until("the jobs are deleted", TIMEOUT, || {
        Ok(jobs(&site).is_empty().then_some(()))
    })
    .unwrap();
    assert_eq!(
        site.command(["workspace", "list", "-o", "name"]).unwrap(),
        ""
    );
}

#[test]
fn a_rate_limited_link_is_found_with_gloo() {
    let mut site = Cluster::builder().nodes(2).prepare().unwrap();
    start(&mut site);
    let (status, report) = test(&site, &["--python", "/no/python"]);
    assert_eq!(
        (status, text(&report, "/result")),
        (3, "incomplete"),
        "{report:#}"
    );
    limit_link(&mut site, "node-2");
    let (status, report) = test(&site, &[]);
    assert_eq!(status, 1, "{report:#}");
    assert_eq!(report["pairs"][0]["slow"], true, "{report:#}");
    assert_eq!(text(&report, "/pairs/0/transport"), "gloo over TCP (eth0)");
    assert!(
        report["pairs"][0]["bandwidthGbps"].as_f64().unwrap() < 0.06,
        "{report:#}"
    );
}

#[test]
fn nightly_the_node_with_the_rate_limited_link_is_named() {
    let mut site = Cluster::builder().nodes(3).prepare().unwrap();
    start(&mut site);
    site.open_workspace(3).unwrap();
    let (status, report) = test(&site, &[]);
    assert_eq!(status, 0, "{report:#}");
    limit_link(&mut site, "node-2");
    let (status, report) = test(&site, &["-c", trainyard_e2e::cluster::CLUSTER]);
    assert_eq!(
        (status, &report["outliers"]),
        (1, &json!(["nodes/node-2"])),
        "{report:#}"
    );
    let results = [0, 1, 2].map(|node| text(&report["nodes"][node], "/result"));
    assert_eq!(results, ["passed", "failed", "passed"]);
}

/// A site with `[node_test]` whose test needs the directory `tools/shared`, and hangs while
/// `tools/hang` exists.
fn automatic(setting: &str, agent: impl Fn(&Path) -> String) -> (Cluster, std::path::PathBuf) {
    let mut site = Cluster::builder().nodes(1).prepare().unwrap();
    let tools = site.open_folder("tools").unwrap();
    let directory = tools.display();
    let python = program(
        &tools,
        "python",
        &format!(
            "if [ -e {directory}/hang ]; then touch {directory}/hangs; sleep 55; touch {directory}/waited; fi; echo CUDA 12.4"
        ),
    );
    let table = format!(
        "[node_test]\n{setting}\npython = \"{python}\"\nstorage = [\"{directory}/shared\"]"
    );
    edit(&site.install().join("members/1/scheduler.toml"), "", &table);
    edit(
        &site.install().join("nodes/node-1/agent.toml"),
        &agent(&tools),
        "",
    );
    start(&mut site);
    site.open_workspace(1).unwrap();
    (site, tools)
}

#[test]
fn a_periodic_test_keeps_a_bad_node_out_and_stops_for_a_job() {
    let (site, tools) = automatic("interval = \"1s\"", |_| String::new());
    let shown = wait_shown(
        &site,
        "node-1",
        "NodeTestFails: it failed a node test: storage",
    );
    assert!(shown.contains("unusable"), "{shown}");
    assert!(
        site.attempt(["status"])
            .unwrap()
            .stdout
            .contains("No such file or directory")
    );
    site.open_folder("tools/shared").unwrap();
    site.wait_node("node-1", "ready").unwrap();

    fs::write(tools.join("hang"), "").unwrap();
    wait_until("a test hangs", TIMEOUT, || {
        Ok(tools.join("hangs").exists().then_some(()))
    })
    .unwrap();
    site.submit("urgent", &JobFile::custom("true")).unwrap();
    assert_eq!(site.wait("urgent").unwrap(), 0);
    assert!(!tools.join("waited").exists());
    let node = site.show_node("node-1").unwrap();
    assert_eq!(text(&node, "/lastTest/result"), "passed", "{node:#}");
}

#[test]
fn nightly_a_quarantined_node_returns_only_after_it_passes() {
    let prolog = |tools: &Path| {
        let body = format!(
            "case $TRAINYARD_JOB in *node-test*) exit 0; esac; test -d {}/shared",
            tools.display()
        );
        format!("prolog = \"{}\"", program(tools, "prolog", &body))
    };
    let (site, _) = automatic("after_quarantine = true", prolog);
    site.submit("job", &JobFile::custom("true")).unwrap();
    wait_shown(&site, "node-1", "NodeTestFails: it failed a node test");
    let shown = wait_shown(&site, "node-1", "on probation");
    assert!(shown.contains("unusable"), "{shown}");
    site.open_folder("tools/shared").unwrap();
    assert_eq!(site.wait("job").unwrap(), 0);
    assert!(!wait_shown(&site, "node-1", "passed").contains("NodeTestFails"));
}

#[test]
fn nightly_ten_real_cards_have_no_condition_and_pass() {
    for card in 1..=10 {
        let (site, tools) = gpu_host(&format!("count 4\nminors 0\nuuids 1\ncard {card}\n"));
        let body = format!(
            "BROKEN_GPU=desktop LD_LIBRARY_PATH={} exec /usr/bin/python3 -S \"$@\"",
            tools.display()
        );
        let python = program(&tools, "python", &body);
        let (status, report) = test(&site, &["--python", &python]);
        assert_eq!(status, 0, "{report:#}");
        let node = site.show_node("node-1").unwrap();
        assert!(
            !node["conditions"].to_string().contains("Gpu")
                && !node.to_string().contains("Test GPU"),
            "{node:#}"
        );
        if card == 1 {
            let (_, report) = test(&site, &["--full", "--python", &python]);
            assert_check(&report, "p2p", "skipped", "not applicable");
        }
    }
}
