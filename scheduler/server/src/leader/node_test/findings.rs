//! Reads the output of test jobs, and judges single nodes. Pure. A node's output is untrusted, so
//! everything taken from it is bounded.

use std::collections::{BTreeMap, BTreeSet};

use trainyard_core::node_tests::NODE_TEST_FAILS;
use trainyard_proto::v1::NodeCheckOutcome::{Failed, Passed, Skipped, Warning};
use trainyard_proto::v1::{
    Inventory, Node, NodeCheck, NodeCheckOutcome, NodeConditionSeverity, NodeTestResult,
    TestNodesRequest, TestedNode,
};
use trainyard_shared::job::hardware::lacking_gpus;
use trainyard_shared::names::last_segment;
use trainyard_shared::text::escape;

use super::specs::gpu_kind;

/// Starts each line that a script reports.
const MARK: &str = "TRAINYARD-TEST\t";
/// Most checks, and most facts, of one job.
const MOST: usize = 200;
/// Most bytes of a message.
const MESSAGE_MAX: usize = 700;
/// Checks that pass on any host that can run a job. They do not show that a node is fit for
/// training.
const BASIC: [&str; 3] = ["health", "job", "disk"];
/// The check that is skipped for each GPU that is out of service. It does not fail, which would
/// take the other GPUs out of service too.
const GPUS: &str = "gpus";
/// The fraction of the best NCCL bandwidth below which a node or a pair is slow.
pub(super) const NCCL_TOLERANCE: f64 = 0.7;
/// The fact with the bandwidth between a node's own GPUs.
const LOCAL_BANDWIDTH: &str = "nccl_gbps";

/// What one process of a test job printed.
#[derive(Debug, Default)]
pub(super) struct Output {
    pub(super) checks: Vec<NodeCheck>,
    pub(super) facts: BTreeMap<String, String>,
    /// In Gbit/s: one value for each all-reduce that finished.
    pub(super) bandwidths: Vec<f64>,
    /// The networks that NCCL chose, such as `IB` and `Socket`.
    pub(super) networks: BTreeSet<String>,
    /// NCCL's last warning, which usually has the cause of a failure.
    pub(super) nccl_warning: Option<String>,
}

pub(super) fn check(
    name: &str,
    subject: &str,
    outcome: NodeCheckOutcome,
    message: &str,
) -> NodeCheck {
    NodeCheck {
        name: escape::bounded(name, 40),
        subject: escape::bounded(subject, 200),
        outcome: outcome.into(),
        message: escape::bounded(message.trim(), MESSAGE_MAX),
    }
}

/// `12.3 Gbit/s`, or `95 Mbit/s`.
pub(super) fn rate(gbps: f64) -> String {
    match gbps {
        ..1.0 => format!("{:.0} Mbit/s", gbps * 1e3),
        _ => format!("{gbps:.1} Gbit/s"),
    }
}

impl Output {
    pub(super) fn parse(text: &str) -> Self {
        let mut output = Self::default();
        for line in text.lines() {
            let after = |words: &str| {
                line.split_once(words)
                    .map(|(_, rest)| escape::bounded(rest.trim(), 60))
            };
            if let Some(reported) = line.strip_prefix(MARK) {
                output.add(reported);
            } else if let Some(value) = after("# Avg bus bandwidth") {
                let value = value.trim_start_matches([':', ' ']).parse::<f64>().ok();
                output.bandwidths.extend(
                    value
                        .map(|it| it * 8.0)
                        .filter(|it| it.is_normal() && *it > 0.0),
                );
            } else if let Some(network) =
                after("NCCL INFO Using network ").filter(|_| output.networks.len() < 4)
            {
                output.networks.insert(network);
            } else if let Some((_, warning)) = line.split_once("NCCL WARN") {
                output.nccl_warning = Some(escape::bounded(warning.trim(), 200));
            } else if let Some(version) = after("NCCL version ") {
                output.facts.insert("nccl".to_owned(), version);
            }
        }
        output
    }

    fn add(&mut self, line: &str) {
        let fields: Vec<&str> = line.splitn(4, '\t').collect();
        let [kind, name, subject, message] = fields[..] else {
            return;
        };
        let outcome = match kind {
            "passed" => Passed,
            "skipped" => Skipped,
            "warning" => Warning,
            _ => Failed,
        };
        let found = check(name, subject, outcome, message);
        match kind {
            "fact" if self.facts.len() < MOST => drop(self.facts.insert(found.name, found.message)),
            "fact" => {}
            _ if self.checks.len() < MOST => self.checks.push(found),
            _ => {}
        }
    }
}

/// A node before its jobs have run: its hardware, and the problems that its agent reports.
pub(super) fn describe(node: &Node) -> TestedNode {
    let conditions = node.conditions.iter();
    // These are reasons to test a node.
    let reported =
        conditions.filter(|it| it.name != NODE_TEST_FAILS && !it.name.starts_with("JobsFail"));
    let mut checks: Vec<NodeCheck> = reported
        .map(|it| {
            let is_error = it.severity() == NodeConditionSeverity::Error;
            check(
                "health",
                &it.name,
                if is_error { Failed } else { Warning },
                &it.message,
            )
        })
        .collect();
    let setup = node.setup.as_ref().and_then(|it| it.errors.first());
    checks.extend(setup.map(|it| check("health", "setup", Failed, &it.message)));
    if checks.is_empty() {
        checks.push(check("health", "", Passed, "the agent reports no problem"));
    }
    checks.extend(lacking_gpus(node).take(MOST).map(|it| {
        let gpu = it.gpu.as_ref().map(|gpu| format!("GPU {}", gpu.index));
        let message = format!("not tested, because it is out of service: {}", it.reason);
        check(GPUS, &gpu.unwrap_or_default(), Skipped, &message)
    }));
    let facts = [("agent", &node.agent_version), ("class", &node.node_class)];
    TestedNode {
        name: node.name.clone(),
        result: NodeTestResult::Incomplete.into(),
        checks,
        inventory: node.inventory.clone().map(|inventory| Inventory {
            address: String::new(),
            mac: String::new(),
            task_users: Vec::new(),
            ..inventory
        }),
        facts: facts
            .map(|(name, value)| (name.to_owned(), value.clone()))
            .into(),
    }
}

/// Records the settings on which the results depend. The interpreter's path could name a user.
pub(super) fn add_settings(node: &mut TestedNode, request: &TestNodesRequest) {
    for (name, value) in [
        ("image", request.image.clone()),
        ("min_bandwidth_gbps", request.min_bandwidth_gbps.to_string()),
        ("dcgm_level", request.dcgm_level.to_string()),
    ] {
        if !["", "0"].contains(&value.as_str()) {
            node.facts.insert(name.to_owned(), value);
        }
    }
}

/// Progress lines for the failed checks after the first `known`, so that they are seen even if the
/// test is interrupted.
pub(super) fn failures(node: &TestedNode, known: usize) -> impl Iterator<Item = String> {
    let new = node.checks.iter().skip(known);
    new.filter(|found| found.outcome() == Failed).map(|found| {
        let name = format!("{} {}", found.name, found.subject);
        format!(
            "{} failed on {}: {}",
            name.trim_end(),
            last_segment(&node.name),
            found.message
        )
    })
}

/// Adds the output of the host's checks.
pub(super) fn add_host(node: &mut TestedNode, mut output: Output) {
    if let Some(found) = output
        .checks
        .iter_mut()
        .find(|it| it.name == "nccl" && it.outcome() == Passed)
    {
        if let Some(bandwidth) = output.bandwidths.first() {
            found.message = format!("{} between the node's GPUs", rate(*bandwidth));
            output
                .facts
                .insert(LOCAL_BANDWIDTH.to_owned(), format!("{bandwidth:.3}"));
        } else {
            *found = check(
                "nccl",
                "",
                Warning,
                "the all-reduce between the node's GPUs reported no bandwidth",
            );
        }
    }
    node.checks.extend(output.checks);
    node.facts.extend(output.facts);
}

/// Adds the output of a container that was given the GPU with this index.
pub(super) fn add_container(node: &mut TestedNode, mut output: Output, gpu: Option<u32>) {
    let inventory = node.inventory.clone().unwrap_or_default();
    let own = inventory.gpus.iter().find(|it| Some(it.index) == gpu);
    let mut take = |name: &str| output.facts.remove(name);
    let (listed, error) = (take("container_gpus"), take("container_error"));
    let opened: usize = take("container_devices")
        .and_then(|it| it.parse().ok())
        .unwrap_or_default();
    let mut on_host = node.checks.iter().filter(|it| it.name == "cuda");
    let host_has_cuda = on_host.any(|it| it.outcome() == Passed);
    let missing = take("container_cuda_missing").filter(|_| host_has_cuda);
    let cuda_error = take("container_cuda_error").or(missing).map(|why| {
        format!(
            "{why}; if CUDA works on the host, the CDI file is probably outdated: run `nvidia-ctk cdi generate` again, or enable \
             nvidia-cdi-refresh.service"
        )
    });
    if let Some(why) = take("container_too_new") {
        // Without the facts about its tools, no other check uses the image.
        return node.checks.push(check("container", "", Warning, &why));
    }
    let error = error.or(cuda_error);
    node.facts.extend(output.facts);
    let Some(own) = own.filter(|_| gpu_kind(&inventory) != "declared") else {
        let message = "a container starts; the node has no real GPU to look for";
        return node.checks.push(check("container", "", Passed, message));
    };
    let seen = listed
        .as_ref()
        .map_or(0, |it| it.matches("UUID: GPU-").count())
        .max(opened);
    let is_other = listed.is_some_and(|it| !it.contains(&own.uuid));
    let filter = inventory.gpu_filter.as_ref().filter(|it| !it.active());
    let why = filter.map_or_else(String::new, |it| {
        format!("; the GPU filter is not active: {}", it.reason)
    });
    let (outcome, message) = match (error, seen) {
        (Some(error), _) => (Failed, error),
        (None, 0) => (
            Failed,
            "the container sees no GPU; check the container toolkit and its CDI file".to_owned(),
        ),
        (None, 1) if is_other => (
            Failed,
            format!("the container sees another GPU than {}", own.uuid),
        ),
        (None, 1) => (Passed, "a container sees its GPU and no other".to_owned()),
        (None, _) => (
            Failed,
            format!("a container with one GPU sees {seen} GPUs{why}"),
        ),
    };
    node.checks.push(check("container", "", outcome, &message));
}

/// Fails the nodes that differ from the others: a volume that only they cannot write to, or slow
/// links between their GPUs.
pub(super) fn compare(nodes: &mut [TestedNode], cluster_of: impl Fn(&str) -> String) {
    let mut writable = BTreeSet::new();
    let mut best: BTreeMap<_, f64> = BTreeMap::new();
    let bandwidth = |node: &TestedNode| node.facts.get(LOCAL_BANDWIDTH)?.parse::<f64>().ok();
    let kind = |node: &TestedNode| {
        (
            node.facts.get("class").cloned(),
            node.inventory.as_ref().map(|it| it.gpus.len()),
        )
    };
    for node in nodes.iter() {
        let passed = node
            .checks
            .iter()
            .filter(|it| it.name == "storage" && it.outcome() == Passed);
        writable.extend(passed.map(|it| (cluster_of(&node.name), it.subject.clone())));
        let best = best.entry(kind(node)).or_default();
        *best = best.max(bandwidth(node).unwrap_or_default());
    }
    for node in nodes {
        let best = best.get(&kind(node)).copied().unwrap_or_default();
        let is_slow = bandwidth(node).is_some_and(|it| it < best * NCCL_TOLERANCE);
        let cluster = cluster_of(&node.name);
        for found in &mut node.checks {
            let remark = match (found.name.as_str(), found.outcome()) {
                ("storage", Warning)
                    if writable.contains(&(cluster.clone(), found.subject.clone())) =>
                {
                    ", but writable on other nodes".to_owned()
                }
                ("nccl", Passed) if is_slow => format!(
                    ", but {} on other nodes; check nvidia-smi nvlink --status",
                    rate(best)
                ),
                _ => continue,
            };
            found.set_outcome(Failed);
            found.message.push_str(&remark);
        }
    }
}

pub(super) fn has(node: &TestedNode, name: &str, outcome: NodeCheckOutcome) -> bool {
    node.checks
        .iter()
        .any(|it| it.name == name && it.outcome() == outcome)
}

/// A node passes only if more than the basic checks ran, and if CUDA was checked on all of its real
/// GPUs.
pub(super) fn result(node: &TestedNode) -> NodeTestResult {
    let has_gpus = node
        .inventory
        .as_ref()
        .is_some_and(|it| !it.gpus.is_empty() && gpu_kind(it) != "declared");
    let mut passed = node.checks.iter().filter(|it| it.outcome() == Passed);
    if node.checks.iter().any(|it| it.outcome() == Failed) {
        NodeTestResult::Failed
    } else if passed.all(|it| BASIC.contains(&it.name.as_str()))
        || has_gpus && !has(node, "cuda", Passed)
        || has(node, "job", Skipped)
        || has(node, GPUS, Skipped)
    {
        NodeTestResult::Incomplete
    } else {
        NodeTestResult::Passed
    }
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{Gpu, GpuSource};

    use super::*;

    fn node(name: &str, source: GpuSource) -> TestedNode {
        let gpu = |index| Gpu {
            index,
            uuid: format!("GPU-{index}a"),
            ..Gpu::default()
        };
        describe(&Node {
            name: name.into(),
            inventory: Some(Inventory {
                gpus: vec![gpu(0), gpu(1)],
                gpu_source: source.into(),
                address: "10.0.0.1".into(),
                ..Inventory::default()
            }),
            ..Node::default()
        })
    }

    fn said(lines: &[&str]) -> Output {
        let lines = lines.iter().map(|it| {
            if it.contains('|') {
                format!("{MARK}{}\n", it.replace('|', "\t"))
            } else {
                format!("{it}\n")
            }
        });
        Output::parse(&lines.collect::<String>())
    }

    #[test]
    fn skipped_checks_are_no_pass() {
        let mut declared = node("a", GpuSource::Declared);
        assert_eq!(declared.inventory.as_ref().unwrap().address, "");
        add_host(
            &mut declared,
            said(&["passed|disk||ok", "skipped|cuda||no"]),
        );
        assert_eq!(result(&declared), NodeTestResult::Incomplete);
        add_host(&mut declared, said(&["passed|storage|/a|ok"]));
        assert_eq!(result(&declared), NodeTestResult::Passed);
        let mut real = node("a", GpuSource::Nvml);
        add_host(
            &mut real,
            said(&["passed|storage|/a|ok", "skipped|cuda||no"]),
        );
        assert_eq!(result(&real), NodeTestResult::Incomplete);
    }

    #[test]
    fn a_container_must_see_its_gpu_and_no_other() {
        for (lines, outcome) in [
            (&["fact|container_devices||1"][..], Passed),
            (&["fact|container_gpus||GPU 0: A (UUID: GPU-1a)"], Passed),
            (&["fact|container_gpus||GPU 0: A (UUID: GPU-0a)"], Failed),
            (
                &[
                    "fact|container_gpus||GPU 0: A (UUID: GPU-1a)",
                    "fact|container_devices||2",
                ],
                Failed,
            ),
            (
                &["fact|container_error||no", "fact|container_devices||1"],
                Failed,
            ),
            (&["fact|container_devices||0"], Failed),
            (
                &[
                    "fact|container_devices||1",
                    "fact|container_cuda_error||999",
                ],
                Failed,
            ),
            (
                &["fact|container_devices||1", "fact|container_too_new||804"],
                Warning,
            ),
        ] {
            let mut tested = node("a", GpuSource::Nvml);
            add_container(&mut tested, said(lines), Some(1));
            assert!(has(&tested, "container", outcome), "{lines:?}");
        }
    }

    #[test]
    fn a_node_that_differs_from_the_others_fails() {
        let mut nodes = ["a", "b"].map(|name| node(name, GpuSource::Nvml));
        let both = ["passed|nccl||ok", "warning|storage|data|denied"];
        add_host(
            &mut nodes[0],
            said(&[
                both[0],
                both[1],
                "passed|storage|out|ok",
                "# Avg bus bandwidth    : 400.5 ",
            ]),
        );
        add_host(
            &mut nodes[1],
            said(&[
                both[0],
                both[1],
                "warning|storage|out|denied",
                "# Avg bus bandwidth    : 20 ",
            ]),
        );
        compare(&mut nodes, |_| String::new());
        let failed = |node: &TestedNode| {
            node.checks
                .iter()
                .filter(|it| it.outcome() == Failed)
                .count()
        };
        assert_eq!(nodes.each_ref().map(failed), [0, 2]);
    }

    #[test]
    fn a_node_with_a_gpu_out_of_service_does_not_pass() {
        for (expected, outcome) in [
            (true, NodeTestResult::Incomplete),
            (false, NodeTestResult::Passed),
        ] {
            let withheld = trainyard_proto::v1::WithheldGpu {
                expected,
                ..Default::default()
            };
            let mut tested = describe(&Node {
                inventory: Some(Inventory {
                    withheld_gpus: vec![withheld],
                    ..Inventory::default()
                }),
                ..Node::default()
            });
            add_host(&mut tested, said(&["passed|cuda||ok"]));
            assert_eq!(result(&tested), outcome);
        }
    }

    #[test]
    fn an_all_reduce_without_bandwidth_is_no_pass() {
        let mut node = node("a", GpuSource::Nvml);
        add_host(
            &mut node,
            said(&["# Avg bus bandwidth : 0", "passed|nccl||ok"]),
        );
        assert!(has(&node, "nccl", Warning));
    }

    #[test]
    fn each_failure_is_a_line_of_progress_once() {
        let mut node = node("nodes/a", GpuSource::Nvml);
        add_host(&mut node, said(&["failed|disk||full"]));
        let known = node.checks.len();
        add_host(
            &mut node,
            said(&["passed|cuda|GPU 0|ok", "failed|cuda|GPU 1|lost"]),
        );
        assert_eq!(
            Vec::from_iter(failures(&node, known)),
            ["cuda GPU 1 failed on a: lost"]
        );
    }
}
