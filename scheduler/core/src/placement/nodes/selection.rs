//! Which nodes of a cluster meet the hardware requirements of its jobs, and how many such nodes the
//! cluster can ever have.
//!
//! Requirements are hard: a job never uses another node, however long it waits. A job for which
//! there are too few suitable nodes blocks no one. Each set of requirements is evaluated once,
//! however many jobs have it.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use trainyard_proto::v1::{Cluster, JobSpec, Node, NodeSelector};
use trainyard_shared::job::architecture::Architecture;
use trainyard_shared::job::gpu_sharing::WantedGpus;
use trainyard_shared::job::hardware::{
    Requirement, Requirements, is_selective, lacking_gpus, least_gpu_memory_gb,
    needs_context_agent, takes_whole_nodes,
};

use crate::model::capacity::{self, Part, count};
use crate::rules::scaling;
use crate::state::State;
use crate::state::index::fleet::{Fleet, FleetNode};

/// Evaluates hardware requirements against the nodes of one cluster.
#[derive(Debug, Clone)]
pub(crate) struct Selection<'a> {
    state: &'a State,
    cluster: &'a Cluster,
    fleet_nodes: &'a [FleetNode],
    known: RefCell<Known>,
    /// Whether GPUs that are out of service count.
    is_repaired: bool,
}

/// Least GPU memory, number of GPUs (where the cluster can have nodes with divided cards), and
/// whether all GPUs of a node are needed; and whether the job rules out older agents, and whether
/// it could mix architectures.
type Need = (u32, Option<u32>, bool, [bool; 2], bool);

/// Numbers of nodes by size and architecture.
type Sizes = BTreeMap<(Part, Architecture), u32>;

#[derive(Debug, Clone, Default)]
struct Known {
    supplies: BTreeMap<Need, HashMap<NodeSelector, Arc<Supply>>>,
    /// Whether the cluster can have nodes with divided cards.
    has_divided: Option<bool>,
    /// The same for nodes with GPUs that are out of service.
    has_incomplete: Option<bool>,
    /// Whether it can have nodes of several architectures.
    is_mixed: Option<bool>,
    count: usize,
}

/// The nodes for one set of requirements.
#[derive(Debug, Default)]
pub(crate) struct Supply {
    /// From 1; the same for jobs with the same requirements.
    pub(crate) id: usize,
    /// Places in the fleet of the nodes that do not meet them.
    unsuitable: Vec<usize>,
    /// Suitable nodes of the cluster, by size.
    held: Sizes,
    /// Suitable nodes that it could get, by size.
    obtainable: Sizes,
    /// Whether the jobs are gangs, and the cluster can have several architectures.
    pub(crate) could_mix: bool,
    vacancies: u32,
    ceiling: u32,
}

impl Supply {
    /// The most nodes with room for such a part that one job can have.
    pub(crate) fn most(&self, part: Part) -> u32 {
        if !self.could_mix {
            return self.most_of(part, None);
        }
        let each = Architecture::ALL.map(|architecture| self.most_of(part, Some(architecture)));
        each.into_iter().max().unwrap_or(0)
    }

    /// The most nodes with room for such a part that the cluster can have at one time. `None`: of
    /// any architecture.
    pub(crate) fn most_of(&self, part: Part, architecture: Option<Architecture>) -> u32 {
        let large_enough = |sizes: &Sizes| -> u32 {
            let fitting = sizes.iter().filter(|((size, own), _)| {
                part.is_within(*size) && architecture.is_none_or(|wanted| wanted == *own)
            });
            fitting.map(|(_, nodes)| nodes).sum()
        };
        let more = large_enough(&self.obtainable).min(self.vacancies);
        (large_enough(&self.held) + more).min(self.ceiling)
    }
}

impl<'a> Selection<'a> {
    pub(crate) fn new(state: &'a State, cluster: &'a Cluster) -> Self {
        let fleet = state.indexes.fleets.get(&cluster.name);
        Self {
            state,
            cluster,
            fleet_nodes: fleet.map_or(&[][..], Fleet::fleet_nodes),
            known: RefCell::default(),
            is_repaired: false,
        }
    }

    /// Whether the cluster will never have enough nodes that meet the job's requirements. False for
    /// a job without any.
    pub(crate) fn excludes(&self, spec: Option<&JobSpec>) -> bool {
        spec.zip(self.supply(spec))
            .is_some_and(|(spec, it)| it.most(Part::of(spec)) < capacity::fewest_nodes(spec))
    }

    /// The most nodes for a job with requirements that the cluster can have at one time.
    pub(crate) fn most_nodes(&self, spec: &JobSpec) -> u32 {
        self.supply(Some(spec))
            .map_or(0, |it| it.most(Part::of(spec)))
    }

    /// The nodes of the cluster that do not meet the job's requirements, in order of name.
    pub(crate) fn unsuitable(&self, spec: Option<&JobSpec>) -> Vec<&'a str> {
        let supply = self.supply(spec);
        let places = supply.iter().flat_map(|it| &it.unsuitable);
        let nodes = places.filter_map(|place| self.fleet_nodes.get(*place));
        nodes.map(|node| &*node.name).collect()
    }

    /// A number that jobs with the same requirements share (0 without any), and how many nodes are
    /// unsuitable for them.
    pub(crate) fn group(&self, spec: Option<&JobSpec>) -> (usize, usize) {
        let supply = self.supply(spec);
        supply.map_or((0, 0), |it| (it.id, it.unsuitable.len()))
    }

    /// `None` for a job without requirements.
    pub(crate) fn supply(&self, spec: Option<&JobSpec>) -> Option<Arc<Supply>> {
        let (spec, has_divided) = (spec?, self.has_divided());
        let gpus = has_divided.then(|| WantedGpus::of(spec));
        let needs_all = takes_whole_nodes(spec) && self.has_incomplete();
        let needs_slurm =
            spec.slurm_settings.is_some() && !self.state.indexes.without_slurm.is_empty();
        let needs_context =
            needs_context_agent(spec) && !self.state.indexes.without_contexts.is_empty();
        let needs_several = gpus.is_some_and(|it| it.is_several());
        let could_mix = spec.node_count > 1 && self.is_mixed();
        if !(is_selective(spec)
            || needs_several
            || needs_all
            || needs_slurm
            || needs_context
            || could_mix)
        {
            return None;
        }
        let none = NodeSelector::default();
        let selector = spec.node_selector.as_deref().unwrap_or(&none);
        let known = &mut *self.known.borrow_mut();
        let key = (
            least_gpu_memory_gb(spec),
            gpus.and_then(|it| it.count),
            needs_all,
            [needs_slurm, needs_context],
            could_mix,
        );
        let supplies = known.supplies.entry(key).or_default();
        if let Some(supply) = supplies.get(selector) {
            return Some(Arc::clone(supply));
        }
        known.count += 1;
        let mut requirements = Requirements::of(spec);
        (requirements.0).retain(|it| needs_all || !matches!(it, Requirement::AllGpus));
        let supply = Arc::new(Supply {
            could_mix,
            ..self.evaluate(&requirements, known.count)
        });
        supplies.insert(selector.clone(), Arc::clone(&supply));
        Some(supply)
    }

    /// Whether the cluster has or could get a node with MIG instances or replicas. Asking for
    /// several GPUs is then a requirement.
    fn has_divided(&self) -> bool {
        let (state, cluster) = (self.state, self.cluster);
        let can_have = || {
            let mut nodes = (state.indexes.divided.iter()).filter_map(|name| state.nodes.get(name));
            nodes.any(|node| node.cluster == cluster.name || self.can_get(node))
        };
        !state.indexes.divided.is_empty()
            && *self
                .known
                .borrow_mut()
                .has_divided
                .get_or_insert_with(can_have)
    }

    /// Whether the cluster has or could get a node with GPUs that are out of service. Taking whole
    /// nodes is then a requirement.
    pub(crate) fn has_incomplete(&self) -> bool {
        let (state, cluster) = (self.state, self.cluster);
        let can_have = || {
            let mut nodes =
                (state.indexes.incomplete.iter()).filter_map(|name| state.nodes.get(name));
            nodes.any(|node| node.cluster == cluster.name || self.can_get(node))
        };
        !state.indexes.incomplete.is_empty()
            && *self
                .known
                .borrow_mut()
                .has_incomplete
                .get_or_insert_with(can_have)
    }

    /// Whether the cluster has or could get nodes of several architectures. Having several nodes is
    /// then a requirement.
    fn is_mixed(&self) -> bool {
        let can_have = || {
            let held = self.fleet_nodes.iter().map(|node| node.architecture);
            Architecture::are_mixed(held.chain(self.obtainable().map(Architecture::of)))
        };
        self.state.indexes.architectures.are_mixed()
            && *self
                .known
                .borrow_mut()
                .is_mixed
                .get_or_insert_with(can_have)
    }

    /// The same selection as if all GPUs were repaired.
    pub(crate) fn after_repairs(self) -> Self {
        self.known.borrow_mut().has_incomplete = Some(false);
        Self {
            is_repaired: true,
            ..self
        }
    }

    /// The node with the GPUs that count.
    fn counted(&self, node: &'a Node) -> Cow<'a, Node> {
        let mut counted = Cow::Borrowed(node);
        let lacking = lacking_gpus(node).filter(|_| self.is_repaired);
        for gpu in lacking.filter_map(|withheld| withheld.gpu.clone()) {
            let inventory = counted.to_mut().inventory.get_or_insert_default();
            inventory.gpus.push(gpu);
        }
        counted
    }

    fn evaluate(&self, requirements: &Requirements<'_>, id: usize) -> Supply {
        let mut supply = Supply {
            id,
            vacancies: self.vacancies(),
            ceiling: scaling::ceiling(self.cluster),
            ..Supply::default()
        };
        for (place, fleet_node) in self.fleet_nodes.iter().enumerate() {
            let node = self.state.nodes.get(&*fleet_node.name);
            let node = node.map(|node| self.counted(node));
            match node.filter(|node| requirements.allow(node)) {
                None => supply.unsuitable.push(place),
                Some(node) if node.leaving => {}
                Some(Cow::Owned(node)) => {
                    *supply
                        .held
                        .entry((capacity::size(&node), fleet_node.architecture))
                        .or_default() += 1
                }
                Some(_) => {
                    *supply
                        .held
                        .entry((fleet_node.size, fleet_node.architecture))
                        .or_default() += 1
                }
            }
        }
        let obtainable = self.obtainable().map(|node| self.counted(node));
        for node in obtainable.filter(|node| requirements.allow(node)) {
            *supply
                .obtainable
                .entry((capacity::size(&node), Architecture::of(&node)))
                .or_default() += 1;
        }
        supply
    }

    /// How many more nodes the cluster can take. An auto-scaling cluster can also exchange those
    /// that it has.
    fn vacancies(&self) -> u32 {
        let ceiling = scaling::ceiling(self.cluster);
        match scaling::auto(self.cluster) {
            Some(_) => ceiling,
            None => ceiling.saturating_sub(count(self.state.node_counts(&self.cluster.name).0)),
        }
    }

    /// Nodes that the cluster could get without an administrator: from the pool, or from clusters
    /// that give nodes back.
    pub(crate) fn obtainable(&self) -> impl Iterator<Item = &'a Node> {
        let (state, cluster) = (self.state, self.cluster);
        let nodes = (self.vacancies() > 0).then(|| state.nodes.values());
        (nodes.into_iter().flatten()).filter(move |node| is_available(state, cluster, node))
    }

    fn can_get(&self, node: &Node) -> bool {
        is_available(self.state, self.cluster, node) && self.vacancies() > 0
    }
}

fn is_available(state: &State, cluster: &Cluster, node: &Node) -> bool {
    let gives_back = |holder: &Cluster| {
        holder.name != cluster.name
            && (scaling::auto(holder).is_some() || scaling::is_low_priority(holder))
    };
    (node.leaving || state.clusters.get(&node.cluster).is_none_or(gives_back))
        && node.deletion_time.is_none()
        && state.fit(cluster, node).is_ok()
}
