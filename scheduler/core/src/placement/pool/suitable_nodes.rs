//! Auto-scaling for jobs with hardware requirements: a cluster takes only nodes that its waiting jobs can use, and exchanges idle nodes
//! that are unsuitable.
//!
//! The deciding job is the first job with requirements that could get all of its nodes now. If that job still needs nodes, the cluster
//! takes nodes only for that job. Otherwise it takes nodes for the first waiting job and for any job that could get all of its nodes. The
//! cluster never takes a node that it would return, so nodes do not move back and forth.

use std::collections::BTreeMap;

use prost_types::Timestamp;
use trainyard_proto::store::v1::{NodeRelease, ReleaseCause};
use trainyard_proto::v1::{Cluster, JobSpec, Node, NodeDeallocationOption, PowerState};
use trainyard_shared::job::hardware::Requirements;

use crate::model::capacity::{self, Part, Shape, count, place};
use crate::model::job::cluster_of;
use crate::placement::nodes::cluster_size::ClusterSize;
use crate::placement::nodes::selection::Selection;
use crate::placement::pool::targets;
use crate::rules::admission::Admission;
use crate::rules::{node_reservations, scaling};
use crate::state::State;
use crate::state::jobs::shared_job::SharedJob;

/// Most different sets of requirements that a cluster takes nodes for at one time.
const MAX_GROUPS: usize = 64;

/// Which nodes a cluster takes now.
#[derive(Debug)]
pub(crate) struct SuitableNodes<'a> {
    state: &'a State,
    cluster: &'a Cluster,
    /// A node must meet one of these sets of requirements. Empty: any node will do.
    wanted: Vec<Requirements<'a>>,
    /// Nodes that the deciding job lacks and the pool has.
    lacking: u32,
}

impl<'a> SuitableNodes<'a> {
    pub(crate) fn of(state: &'a State, cluster: &'a Cluster, now: &Timestamp) -> Self {
        let mut intake = Self {
            state,
            cluster,
            wanted: Vec::new(),
            lacking: 0,
        };
        let indexes = &state.indexes;
        let is_any_node = !indexes.selective.contains_key(&cluster.name)
            && indexes.divided.is_empty()
            && indexes.incomplete.is_empty()
            && (indexes.without_slurm.is_empty()
                || indexes.without_slurm.len() == state.node_count());
        if scaling::auto(cluster).is_none() || is_any_node {
            return intake;
        }
        let (bounds, selection) = (
            ClusterSize::of(state, cluster),
            Selection::new(state, cluster),
        );
        let admission = Admission::new(state, now);
        let queue = state.indexes.queues.get(&cluster.name).into_iter();
        let queued = queue.flat_map(|queue| queue.values().take(targets::LOOK_AHEAD));
        let waiting = queued.map(SharedJob::model).filter_map(|job| {
            let spec = job.spec.as_ref()?;
            let gpus = capacity::gpus_of(spec, bounds.largest.gpus);
            let can_run = !bounds.exclude(spec) && !selection.excludes(Some(spec));
            (can_run && admission.admits(state, job, gpus).is_ok()).then_some((spec, true))
        });
        let short = state.indexes.short.iter();
        let elastic = short
            .filter_map(|name| state.jobs.open(name))
            .filter(|job| cluster_of(job) == cluster.name)
            .filter_map(|job| Some((job.spec.as_ref()?, false)));
        let mut groups = BTreeMap::new();
        let mut checked = BTreeMap::new();
        let mut any_node = false;
        // No earlier job with requirements could get all of its nodes now.
        let mut is_first = true;
        for (spec, is_queued) in waiting.chain(elastic) {
            let (group, _) = selection.group(Some(spec));
            if group == 0 {
                any_node = true;
                continue;
            }
            if groups.contains_key(&group) {
                continue;
            }
            if is_queued {
                let known = checked.entry((group, Shape::of(spec)));
                match *known.or_insert_with(|| lacking(state, cluster, spec, now)) {
                    Some(nodes) if is_first => {
                        (intake.lacking, is_first) = (nodes, false);
                        if nodes > 0 {
                            groups.clear();
                        }
                    }
                    None if groups.is_empty() => {}
                    // Parts of several gangs could fill the cluster, and none of them would be completed.
                    None => continue,
                    Some(_) => {}
                }
            }
            groups.insert(group, spec);
            if intake.lacking > 0 || groups.len() == MAX_GROUPS {
                break;
            }
        }
        if intake.lacking > 0 || !any_node {
            intake.wanted = groups.into_values().map(Requirements::of).collect();
        }
        intake
    }

    /// Whether the cluster may hold the node and has use for it.
    pub(crate) fn accepts(&self, node: &Node) -> bool {
        self.is_useful(node) && self.state.fit(self.cluster, node).is_ok()
    }

    fn is_useful(&self, node: &Node) -> bool {
        self.wanted.is_empty() || self.wanted.iter().any(|it| it.allow(node))
    }

    /// Idle nodes that go back to the pool so that the cluster can take useful ones within its `goal`.
    pub(crate) fn exchanges(&self, goal: u32, now: &Timestamp) -> Vec<NodeRelease> {
        let (state, cluster) = (self.state, self.cluster);
        if self.wanted.is_empty() || scaling::is_deleting(cluster) {
            return Vec::new();
        }
        let useless = state.staying(&cluster.name).filter(|node| {
            capacity::is_ready(node) && !state.is_busy(&node.name) && !self.is_useful(node)
        });
        let useless: Vec<&Node> = useless.collect();
        let held = count(state.node_counts(&cluster.name).0);
        let missing = match self.lacking {
            0 => targets::runnable(state, cluster, goal, &Admission::new(state, now))
                .saturating_sub(held - count(useless.len())),
            lacking => lacking,
        };
        let in_the_way = missing.saturating_sub(goal.saturating_sub(held));
        let option = NodeDeallocationOption::Waitforjobcompletion;
        let leaving = useless.into_iter().take(place(in_the_way));
        leaving
            .map(|node| scaling::release(node, cluster, option, ReleaseCause::Pooled))
            .collect()
    }
}

/// How many more suitable nodes a job needs than the cluster has; `None` if the pool does not have that many.
fn lacking(state: &State, cluster: &Cluster, spec: &JobSpec, now: &Timestamp) -> Option<u32> {
    let (requirements, part) = (Requirements::of(spec), Part::of(spec));
    let suits = |node: &&Node| {
        requirements.allow(node)
            && part.is_within(capacity::size(node))
            && !node_reservations::is_useless(state, cluster, node, now)
    };
    let held = state.staying(&cluster.name).filter(suits);
    let held = count(held.filter(|node| scaling::is_usable(node)).count());
    let lacking = capacity::fewest_nodes(spec).saturating_sub(held);
    let pool = state.indexes.pool.iter();
    let available = pool
        .filter_map(|name| state.nodes.get(name))
        .filter(|node| {
            let is_off = matches!(node.power_state(), PowerState::Off | PowerState::Waking);
            (capacity::is_ready(node) || is_off) && suits(node) && state.fit(cluster, node).is_ok()
        });
    (count(available.take(place(lacking)).count()) == lacking).then_some(lacking)
}

/// Counts the nodes that auto-scaling wants for each set of requirements, since free GPUs of unsuitable nodes do not help those jobs.
#[derive(Debug)]
pub(crate) struct Budgets<'a> {
    state: &'a State,
    cluster: &'a Cluster,
    pub(crate) selection: Selection<'a>,
    groups: BTreeMap<usize, Budget>,
}

/// The suitable nodes that are busy or already counted, and what is free of them.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    nodes: u32,
    /// The most suitable nodes that the cluster can have.
    pub(crate) most: u32,
    pub(crate) free_gpus: u32,
    pub(crate) free_cpus: u32,
}

impl<'a> Budgets<'a> {
    pub(crate) fn new(state: &'a State, cluster: &'a Cluster) -> Self {
        Self {
            state,
            cluster,
            selection: Selection::new(state, cluster),
            groups: BTreeMap::new(),
        }
    }

    /// `None` for a job without requirements.
    pub(crate) fn of(&mut self, spec: &JobSpec) -> Option<&mut Budget> {
        let supply = self.selection.supply(Some(spec))?;
        let (state, cluster) = (self.state, self.cluster);
        Some(self.groups.entry(supply.id).or_insert_with(|| {
            let requirements = Requirements::of(spec);
            let mut budget = Budget {
                most: supply.most(Part::default()),
                ..Budget::default()
            };
            let busy = state.staying(&cluster.name);
            for node in busy.filter(|node| state.is_busy(&node.name) && requirements.allow(node)) {
                let free = capacity::free(node, state.indexes.holdings.get(&node.name)).left();
                budget.nodes += 1;
                budget.free_gpus = budget.free_gpus.saturating_add(free.gpus);
                budget.free_cpus = budget.free_cpus.saturating_add(free.cpus);
            }
            budget
        }))
    }
}

impl Budget {
    /// Counts a job of `width` nodes whose size calls for `more` nodes. Returns how many more the cluster should want for it.
    pub(crate) fn take(&mut self, more: u32, width: u32) -> u32 {
        let more = more.max(width.saturating_sub(self.nodes));
        let more = more.min(self.most.saturating_sub(self.nodes));
        self.nodes += more;
        more
    }
}
