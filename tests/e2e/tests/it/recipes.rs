//! Runs the commands of `docs/user/recipes.md` with the real frameworks.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use trainyard_e2e::cluster::{
    Binary, CLUSTER, Cluster, EXPERIMENT, Gate, JobFile, WORKSPACE, binary, in_experiment, run,
    text,
};
use trainyard_e2e::wait_until;

const TRAINING_TIMEOUT: Duration = Duration::from_secs(180);

fn repository(path: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    root.join(path).canonicalize().unwrap()
}

/// The command and the output that the page prints below a heading.
fn recipe(heading: &str) -> (String, String) {
    let page = fs::read_to_string(repository("docs/user/recipes.md")).unwrap();
    let (_, section) = page.split_once(&format!("\n## {heading}\n")).unwrap();
    let block = |language: &str| {
        let (_, rest) = section.split_once(&format!("```{language}\n")).unwrap();
        rest.split_once("\n```").unwrap().0.to_owned()
    };
    (block("sh"), block("text"))
}

/// A cluster with one GPU on each node, so that a job has one rank on each.
fn start(nodes: usize) -> Cluster {
    let cluster = Cluster::builder().nodes(nodes).gpus(1).start().unwrap();
    cluster.open_workspace(nodes).unwrap();
    cluster
}

/// Runs a command in a copy of `examples/recipes`, with the frameworks' environment activated.
/// Returns its stdout.
fn shell(cluster: &Cluster, command: &str) -> String {
    shell_with("torch", cluster, command)
}

fn shell_with(environment: &str, cluster: &Cluster, command: &str) -> String {
    let project = cluster.open_folder("project").unwrap();
    for entry in fs::read_dir(repository("examples/recipes")).unwrap() {
        let entry = entry.unwrap();
        if entry.path().is_file() {
            fs::copy(entry.path(), project.join(entry.file_name())).unwrap();
        }
    }
    let environment = repository(&format!("target/frameworks/{environment}"));
    let kind = if environment.join("conda-meta").exists() {
        "CONDA_PREFIX"
    } else {
        "VIRTUAL_ENV"
    };
    let path = format!(
        "{}/bin:{}:{}",
        environment.display(),
        binary(Binary::Command).unwrap().parent().unwrap().display(),
        std::env::var("PATH").unwrap()
    );
    let mut bash = Command::new("bash");
    bash.args(["-ec", command])
        .current_dir(project)
        .env_remove("CONDA_PREFIX")
        .env_remove("VIRTUAL_ENV")
        .env(kind, &environment)
        .env("PATH", path)
        .env("TRAINYARD_CONFIG", cluster.client_config())
        .env("TRAINYARD_WORKSPACE", WORKSPACE)
        .env("TRAINYARD_EXPERIMENT", EXPERIMENT);
    run(bash).unwrap().success().unwrap()
}

fn assert_contains_lines(output: &str, expected: &str) {
    for line in expected.lines() {
        assert!(output.contains(line), "{line:?} is missing in\n{output}");
    }
}

fn run_recipe(heading: &str) {
    let (command, expected) = recipe(heading);
    assert_contains_lines(&shell(&start(2), &command), &expected);
}

#[test]
#[ignore = "needs tests/setup/frameworks"]
fn the_accelerate_recipe_runs_as_printed() {
    run_recipe("accelerate");
}

#[test]
#[ignore = "needs tests/setup/frameworks"]
fn the_lightning_recipe_runs_as_printed() {
    run_recipe("Lightning");
}

#[test]
#[ignore = "needs tests/setup/frameworks"]
fn the_ray_recipe_runs_as_printed() {
    run_recipe("Ray");
}

#[test]
#[ignore = "needs tests/setup/frameworks"]
fn the_jax_recipe_runs_as_printed() {
    let (command, expected) = recipe("JAX");
    assert_contains_lines(&shell_with("jax", &start(2), &command), &expected);
}

#[test]
#[ignore = "needs tests/setup/frameworks"]
fn the_inference_recipe_handles_each_batch_once() {
    let (command, expected) = recipe("Batch inference");
    let command = format!("{command}\necho ===; cat results/*/*");
    let output = shell_with("jax", &start(2), &command);
    let (printed, results) = output.split_once("===\n").unwrap();
    assert_contains_lines(printed, &expected);
    let mut results: Vec<&str> = results.lines().collect();
    results.sort_unstable();
    let expected = (0..10).map(|batch| format!("{batch} squared is {}", batch * batch));
    assert_eq!(results, expected.collect::<Vec<_>>());
}

/// Submits a job of high priority that holds two nodes until its gate is opened.
fn occupy_two_nodes(cluster: &Cluster, name: &str) -> Gate {
    let gate = Gate::new(&cluster.open_folder("gates").unwrap(), name).unwrap();
    let job = JobFile::custom(&gate.wait_command())
        .nodes(2)
        .set("schedulingPriority", json!("high"));
    cluster.submit(name, &job).unwrap();
    let is_running = |job: &Value| text(job, "/executionState") == "running";
    cluster.wait_job(name, "runs", is_running).unwrap();
    gate
}

fn nodes_of(attempt: &Value) -> Vec<&str> {
    let nodes = attempt["nodes"].as_array().unwrap();
    nodes.iter().map(|node| text(node, "/node")).collect()
}

/// The losses that `Trainer` has printed.
fn losses(output: &str) -> Vec<f64> {
    let values = output.split("{'loss': '").skip(1);
    values
        .filter_map(|rest| rest.split_once('\'')?.0.parse().ok())
        .collect()
}

#[test]
#[ignore = "needs tests/setup/frameworks"]
fn a_preempted_fine_tuning_resumes_on_other_nodes() {
    let cluster = start(4);
    let policy = ["cluster", "policy", "-w", WORKSPACE, "-n", CLUSTER];
    let preempt = ["--preempt", "--minimum-run-time", "PT1S"];
    cluster.command([&policy[..], &preempt].concat()).unwrap();
    let output = || {
        let files = ["stdout-0.txt", "stdout-1.txt"].into_iter();
        files
            .filter_map(|file| cluster.log("finetune", file).ok())
            .collect::<String>()
    };
    let earlier = occupy_two_nodes(&cluster, "earlier");

    // Each attempt reads its number of steps from this file. The first cannot finish before it is
    // preempted.
    let set_steps = |steps: u32| {
        let arguments = format!("--steps={steps}\n");
        cluster.write("arguments", &arguments).unwrap()
    };
    let (command, expected) = recipe("transformers");
    let command = command.replace(" -- ", " --detach -- ");
    shell(&cluster, &format!("{command} @{}", set_steps(1_000_000)));
    let waited = wait_until("the first loss is printed", TRAINING_TIMEOUT, || {
        Ok(losses(&output()).first().copied())
    });
    let first_loss =
        waited.unwrap_or_else(|error| panic!("{error}\n{:#}", cluster.show("finetune").unwrap()));
    assert_contains_lines(&output(), &expected);

    let urgent = occupy_two_nodes(&cluster, "urgent");
    let mut find = Command::new("find");
    find.arg(cluster.logs()).args(["-name", "checkpoint-*"]);
    let checkpoints = trainyard_e2e::output(&mut find).unwrap();
    let steps = checkpoints.lines().map(|path| {
        let (_, step) = path.rsplit_once('-').unwrap();
        step.parse::<u32>().unwrap()
    });
    let saved = steps.max().expect("no checkpoint is on the storage");
    set_steps(saved + 100);

    earlier.open().unwrap();
    let status = cluster.wait("finetune").unwrap();
    let job = cluster.show("finetune").unwrap();
    assert_eq!(status, 0, "{job:#}");
    let [first, second] = &job["attempts"].as_array().unwrap()[..] else {
        panic!("expected two attempts: {job:#}");
    };
    assert!(first.to_string().contains("JobPreempted"), "{job:#}");
    let is_new = |node: &&str| !nodes_of(first).contains(node);
    assert!(nodes_of(second).iter().all(is_new), "{job:#}");
    let checkpoint = format!("checkpoints/checkpoint-{saved}\n");
    assert_contains_lines(&output(), &expected.replace("scratch", &checkpoint));

    let last_loss = *losses(&output()).last().unwrap();
    assert!(last_loss < first_loss, "{}", output());
    let mut table = String::new();
    let listed = wait_until("the last loss is listed", TRAINING_TIMEOUT, || {
        table = cluster.command(in_experiment(&["job", "list"], &["--metrics"]))?;
        let mut numbers = table.split_whitespace().flat_map(str::parse::<f64>);
        Ok(numbers.find(|number| (number / last_loss - 1.0).abs() < 0.01))
    });
    listed.unwrap_or_else(|error| panic!("{error}: {last_loss}\n{table}"));
    let mut columns = table.lines().next().unwrap().split_whitespace();
    assert!(
        columns.any(|column| column.eq_ignore_ascii_case("loss")),
        "{table}"
    );
    urgent.open().unwrap();
}
