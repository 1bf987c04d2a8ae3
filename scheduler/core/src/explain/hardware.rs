//! Tells users which hardware requirement of a job a cluster does not meet, and what the cluster
//! has instead: at submission and in explanations.

use std::collections::{BTreeMap, BTreeSet};

use trainyard_proto::v1::{
    Blocker, Cluster, Gpu, JobSpec, NoSuitableNodes, Node, NodeSelector, ParameterSweep,
    blocker::Reason,
};
use trainyard_shared::job::accessors::clusters;
use trainyard_shared::job::gpu_sharing::{self, WantedGpus};
use trainyard_shared::job::hardware::{self, NodePattern, Requirement, Requirements};
use trainyard_shared::job::sweep;
use trainyard_shared::names::{WorkspaceName, last_segment};
use trainyard_shared::text::plural;
use trainyard_shared::validate::{FieldViolation, violation};

use crate::explain::phrases::amount;
use crate::model::architecture::Architecture;
use crate::model::capacity::{self, Part};
use crate::placement::nodes::selection::Selection;
use crate::rules::teams::is_team;
use crate::state::State;
use crate::state::index::topology::label_of;

/// Kinds of nodes, and other clusters, that a message lists.
const LISTED: usize = 4;
/// Different requirements of one array that are checked at submission. `job explain` reports on the
/// others.
const MAX_CHECKED: usize = 64;

const REMEDY: &str =
    "change the requirements or the cluster, or ask an administrator for suitable nodes";

const REPAIR_REMEDY: &str = "the job starts when the GPUs are back in service; `trainyard node list` shows why they are out of service";

/// For a job that takes whole nodes and finds only nodes with GPUs that are out of service.
pub(super) const INCOMPLETE_REMEDY: &str = "request a number of GPUs (`--gpus N`) instead of whole nodes, or wait until the GPUs are back in service \
    (`trainyard node undrain --gpu`) or an operator accepts their loss (`trainyard node accept`); `trainyard node list` shows why they are out of service";

impl State {
    /// Why a new job, or a job of a new array, could never start on its clusters with its hardware
    /// requirements. The leader asks before it proposes the job; clusters that do not exist are
    /// refused when it is applied.
    pub fn unmet_hardware(
        &self,
        workspace: &WorkspaceName,
        spec: &JobSpec,
        sweep: Option<&ParameterSweep>,
    ) -> Option<FieldViolation> {
        let may_lack_cards = WantedGpus::of(spec).is_several() && !self.indexes.divided.is_empty();
        let has_requirements = hardware::is_selective(spec) || may_lack_cards;
        let is_slurm = spec.slurm_settings.is_some();
        if !has_requirements && !is_slurm {
            return None;
        }
        let find = |id: &str| {
            let name = self.cluster_meant(workspace, id).ok()?;
            self.clusters.get(name.as_str())
        };
        let named = clusters(spec).iter().map(|cluster| find(&cluster.id));
        let named: Vec<&Cluster> = named.collect::<Option<_>>()?;
        let mut member = spec.clone();
        if is_slurm {
            // As in Slurm, the job is refused only if no node suits it. It may wait for more nodes.
            member.slurm_settings = None;
            if spec.segment < 2 {
                member.node_count = 1;
            }
            let too_large = self.too_large_for_all(workspace, &named, &member);
            if too_large.is_some() || !has_requirements {
                return too_large;
            }
        }
        selectors(spec, sweep).into_iter().find_map(|selector| {
            member.node_selector = selector;
            self.unknown_node(&member)
                .or_else(|| self.unmet_in_all(workspace, &named, &member))
        })
    }

    /// The name and the agent's address of each node on which a new job could run.
    pub fn eligible_nodes(
        &self,
        workspace: &WorkspaceName,
        spec: &JobSpec,
    ) -> Vec<(String, String)> {
        let (mut nodes, requirements) = (BTreeMap::new(), Requirements::of(spec));
        for named in clusters(spec) {
            let name = self.cluster_meant(workspace, &named.id).ok();
            if let Some(cluster) = name.and_then(|name| self.clusters.get(name.as_str())) {
                let selection = Selection::new(self, cluster);
                let all = self.staying(&cluster.name).chain(selection.obtainable());
                let suitable = all.filter(|node| requirements.allow(node));
                nodes.extend(suitable.map(|node| (node.name.clone(), node.agent_address.clone())));
            }
        }
        Vec::from_iter(nodes)
    }

    /// Whether the job's clusters have nodes or can get some, and none has a topology label.
    pub fn is_one_domain(&self, workspace: &WorkspaceName, spec: &JobSpec) -> bool {
        let mut labels = Vec::new();
        for named in clusters(spec) {
            let name = self.cluster_meant(workspace, &named.id).ok();
            if let Some(cluster) = name.and_then(|name| self.clusters.get(name.as_str())) {
                let selection = Selection::new(self, cluster);
                labels.extend(
                    self.staying(&cluster.name)
                        .chain(selection.obtainable())
                        .map(label_of),
                );
            }
        }
        !labels.is_empty() && labels.iter().all(|label| label.is_empty())
    }

    /// A misspelled name would exclude or select nothing.
    pub fn unknown_node(&self, spec: &JobSpec) -> Option<FieldViolation> {
        let selector = spec.node_selector.as_ref()?;
        let is_unknown = |text: &String| {
            NodePattern::parse(text)
                .is_some_and(|it| !self.nodes.keys().any(|node| it.matches(node)))
        };
        let lists = [
            ("excludeNodes", &selector.exclude_nodes),
            ("nodes", &selector.nodes),
        ];
        lists.into_iter().find_map(|(key, names)| {
            let (index, text) = names.iter().enumerate().find(|(_, it)| is_unknown(it))?;
            let message =
                format!("no node is named {text}; run `trainyard node list` to see the names");
            Some(violation(format!("nodeSelector.{key}[{index}]"), message))
        })
    }

    /// Whether the job asks more of a node than any node of its clusters has, even with all GPUs in
    /// service.
    fn too_large_for_all(
        &self,
        workspace: &WorkspaceName,
        named: &[&Cluster],
        spec: &JobSpec,
    ) -> Option<FieldViolation> {
        let excess = |cluster: &Cluster| {
            let mut spec = spec.clone();
            self.default_resources(cluster, &mut spec);
            let blocker = self.larger_than_node(&spec, cluster)?;
            match blocker.reason? {
                Reason::LargerThanNode(it)
                    if !it.resource.is_empty() || self.gpus_out_of_service(cluster).is_none() =>
                {
                    Some((it, blocker.remedy))
                }
                _ => None,
            }
        };
        let all: Vec<_> = named.iter().map(|it| excess(it)).collect::<Option<_>>()?;
        let (first, remedy) = all.into_iter().next()?;
        let others = self.other_clusters(workspace, |it| {
            self.largest_node(it).is_some() && excess(it).is_none()
        });
        let resource = first.resource.as_str();
        Some(FieldViolation {
            field: format!(
                "resourcesPerNode.{}",
                if resource.is_empty() {
                    "gpus"
                } else {
                    resource
                }
            ),
            message: format!(
                "the job needs {} on each node, but the nodes of cluster {} offer at most {}; {}",
                amount(first.wanted, resource),
                last_segment(&named.first()?.name),
                amount(first.largest, resource),
                others.unwrap_or(remedy)
            ),
        })
    }

    /// `use cluster a or b`, for the workspace's clusters that fit.
    fn other_clusters(
        &self,
        workspace: &WorkspaceName,
        fits: impl Fn(&Cluster) -> bool,
    ) -> Option<String> {
        let others = self
            .clusters
            .values()
            .filter(|it| is_team(it, workspace.as_str()) && fits(it));
        let others: Vec<&str> = others
            .map(|it| last_segment(&it.name))
            .take(LISTED)
            .collect();
        (!others.is_empty()).then(|| format!("use cluster {}", others.join(" or ")))
    }

    fn unmet_in_all(
        &self,
        workspace: &WorkspaceName,
        named: &[&Cluster],
        spec: &JobSpec,
    ) -> Option<FieldViolation> {
        let is_unfit = |cluster: &&Cluster| {
            Selection::new(self, cluster)
                .after_repairs()
                .excludes(Some(spec))
        };
        if named.is_empty() || !named.iter().all(is_unfit) {
            return None;
        }
        let (field, message) = self.shortage(named, spec);
        let others = self.other_clusters(workspace, |it| !is_unfit(&it));
        let remedy = others.as_deref().unwrap_or(REMEDY);
        let message = format!("{message}; {remedy}");
        Some(violation(field, message))
    }

    /// The blocker of a job for which the cluster will never have enough suitable nodes.
    pub(crate) fn no_suitable_nodes(&self, cluster: &Cluster, spec: &JobSpec) -> Option<Blocker> {
        let selection = Selection::new(self, cluster);
        if !selection.excludes(Some(spec)) {
            return None;
        }
        let (field, mut message) = self.shortage(&[cluster], spec);
        let mut remedy = REMEDY.to_owned();
        if let Some(lacking) = self.gpus_out_of_service(cluster) {
            let repaired = Selection::new(self, cluster).after_repairs();
            if hardware::takes_whole_nodes(spec) {
                message = format!("{message}; {lacking}");
                INCOMPLETE_REMEDY.clone_into(&mut remedy);
            } else if !repaired.excludes(Some(spec)) {
                message = format!("{message}; {lacking}");
                REPAIR_REMEDY.clone_into(&mut remedy);
            }
        }
        let reason = NoSuitableNodes {
            wanted: capacity::fewest_nodes(spec),
            suitable: selection.most_nodes(spec),
            field: field.to_owned(),
            message,
        };
        Some(super::blocker(Reason::NoSuitableNodes(reason), remedy))
    }

    /// `node a has only 3 of its 4 GPUs in service`, for the first nodes that the cluster has or
    /// may hold.
    pub(super) fn gpus_out_of_service(&self, cluster: &Cluster) -> Option<String> {
        let nodes = (self.indexes.incomplete.iter()).filter_map(|name| self.nodes.get(name));
        let may_hold = |node: &Node| node.cluster.is_empty() && self.fit(cluster, node).is_ok();
        let nodes = nodes.filter(|node| node.cluster == cluster.name || may_hold(node));
        let describe = |node: &Node| {
            // In cards, because the instances of a card that has failed are unknown.
            let cards = trainyard_shared::job::gpu_sharing::cards;
            let offered = node.inventory.as_ref().map_or(0, |it| cards(&it.gpus));
            let lacking = hardware::lacking_gpus(node).map(|it| it.gpu.clone().unwrap_or_default());
            let all = offered + cards(&lacking.collect::<Vec<_>>());
            let name = last_segment(&node.name);
            format!("node {name} has only {offered} of its {all} GPUs in service")
        };
        let parts: Vec<String> = nodes.map(describe).collect();
        (!parts.is_empty()).then(|| first(parts.into_iter(), LISTED))
    }

    /// The key of the requirement that rules out the most nodes, and what the job needs and the
    /// clusters have.
    fn shortage(&self, clusters: &[&Cluster], spec: &JobSpec) -> (&'static str, String) {
        let mut all = Vec::new();
        let mut offers = Vec::new();
        for cluster in clusters {
            let selection = Selection::new(self, cluster);
            let nodes = self.staying(&cluster.name).chain(selection.obtainable());
            let nodes: Vec<&Node> = nodes.collect();
            let name = last_segment(&cluster.name);
            let kinds = kinds(&nodes, spec);
            offers.push(match (nodes.is_empty(), selection.most_nodes(spec)) {
                (true, _) => format!("cluster {name} has no nodes"),
                (false, 0) => format!("cluster {name} has none (its nodes: {kinds})"),
                (false, most) => format!("cluster {name} has {most} (its nodes: {kinds})"),
            });
            all.extend(nodes);
        }
        let mut needed = Requirements::of(spec).unmet_by(&all);
        if needed.0.is_empty() {
            needed = Requirements::of(spec);
            needed.0.retain(|it| !matches!(it, Requirement::AllGpus));
        }
        let field = needed.0.first().map_or(
            if spec.segment > 1 {
                "segment"
            } else if hardware::is_selective(spec) {
                "nodeSelector"
            } else {
                "nodeCount"
            },
            Requirement::field,
        );
        let mut needs: Vec<String> = needed.0.iter().map(ToString::to_string).collect();
        let part = Part::of(spec);
        if all.iter().any(|node| !part.is_within(capacity::size(node))) {
            let (memory, key, _) = super::phrases::memory(spec);
            let amounts = [(part.gpus, ""), (part.cpus, "cpus"), (memory, key)];
            let amounts = amounts.iter().filter(|(number, _)| *number > 0);
            needs.extend(amounts.map(|(number, resource)| amount(*number, resource)));
        }
        let is_mixed = Architecture::are_mixed(all.iter().copied().map(Architecture::of));
        let nodes = match capacity::fewest_nodes(spec) {
            1 => "a node".to_owned(),
            nodes if is_mixed => format!(
                "{} of one architecture",
                super::phrases::nodes(nodes, spec.segment)
            ),
            nodes => super::phrases::nodes(nodes, spec.segment),
        };
        let with = if needs.is_empty() { "" } else { " with " };
        let (needs, offers) = (needs.join(" and "), offers.join(", and "));
        (
            field,
            format!("the job needs {nodes}{with}{needs}, but {offers}"),
        )
    }
}

/// The different node selectors of the jobs that a create makes.
fn selectors(spec: &JobSpec, sweep: Option<&ParameterSweep>) -> Vec<Option<Box<NodeSelector>>> {
    let Some(sweep) = sweep.filter(|_| spec.node_selector.is_some()) else {
        return vec![spec.node_selector.clone()];
    };
    let template = sweep::Template::new(&JobSpec {
        node_selector: spec.node_selector.clone(),
        ..JobSpec::default()
    });
    let rows = sweep::expand(sweep).unwrap_or_default();
    let mut found = Vec::new();
    for member in rows.iter().map_while(|values| template.fill(values).ok()) {
        if found.len() == MAX_CHECKED {
            break;
        }
        if !found.contains(&member.node_selector) {
            found.push(member.node_selector);
        }
    }
    found
}

/// The hardware of nodes in a few words: `2 with 4 × Tesla T4 of 16 GB; labels: ib`.
fn kinds(nodes: &[&Node], spec: &JobSpec) -> String {
    let mut kinds: BTreeMap<String, usize> = BTreeMap::new();
    let mut labels = BTreeSet::new();
    let is_mixed = Architecture::are_mixed(nodes.iter().copied().map(Architecture::of));
    for (node, inventory) in nodes
        .iter()
        .filter_map(|node| Some((node, node.inventory.as_ref()?)))
    {
        labels.extend(inventory.labels.iter().map(String::as_str));
        let gpus = inventory.gpus.len();
        let mut kind = match inventory.gpus.iter().min_by_key(|gpu| gpu.memory_bytes) {
            None => "no GPU".to_owned(),
            Some(_) if inventory.gpus.iter().any(|gpu| gpu.card.is_some()) => {
                divided_kind(&inventory.gpus)
            }
            Some(gpu) => match hardware::memory_gb(gpu) {
                // The agent reports this model for GPUs that are configured instead of detected.
                0 if gpu.model == "declared" => {
                    let plural = if gpus == 1 { "" } else { "s" };
                    format!("{gpus} GPU{plural} of unknown model and memory size")
                }
                0 => format!("{gpus} × {} (memory size unknown)", gpu.model),
                memory => format!("{gpus} × {} of {memory} GB", gpu.model),
            },
        };
        if is_mixed {
            kind = format!("{kind} on {}", Architecture::of(node));
        }
        if spec.segment > 1 {
            kind += &match inventory.topology.as_str() {
                "" => " without `topology` in agent.toml".to_owned(),
                domain => format!(" in {domain}"),
            };
        }
        *kinds.entry(kind).or_default() += 1;
    }
    let kinds = kinds
        .iter()
        .map(|(kind, nodes)| format!("{nodes} with {kind}"));
    let labels = if labels.is_empty() {
        "no labels".to_owned()
    } else {
        format!(
            "labels: {}",
            first(labels.into_iter().map(str::to_owned), 4 * LISTED)
        )
    };
    format!("{}; {labels}", first(kinds, LISTED))
}

/// `2 cards offered as 1 × A100 MIG 3g.20gb of 21 GB + 4 × A100 of 43 GB`.
fn divided_kind(gpus: &[Gpu]) -> String {
    let mut counts: BTreeMap<(u64, &str), usize> = BTreeMap::new();
    for gpu in gpus {
        let kind = (hardware::memory_gb(gpu), gpu.model.as_str());
        *counts.entry(kind).or_default() += 1;
    }
    let parts = counts.iter().map(|((memory, model), count)| match memory {
        0 => format!("{count} × {model}"),
        memory => format!("{count} × {model} of {memory} GB"),
    });
    let cards = plural::count(gpu_sharing::cards(gpus) as u64, "card");
    format!(
        "{cards} offered as {}",
        parts.collect::<Vec<_>>().join(" + ")
    )
}

/// The first entries of a list, with commas between them.
fn first(entries: impl ExactSizeIterator<Item = String>, most: usize) -> String {
    let more = (entries.len() > most).then(|| "...".to_owned());
    entries
        .take(most)
        .chain(more)
        .collect::<Vec<_>>()
        .join(", ")
}
