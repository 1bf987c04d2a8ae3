//! Groups the nodes whose bandwidths are comparable, and turns the measurements of a group into
//! checks. Pure.

use std::collections::{BTreeMap, BTreeSet};

use trainyard_proto::v1::NodeCheckOutcome::{Failed, Passed, Skipped, Warning};
use trainyard_proto::v1::{NodePairMeasurement, NodeTestReport, NodeTestResult, TestedNode};
use trainyard_shared::job::gpu_sharing;
use trainyard_shared::names::last_segment;

use super::findings::{NCCL_TOLERANCE, Output, check, has, rate};
use super::pairing::{Pair, Pairing, Verdict};
use super::specs::{Backend, Tool, gpu_kind};

/// gloo is limited by CPUs, and varies much more than NCCL.
const GLOO_TOLERANCE: f64 = 0.3;
/// The fraction of an interface's nominal speed below which a pair is slow, even if all pairs are.
const FLOOR: f64 = 0.02;

/// Nodes that are measured with each other.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) tool: Tool,
    /// Places in the report's nodes.
    pub(super) members: Vec<usize>,
    pub(super) pairing: Pairing,
    measured: Vec<(Pair, NodePairMeasurement)>,
    /// The networks that NCCL chose, by place in the group.
    networks: BTreeMap<usize, BTreeSet<String>>,
}

fn fact<'a>(node: &'a TestedNode, name: &str) -> &'a str {
    node.facts.get(name).map_or("", String::as_str)
}

fn topology(node: &TestedNode) -> &str {
    node.inventory.as_ref().map_or("", |it| &it.topology)
}

/// The best tool of a node, or why it takes no part.
fn tool(node: &TestedNode) -> Result<Tool, &'static str> {
    if !has(node, "job", Passed) {
        return Err("the node's own checks must run first");
    }
    if has(node, "cuda", Failed) {
        return Err("CUDA must work first");
    }
    let is_whole = node
        .inventory
        .as_ref()
        .is_some_and(|it| gpu_kind(it) != "mig");
    let tool = |(name, in_image)| {
        let backend = match fact(node, name) {
            "pytorch" if is_whole && has(node, "cuda", Passed) => Backend::Nccl,
            "pytorch" | "pytorch-cpu" => Backend::Gloo,
            "nccl-tests" if is_whole => Backend::NcclTests,
            _ => return None,
        };
        Some(Tool { backend, in_image })
    };
    let tools = [("host_tool", false), ("image_tool", true)]
        .into_iter()
        .filter_map(tool);
    tools.max().ok_or(
        "neither PyTorch nor nccl-tests with MPI was found; install one, name an interpreter with --python, or name an image with --image",
    )
}

/// Groups nodes by architecture, cluster, class and tool. Nodes that would be alone are grouped
/// across clusters and classes, and the rest are skipped.
pub(super) fn groups(
    nodes: &mut [TestedNode],
    cluster_of: impl Fn(&str) -> String,
    floor: f64,
) -> Vec<Group> {
    let mut alike: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for (place, node) in nodes.iter_mut().enumerate() {
        let gpus = node
            .inventory
            .as_ref()
            .map(|it| gpu_sharing::for_whole_node(&it.gpus).len());
        let home = Some((cluster_of(&node.name), fact(node, "class").to_owned()));
        match tool(node) {
            Ok(tool) => {
                let gpus = gpus.filter(|_| tool.backend != Backend::Gloo);
                let architecture = node.inventory.as_ref().map(|it| it.architecture.clone());
                alike
                    .entry((tool, (gpus, architecture), home))
                    .or_default()
                    .push(place);
            }
            Err(why) => node.checks.push(check("network", "", Skipped, why)),
        }
    }
    let alone: Vec<_> = alike
        .extract_if(.., |_, members| members.len() == 1)
        .collect();
    for ((tool, hardware, _), members) in alone {
        alike
            .entry((tool, hardware, None))
            .or_default()
            .extend(members);
    }
    let mut groups = Vec::new();
    for ((tool, ..), mut members) in alike {
        if let [only] = members[..] {
            let why = "no other node has the same hardware and tools; test at least two such nodes together";
            nodes[only].checks.push(check("network", "", Skipped, why));
            continue;
        }
        members.sort_by_key(|place| topology(&nodes[*place]));
        let speeds = members
            .iter()
            .filter_map(|it| fact(&nodes[*it], "interface_mbps").parse::<u32>().ok());
        let nominal = f64::from(speeds.min().unwrap_or_default()) / 1e3;
        let floor = if floor > 0.0 { floor } else { nominal * FLOOR };
        let tolerance = if tool.backend == Backend::Gloo {
            GLOO_TOLERANCE
        } else {
            NCCL_TOLERANCE
        };
        groups.push(Group {
            tool,
            pairing: Pairing::new(members.len(), tolerance, floor),
            members,
            measured: Vec::new(),
            networks: BTreeMap::new(),
        });
    }
    groups
}

/// Keeps a node from passing if its bandwidth was not measured.
pub(super) fn require_measurement(node: &mut TestedNode) {
    if node.result() == NodeTestResult::Passed && has(node, "network", Skipped) {
        node.set_result(NodeTestResult::Incomplete);
    }
}

impl Group {
    /// Records an all-reduce. `outputs`: one for each node, or one for both.
    pub(super) fn record(
        &mut self,
        nodes: &mut [TestedNode],
        pair: Pair,
        outputs: &[Output],
        error: Option<String>,
    ) {
        let mut names = Vec::new();
        for (member, output) in [(pair.0, outputs.first()), (pair.1, outputs.last())] {
            let node = &mut nodes[self.members[member]];
            names.push(node.name.clone());
            if let Some(output) = output {
                node.facts.extend(output.facts.clone());
                self.networks
                    .entry(member)
                    .or_default()
                    .extend(output.networks.clone());
            }
        }
        let networks: BTreeSet<&str> = outputs
            .iter()
            .flat_map(|it| &it.networks)
            .map(String::as_str)
            .collect();
        let transport = match self.tool.backend {
            Backend::Gloo => format!(
                "gloo over TCP ({})",
                fact(&nodes[self.members[pair.0]], "interface")
            ),
            _ if networks.is_empty() => "NCCL over an unknown network".to_owned(),
            _ => format!("NCCL over {}", Vec::from_iter(networks).join(" and ")),
        };
        let (bandwidth_gbps, error) = match (error, outputs.first().map(|it| &it.bandwidths[..])) {
            (Some(error), _) => match outputs
                .iter()
                .find_map(|output| output.nccl_warning.as_ref())
            {
                Some(warning) => (0.0, format!("NCCL WARN {warning}; {error}")),
                None => (0.0, error),
            },
            (None, Some([bandwidth])) => (*bandwidth, String::new()),
            (None, Some([_, ..])) => (
                0.0,
                "each node ran alone; build nccl-tests with the MPI that mpirun belongs to"
                    .to_owned(),
            ),
            (None, _) => (0.0, "the program printed no bandwidth".to_owned()),
        };
        self.pairing.record(pair, bandwidth_gbps);
        let measurement = NodePairMeasurement {
            nodes: names,
            bandwidth_gbps,
            transport,
            error,
            slow: false,
        };
        self.measured.push((pair, measurement));
    }

    /// Adds the group's checks, pairs and outliers to the report. An automatic test fails only
    /// nodes that are certainly at fault.
    pub(super) fn conclude(mut self, report: &mut NodeTestReport, automatic: bool) {
        let threshold = self.pairing.threshold();
        for (_, measured) in &mut self.measured {
            measured.slow = measured.error.is_empty() && measured.bandwidth_gbps < threshold;
        }
        for (member, verdict) in self.pairing.verdicts().into_iter().enumerate() {
            let nodes = &report.nodes;
            let with = |partner: usize| self.describe(member, partner, nodes);
            let (outcome, message) = match verdict {
                Verdict::Unknown => (
                    Skipped,
                    "no pair could be measured because the nodes were not idle; test them again"
                        .to_owned(),
                ),
                Verdict::Good(partner) => (Passed, with(partner)),
                Verdict::Outlier(partner) => {
                    let best = rate(self.pairing.reference());
                    (
                        Failed,
                        format!(
                            "{}, while pairs without this node reach {best}; check its network adapter, cable and switch port",
                            with(partner)
                        ),
                    )
                }
                Verdict::Undecided(partner) => {
                    let [here, there] =
                        [member, partner].map(|it| topology(&nodes[self.members[it]]));
                    let is_alone = self.pairing.reference() < threshold;
                    let advice = if is_alone {
                        "no pair does better, so either node or the network is at fault"
                    } else {
                        "check the path between the two"
                    };
                    // Links between switches may be oversubscribed on purpose.
                    let outcome = if automatic || here != there && !is_alone {
                        Warning
                    } else {
                        Failed
                    };
                    (outcome, format!("{}; {advice}", with(partner)))
                }
            };
            let node = &mut report.nodes[self.members[member]];
            node.checks.push(check("network", "", outcome, &message));
            self.check_transport(member, node);
            if matches!(verdict, Verdict::Outlier(_)) {
                report.outliers.push(node.name.clone());
            }
        }
        report
            .pairs
            .extend(self.measured.into_iter().map(|(_, it)| it));
    }

    /// The best measurement of a pair.
    fn describe(&self, member: usize, partner: usize, nodes: &[TestedNode]) -> String {
        let pair = (member.min(partner), member.max(partner));
        let measured = self
            .measured
            .iter()
            .filter(|(it, _)| *it == pair)
            .map(|(_, it)| it);
        let partner = last_segment(&nodes[self.members[partner]].name);
        match measured.max_by(|a, b| a.bandwidth_gbps.total_cmp(&b.bandwidth_gbps)) {
            Some(it) if it.slow => {
                let (found, least) = (rate(it.bandwidth_gbps), rate(self.pairing.threshold()));
                format!(
                    "slow: {found} with {partner} (at least {least} expected), {}",
                    it.transport
                )
            }
            Some(it) if it.error.is_empty() => format!(
                "{} with {partner}, {}",
                rate(it.bandwidth_gbps),
                it.transport
            ),
            Some(it) => format!(
                "the all-reduce with {partner} failed: {}",
                it.error.trim_end_matches('.')
            ),
            None => String::new(),
        }
    }

    /// Whether a node with InfiniBand or RoCE used it.
    fn check_transport(&self, member: usize, node: &mut TestedNode) {
        let ports = fact(node, "infiniband");
        let Some(networks) = self.networks.get(&member) else {
            return;
        };
        let roce = fact(node, "roce");
        let has_only_roce = roce.contains("ACTIVE") && !ports.contains("ACTIVE");
        if ports.is_empty() && (!has_only_roce || networks.is_empty())
            || fact(node, "infiniband_disabled") == "1"
        {
            return;
        }
        let (outcome, message) = if networks.contains("Socket") && ports.is_empty() {
            // Many Ethernet adapters support RoCE in networks that are not set up for it.
            (
                Warning,
                format!(
                    "NCCL used TCP sockets although the node has RoCE ports; install libibverbs and its providers where the job runs, or set interconnect.infiniband to false in the cluster ({roce})"
                ),
            )
        } else if networks.contains("Socket") {
            let advice = if ports.contains("ACTIVE") {
                "install libibverbs and its providers where the job runs, and check NCCL_IB_HCA"
            } else {
                "no port is active, so check the cables and the subnet manager"
            };
            (
                Failed,
                format!(
                    "NCCL used TCP sockets although the node has InfiniBand; {advice} ({ports})"
                ),
            )
        } else if networks.is_empty() {
            (Skipped, "InfiniBand was not measured; that needs PyTorch for GPUs or nccl-tests (see --image)".to_owned())
        } else if has_only_roce && !ports.is_empty() {
            (
                Warning,
                format!("NCCL used Ethernet ports, because no InfiniBand port is active ({ports})"),
            )
        } else {
            (
                Passed,
                format!(
                    "NCCL used {}",
                    Vec::from_iter(networks.iter().cloned()).join(" and ")
                ),
            )
        };
        node.checks.push(check("transport", "", outcome, &message));
    }
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::Inventory;

    use super::*;

    /// Two nodes with NCCL, after one all-reduce that printed this.
    fn report(infiniband: &str, printed: &str, automatic: bool) -> NodeTestReport {
        report_with(("infiniband", infiniband), printed, automatic)
    }

    fn report_with(ports: (&str, &str), printed: &str, automatic: bool) -> NodeTestReport {
        let facts = [
            ("host_tool", "pytorch"),
            ports,
            ("interface_mbps", "100000"),
        ];
        let node = |name: &str| TestedNode {
            name: name.into(),
            checks: vec![check("job", "", Passed, ""), check("cuda", "", Passed, "")],
            facts: facts
                .map(|(name, value)| (name.into(), value.into()))
                .into(),
            inventory: Some(Inventory::default()),
            ..TestedNode::default()
        };
        let mut report = NodeTestReport {
            nodes: vec![node("a"), node("b")],
            ..NodeTestReport::default()
        };
        let mut group = groups(&mut report.nodes, str::to_owned, 0.0).remove(0);
        group.record(&mut report.nodes, (0, 1), &[Output::parse(printed)], None);
        group.conclude(&mut report, automatic);
        report
    }

    #[test]
    fn sockets_on_a_node_with_infiniband_are_a_failure() {
        let printed = |network| {
            format!("a:1:1 [0] NCCL INFO Using network {network}\n# Avg bus bandwidth    : 2.5 \n")
        };
        let active = "mlx5_0:1 ACTIVE 400 Gb/sec";
        let sockets = report(active, &printed("Socket"), false);
        assert!(has(&sockets.nodes[1], "transport", Failed));
        assert_eq!(sockets.pairs[0].transport, "NCCL over Socket");
        assert_eq!(rate(sockets.pairs[0].bandwidth_gbps), "20.0 Gbit/s");
        assert!(has(
            &report(active, &printed("IB"), false).nodes[1],
            "transport",
            Passed
        ));
        assert!(!has(
            &report("", &printed("Socket"), false).nodes[1],
            "transport",
            Failed
        ));
    }

    #[test]
    fn sockets_on_a_node_with_roce_are_a_warning() {
        let printed = "NCCL INFO Using network Socket\n# Avg bus bandwidth : 2.5\n";
        let warns = |ports| {
            has(
                &report_with(("roce", ports), printed, false).nodes[0],
                "transport",
                Warning,
            )
        };
        assert!(warns("mlx5_0:1 ACTIVE") && !warns("mlx5_0:1 DOWN"));
    }

    #[test]
    fn nodes_of_different_architectures_are_not_paired() {
        let mut nodes = report("", "", false).nodes;
        nodes[1].inventory.as_mut().unwrap().architecture = "x86_64".to_owned();
        for (architecture, count) in [("x86_64", 1), ("aarch64", 0)] {
            nodes[0].inventory.as_mut().unwrap().architecture = architecture.to_owned();
            assert_eq!(groups(&mut nodes, str::to_owned, 0.0).len(), count);
        }
    }

    #[test]
    fn a_pair_far_below_its_interface_fails_unless_the_test_is_automatic() {
        let printed = "# Avg bus bandwidth : 0.01\n";
        let manual = report("", printed, false);
        assert!(
            has(&manual.nodes[0], "network", Failed)
                && manual.pairs[0].slow
                && manual.outliers.is_empty()
        );
        assert!(has(&report("", printed, true).nodes[0], "network", Warning));
    }

    #[test]
    fn nodes_that_each_ran_alone_were_not_measured() {
        let report = report("", &"# Avg bus bandwidth : 400\n".repeat(2), false);
        assert!(has(&report.nodes[0], "network", Failed));
    }

    #[test]
    fn a_failed_pair_has_the_warning_of_either_node() {
        let mut report = report("", "", false);
        let mut group = groups(&mut report.nodes, str::to_owned, 0.0).remove(0);
        let outputs = ["", "b:1:1 [0] NCCL WARN no route\n"].map(Output::parse);
        group.record(&mut report.nodes, (0, 1), &outputs, Some("exit 1".into()));
        assert_eq!(group.measured[0].1.error, "NCCL WARN no route; exit 1");
    }

    #[test]
    fn a_node_without_a_partner_cannot_pass_a_minimum_bandwidth() {
        let mut nodes = report("", "# Avg bus bandwidth : 9\n", false).nodes;
        groups(&mut nodes[..1], str::to_owned, 10.0);
        for (node, expected) in nodes
            .iter_mut()
            .zip([NodeTestResult::Incomplete, NodeTestResult::Passed])
        {
            node.set_result(NodeTestResult::Passed);
            require_measurement(node);
            assert_eq!(node.result(), expected);
        }
    }
}
