//! Which nodes of a cluster meet the hardware requirements of its jobs, and how many such nodes the
//! cluster can ever have.
//!
//! Requirements are hard: a job never uses another node, however long it waits. A job for which
//! there are too few suitable nodes blocks no one. Each set of requirements is evaluated once,
//! however many jobs have it.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;

use trainyard_proto::v1::{Cluster, JobSpec, Node, NodeSelector};
use trainyard_shared::job::gpu_sharing::WantedGpus;
use trainyard_shared::job::hardware::{
    Requirement, Requirements, agent_level, is_selective, lacking_gpus, least_gpu_memory_gb,
    takes_whole_nodes,
};

use crate::model::capacity::{self, Part, Shape, count};
use crate::model::gang::{Located, worst_first};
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
    /// Whether GPUs that are out of service count, and older agents.
    is_repaired: bool,
    /// The only nodes that the cluster can get. `None`: any that is available.
    offered: Option<&'a [&'a Node]>,
}

/// Least GPU memory, number of GPUs (where the cluster can have nodes with divided cards), and
/// whether all GPUs of a node are needed; the feature level of its agents; and whether the job
/// cannot use all nodes together.
type Need = (u32, Option<u32>, bool, u32, bool);

#[derive(Debug, Clone, Default)]
struct Known {
    supplies: BTreeMap<Need, HashMap<NodeSelector, Rc<Supply>>>,
    /// Whether the cluster can have nodes with divided cards.
    has_divided: Option<bool>,
    /// The same for nodes with GPUs that are out of service.
    has_incomplete: Option<bool>,
    count: usize,
}

/// The nodes for one set of requirements.
#[derive(Debug, Default)]
pub(crate) struct Supply {
    /// From 1; the same for jobs with the same requirements.
    pub(crate) id: usize,
    /// Places in the fleet of the nodes that do not meet them.
    unsuitable: Vec<usize>,
    /// Places in the fleet of the suitable nodes that stay, with their sizes.
    held: Vec<(usize, Part)>,
    /// Names of the suitable nodes that the cluster could get, with their sizes.
    obtainable: Vec<(String, Part)>,
    /// Whether the jobs cannot use just any suitable nodes together: see `model::gang`.
    pub(crate) is_constrained: bool,
    /// The results of [`Selection::most`].
    most: RefCell<BTreeMap<Shape, u32>>,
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
            offered: None,
        }
    }

    /// The same selection if the cluster can get only these nodes.
    pub(crate) fn with_offer(self, offered: Option<&'a [&'a Node]>) -> Self {
        Self { offered, ..self }
    }

    /// Whether the cluster will never have enough nodes that meet the job's requirements. False for
    /// a job without any.
    pub(crate) fn excludes(&self, spec: Option<&JobSpec>) -> bool {
        spec.zip(self.supply(spec)).is_some_and(|(spec, it)| {
            self.most(&it, Shape::of(spec)) < capacity::fewest_nodes(spec)
        })
    }

    /// How many of its nodes a job with requirements can ever have.
    pub(crate) fn most_nodes(&self, spec: &JobSpec) -> u32 {
        self.supply(Some(spec))
            .map_or(0, |it| self.most(&it, Shape::of(spec)))
    }

    fn most(&self, supply: &Supply, shape: Shape) -> u32 {
        let shape = shape.with_nodes(shape.nodes);
        *supply.most.borrow_mut().entry(shape).or_insert_with(|| {
            let held = supply
                .held
                .iter()
                .filter(|(_, size)| shape.part.is_within(*size));
            let held = held
                .filter_map(|(place, _)| Some((false, self.fleet_nodes.get(*place)?.location())));
            let mut nodes = shape.first_usable(held.clone());
            if count(nodes.len()) < shape.nodes {
                let others = supply
                    .obtainable
                    .iter()
                    .filter(|(_, size)| shape.part.is_within(*size));
                let others = others
                    .filter_map(|(name, _)| Some((true, self.state.nodes.get(name)?.location())));
                nodes = shape.cheapest(held.chain(others).collect(), worst_first);
            }
            let new = count(nodes.iter().filter(|(is_new, _)| *is_new).count());
            (count(nodes.len()) - new.saturating_sub(self.vacancies()))
                .min(scaling::ceiling(self.cluster))
        })
    }

    /// The most suitable nodes that the cluster can have at one time, for any number of jobs.
    pub(crate) fn total(&self, supply: &Supply) -> u32 {
        let more = count(supply.obtainable.len()).min(self.vacancies());
        (count(supply.held.len()) + more).min(scaling::ceiling(self.cluster))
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
    pub(crate) fn supply(&self, spec: Option<&JobSpec>) -> Option<Rc<Supply>> {
        let (spec, has_divided) = (spec?, self.has_divided());
        let gpus = has_divided.then(|| WantedGpus::of(spec));
        let needs_all = takes_whole_nodes(spec) && self.has_incomplete();
        let has_older = !self.is_repaired && !self.state.indexes.older_agents.is_empty();
        let agent_level = if has_older { agent_level(spec) } else { 0 };
        let needs_several = gpus.is_some_and(|it| it.is_several());
        let is_constrained =
            spec.segment > 1 || spec.node_count > 1 && self.state.indexes.architectures.are_mixed();
        if !(is_selective(spec) || needs_several || needs_all || agent_level > 0 || is_constrained)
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
            agent_level,
            is_constrained,
        );
        let supplies = known.supplies.entry(key).or_default();
        if let Some(supply) = supplies.get(selector) {
            return Some(Rc::clone(supply));
        }
        known.count += 1;
        let mut requirements = Requirements::of(spec).with_agent_level(agent_level);
        (requirements.0).retain(|it| needs_all || !matches!(it, Requirement::AllGpus));
        let supply = Rc::new(Supply {
            is_constrained,
            ..self.evaluate(&requirements, known.count)
        });
        supplies.insert(selector.clone(), Rc::clone(&supply));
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

    /// The same selection as if all GPUs were repaired, and all agents upgraded.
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
            ..Supply::default()
        };
        let suits_all = requirements.0.is_empty()
            && !self.is_repaired
            && self.state.indexes.divided.is_empty()
            && self.state.indexes.older_agents.is_empty();
        for (place, fleet_node) in self.fleet_nodes.iter().enumerate() {
            if suits_all && fleet_node.serves {
                supply.held.push((place, fleet_node.size));
                continue;
            }
            let node = self.state.nodes.get(&*fleet_node.name);
            let node = node.map(|node| self.counted(node));
            match node.filter(|node| requirements.allow(node)) {
                None => supply.unsuitable.push(place),
                Some(node) if node.leaving => {}
                Some(Cow::Owned(node)) => supply.held.push((place, capacity::size(&node))),
                Some(_) => supply.held.push((place, fleet_node.size)),
            }
        }
        let obtainable = self.obtainable().map(|node| self.counted(node));
        for node in obtainable.filter(|node| requirements.allow(node)) {
            supply
                .obtainable
                .push((node.name.clone(), capacity::size(&node)));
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
        let all = (self.offered.is_none() && self.vacancies() > 0).then(|| state.nodes.values());
        let offered = self.offered.into_iter().flatten().copied();
        let nodes = all.into_iter().flatten().chain(offered);
        nodes.filter(move |node| is_available(state, cluster, node))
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
