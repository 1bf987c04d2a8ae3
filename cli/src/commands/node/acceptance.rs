//! `trainyard node test`: asks the leader to test nodes, shows its progress, and prints its report.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use prost_types::Timestamp;
use tokio::signal::unix::{SignalKind, signal};
use trainyard_grpc::node_service_client::NodeServiceClient;
use trainyard_proto::v1::{
    ListJobsRequest, Node, NodeCheckOutcome, NodeTestReport, NodeTestResult, TestNodesRequest,
    TestedNode,
};
use trainyard_runtime::client::MAX_MESSAGE_BYTES;
use trainyard_shared::text::{duration, json, plural};

use super::targets::NodesArg;
use crate::api::Api;
use crate::args::scope::{cluster_name, workspace_for};
use crate::args::{Format, WorkspaceArg};
use crate::context::Context;
use crate::error::{Error, FAILURE};
use crate::output::console::{Console, note};
use crate::output::table::Table;
use crate::output::text::{age, id_list, last_segment, short};
use crate::output::{self, Output, write_lines};

/// Exit status when nothing failed, but a node was not tested or too much was skipped.
const INCOMPLETE: u8 = 3;
/// How long the command waits after Ctrl-C for the test's jobs to be deleted.
const CLEANUP: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(crate) struct TestArgs {
    #[command(flatten)]
    nodes: NodesArg,
    /// Test the nodes of this cluster
    #[arg(short, long, value_name = "CLUSTER", conflicts_with_all = ["name", "filter"])]
    cluster: Option<String>,
    #[command(flatten)]
    workspace: WorkspaceArg,
    /// Test all nodes, which is the default
    #[arg(long, conflicts_with_all = ["name", "filter", "cluster"])]
    all: bool,
    /// Also check CUDA and NCCL under job isolation, peer access and hang detection; allow 15
    /// minutes
    #[arg(long)]
    full: bool,
    /// Image for the container check. If it contains PyTorch or nccl-tests, the all-reduce runs in
    /// it too
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// Directory that jobs must be able to write to, besides the cluster's volumes; can be repeated
    #[arg(long, value_name = "DIR")]
    storage: Vec<String>,
    /// Python interpreter on the hosts [default: the first of python3, python and /usr/bin/python3
    /// that has PyTorch]
    #[arg(long, value_name = "PATH")]
    python: Option<String>,
    /// Lowest acceptable all-reduce bandwidth of a pair of nodes, in Gbit/s
    #[arg(long, value_name = "GBPS")]
    min_bandwidth: Option<f64>,
    /// Run level of `dcgmi diag`: 1 takes seconds, 2 minutes, 3 and 4 up to hours [default: 1]
    #[arg(long, value_name = "LEVEL", value_parser = clap::value_parser!(u32).range(1..=4))]
    dcgm_level: Option<u32>,
    /// How long to wait for a node that is running jobs [default: 1m]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    wait: Option<prost_types::Duration>,
    /// Print the report as JSON with versions and hardware, for a bug report. Same as `-o json`
    #[arg(long)]
    json: bool,
    /// Also save the JSON report in this file
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
}

pub(super) async fn run(context: &Context, args: TestArgs) -> Result<u8, Error> {
    let api = context.api()?;
    let request = TestNodesRequest {
        nodes: chosen(context, &api, &args).await?,
        image: args.image.unwrap_or_default(),
        storage: args.storage,
        python: args.python.unwrap_or_default(),
        min_bandwidth_gbps: args.min_bandwidth.unwrap_or_default(),
        wait: args.wait,
        dcgm_level: args.dcgm_level.unwrap_or_default(),
        full: args.full,
    };
    if let Some(path) = &args.report {
        // A wrong path must fail before the test. An earlier report stays until there is a new one.
        let is_new = path.symlink_metadata().is_err();
        let opened = std::fs::File::options()
            .create(true)
            .append(true)
            .open(path);
        opened.map_err(|error| unwritable(path, &error))?;
        if is_new {
            let _ = std::fs::remove_file(path);
        }
    }
    let mut prefix = String::new();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let report = tokio::select! {
        report = follow(&api, request, &mut prefix) => Some(report?),
        _ = interrupt.recv() => None,
    };
    let Some(mut report) = report else {
        note("trainyard: stopping the test and deleting its jobs");
        if let Some(path) = args.report.as_deref().filter(|path| path.is_file()) {
            note(&format!("trainyard: {} was not changed", path.display()));
        }
        tokio::select! {
            () = deleted(&api, &prefix) => {}
            () = tokio::time::sleep(CLEANUP) => {}
            _ = interrupt.recv() => {}
        }
        return Err(Error::Interrupted);
    };
    env!("TRAINYARD_VERSION").clone_into(&mut report.client_version);
    let saved = args.report.as_deref().map_or(Ok(()), |path| {
        let text = format!("{:#}\n", json::to_json(&report));
        std::fs::write(path, text).map_err(|error| unwritable(path, &error))
    });
    let format = if args.json {
        Format::Json
    } else {
        context.output().format()
    };
    match format {
        Format::Table => output::write(&render(&report))?,
        Format::Json | Format::Yaml => Output::new(format).value(&json::to_json(&report))?,
        Format::Name => {
            let others = report
                .nodes
                .iter()
                .filter(|it| it.result() != NodeTestResult::Passed);
            write_lines(others.map(|node| &node.name))?;
        }
    }
    saved?;
    Ok(match report.result() {
        NodeTestResult::Passed => 0,
        NodeTestResult::Failed => FAILURE,
        _ => INCOMPLETE,
    })
}

fn unwritable(path: &Path, error: &std::io::Error) -> Error {
    Error::failure(format!(
        "cannot write {}: {error}; name another file with --report",
        path.display()
    ))
}

/// Resource names of the nodes; none for all.
async fn chosen(context: &Context, api: &Api, args: &TestArgs) -> Result<Vec<String>, Error> {
    if let Some(cluster) = &args.cluster {
        let workspace = workspace_for(context, &args.workspace, cluster).await?;
        let name = cluster_name(&workspace, cluster)?.to_string();
        let cluster = api.get_cluster(&name).await?;
        if cluster.nodes.is_empty() {
            return Err(Error::failure(format!(
                "{} has no nodes; name the nodes, or test all of them with --all",
                cluster.name
            )));
        }
        return Ok(cluster.nodes);
    }
    if args.nodes.is_empty() {
        Ok(Vec::new())
    } else {
        Ok(args.nodes.targets(context).await?.names)
    }
}

async fn follow(
    api: &Api,
    request: TestNodesRequest,
    prefix: &mut String,
) -> Result<NodeTestReport, Error> {
    let call = api.client().unary(|channel| {
        let request = request.clone();
        let mut stub = NodeServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        async move { stub.test_nodes(request).await }
    });
    let mut messages = call.await?;
    let mut console = Console::standard();
    let stopped = |why: &str| {
        Error::failure(format!(
            "the test stopped before it finished ({why}); its jobs are deleted automatically, so run it again"
        ))
    };
    while let Some(message) = messages
        .message()
        .await
        .map_err(|status| stopped(status.message()))?
    {
        *prefix = message.job_prefix;
        match message.report {
            Some(report) => return Ok(report),
            // Lines about failed checks must stay visible after Ctrl-C.
            None => console.line(&message.progress),
        }
    }
    Err(stopped("the scheduler sent no report"))
}

/// Waits until the leader has deleted the jobs of a test that was stopped.
async fn deleted(api: &Api, prefix: &str) {
    let Some((parent, _)) = prefix.split_once("/jobs/") else {
        return;
    };
    loop {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let jobs = api
            .list(ListJobsRequest {
                parent: parent.to_owned(),
                ..ListJobsRequest::default()
            })
            .await;
        if !jobs.is_ok_and(|jobs| jobs.iter().any(|job| job.name.starts_with(prefix))) {
            return;
        }
    }
}

/// Names of nodes, at most eight.
fn listed(nodes: &[String]) -> String {
    match nodes.split_at_checked(8) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => nodes.join(", "),
    }
}

fn result_word(result: NodeTestResult) -> String {
    short(result.as_str_name(), "NODE_TEST_RESULT_")
}

/// The line `Last test` of `node show`.
pub(super) fn last_test(node: &Node, now: &Timestamp) -> String {
    // A condition describes a pending test.
    let Some(test) = node
        .last_test
        .as_ref()
        .filter(|it| it.result() != NodeTestResult::Pending)
    else {
        return String::new();
    };
    let line = format!(
        "{} {} ago",
        result_word(test.result()),
        age(test.time.as_ref(), now)
    );
    match test.reason.as_str() {
        "" => line,
        reason => format!("{line}: {reason}"),
    }
}

fn render(report: &NodeTestReport) -> String {
    let mut parts = vec![overview(report)];
    parts.extend((!report.pairs.is_empty()).then(|| pairs(report)));
    for (outcome, title) in [
        (NodeCheckOutcome::Skipped, "Skipped"),
        (NodeCheckOutcome::Warning, "Warnings"),
        (NodeCheckOutcome::Failed, "Failed"),
    ] {
        let mut found: BTreeMap<_, Vec<String>> = BTreeMap::new();
        for node in &report.nodes {
            for check in node.checks.iter().filter(|it| it.outcome() == outcome) {
                let nodes = found
                    .entry((&check.name, &check.subject, &check.message))
                    .or_default();
                nodes.push(last_segment(&node.name).to_owned());
            }
        }
        let lines = found.into_iter().map(|((name, subject, message), nodes)| {
            let check = format!("{name} {subject}");
            format!("  {} on {}: {message}\n", check.trim_end(), listed(&nodes))
        });
        let lines: String = lines.collect();
        parts.extend((!lines.is_empty()).then(|| format!("{title}:\n{lines}")));
    }
    parts.push(summary(report));
    parts.join("\n")
}

/// One row for each node, with the worst outcome of each check.
fn overview(report: &NodeTestReport) -> String {
    let mut names: Vec<&str> = Vec::new();
    // The node with the most checks sets the order of the columns.
    let fullest = report.nodes.iter().max_by_key(|node| node.checks.len());
    let nodes = fullest.into_iter().chain(&report.nodes);
    for check in nodes.flat_map(|node| &node.checks) {
        if !names.contains(&check.name.as_str()) {
            names.push(&check.name);
        }
    }
    let columns = ["node", "result"]
        .iter()
        .chain(&names)
        .map(|it| it.to_uppercase());
    let mut table = Table::new(&columns.collect::<Vec<_>>());
    for node in &report.nodes {
        let cell = |name: &&str| {
            let checks = node.checks.iter().filter(|it| it.name == *name);
            match checks.map(|it| it.outcome()).max() {
                Some(NodeCheckOutcome::Passed) => "ok",
                Some(NodeCheckOutcome::Skipped) => "skipped",
                Some(NodeCheckOutcome::Warning) => "warning",
                Some(NodeCheckOutcome::Failed) => "FAILED",
                Some(NodeCheckOutcome::Unspecified) | None => "",
            }
            .to_owned()
        };
        let first = [
            last_segment(&node.name).to_owned(),
            result_word(node.result()),
        ];
        table.row(first.into_iter().chain(names.iter().map(cell)));
    }
    table.render()
}

fn pairs(report: &NodeTestReport) -> String {
    let mut table = Table::new(&["ALL-REDUCE", ">GBIT/S", "TRANSPORT", "NOTE"]);
    for pair in &report.pairs {
        let (bandwidth, note) = if pair.error.is_empty() {
            (
                format!("{:.2}", pair.bandwidth_gbps),
                if pair.slow { "slow" } else { "" },
            )
        } else {
            (String::new(), "failed")
        };
        table.row([
            id_list(&pair.nodes, " + "),
            bandwidth,
            pair.transport.clone(),
            note.to_owned(),
        ]);
    }
    table.render()
}

fn summary(report: &NodeTestReport) -> String {
    let with = |result| -> Vec<String> {
        let nodes = report.nodes.iter().filter(|it| it.result() == result);
        nodes.map(|it| last_segment(&it.name).to_owned()).collect()
    };
    let all = plural::count(report.nodes.len() as u64, "node");
    let count = |outcome| {
        let checks = report.nodes.iter().flat_map(|node| &node.checks);
        checks.filter(|it| it.outcome() == outcome).count() as u64
    };
    let skipped = count(NodeCheckOutcome::Skipped);
    let warnings = match count(NodeCheckOutcome::Warning) {
        0 => String::new(),
        warnings => format!("; {}", plural::count(warnings, "warning")),
    };
    let outliers: Vec<&str> = report.outliers.iter().map(|it| last_segment(it)).collect();
    let outliers = if outliers.is_empty() {
        String::new()
    } else {
        format!("Outliers: {}\n", outliers.join(", "))
    };
    let nodes = with(report.result());
    let some = format!("{} of {all} ({})", nodes.len(), listed(&nodes));
    let verdict = match report.result() {
        NodeTestResult::Passed if skipped == 0 => format!("PASSED: {all}"),
        NodeTestResult::Passed => format!(
            "PASSED: {all}, with {} skipped",
            plural::count(skipped, "check")
        ),
        NodeTestResult::Failed => format!("FAILED: {some}"),
        result => format!(
            "INCOMPLETE: too much was skipped on {some}: {}",
            skipped_checks(report, result).join(", ")
        ),
    };
    // Only declared GPUs can pass without CUDA.
    let untested: Vec<String> = (report.nodes.iter())
        .filter(|it| it.result() == NodeTestResult::Passed && has_untested_gpus(it))
        .map(|it| last_segment(&it.name).to_owned())
        .collect();
    let untested = if untested.is_empty() {
        String::new()
    } else {
        format!(
            "; the declared GPUs of {} were not tested",
            listed(&untested)
        )
    };
    format!("{outliers}{verdict}{warnings}{untested}\n")
}

/// Names of the checks that were skipped on the nodes with this result.
fn skipped_checks(report: &NodeTestReport, result: NodeTestResult) -> Vec<&str> {
    let nodes = report.nodes.iter().filter(|it| it.result() == result);
    let checks = nodes.flat_map(|node| &node.checks);
    let skipped = checks.filter(|it| it.outcome() == NodeCheckOutcome::Skipped);
    // What a node cannot have does not make its test incomplete.
    let skipped = skipped.filter(|it| !it.message.starts_with("not applicable: "));
    let names: BTreeSet<&str> = skipped.map(|it| it.name.as_str()).collect();
    names.into_iter().collect()
}

fn has_untested_gpus(node: &TestedNode) -> bool {
    let mut cuda = node.checks.iter().filter(|it| it.name == "cuda");
    node.inventory.iter().any(|it| !it.gpus.is_empty())
        && !cuda.any(|it| it.outcome() == NodeCheckOutcome::Passed)
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{Gpu, Inventory, NodeCheck};

    use super::*;

    #[test]
    fn a_pass_names_the_nodes_whose_gpus_were_not_tested() {
        let node = |name: &str, gpus| TestedNode {
            name: format!("nodes/{name}"),
            result: NodeTestResult::Passed.into(),
            inventory: Some(Inventory {
                gpus: vec![Gpu::default(); gpus],
                ..Inventory::default()
            }),
            ..TestedNode::default()
        };
        let report = NodeTestReport {
            result: NodeTestResult::Passed.into(),
            nodes: vec![node("a", 4), node("b", 0)],
            ..NodeTestReport::default()
        };
        let expected = "PASSED: 2 nodes; the declared GPUs of a were not tested\n";
        assert_eq!(summary(&report), expected);
    }

    #[test]
    fn an_incomplete_result_names_the_skipped_checks() {
        let node = |name: &str, result: NodeTestResult, skipped: &[&str]| TestedNode {
            name: format!("nodes/{name}"),
            result: result.into(),
            checks: (skipped.iter())
                .map(|name| NodeCheck {
                    name: (*name).to_owned(),
                    outcome: NodeCheckOutcome::Skipped.into(),
                    ..NodeCheck::default()
                })
                .collect(),
            ..TestedNode::default()
        };
        let report = NodeTestReport {
            result: NodeTestResult::Incomplete.into(),
            nodes: vec![
                node("a", NodeTestResult::Incomplete, &["cuda", "cuda", "nccl"]),
                node("b", NodeTestResult::Passed, &["dcgm"]),
            ],
            ..NodeTestReport::default()
        };
        let expected = "INCOMPLETE: too much was skipped on 1 of 2 nodes (a): cuda, nccl\n";
        assert_eq!(summary(&report), expected);
    }
}
