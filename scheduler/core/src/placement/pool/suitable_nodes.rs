//! Auto-scaling for jobs with hardware requirements: a cluster takes only nodes that its waiting
//! jobs can use, and exchanges idle nodes that are unsuitable.
//!
//! The deciding job is the first job with requirements that could get all of its nodes now. If that
//! job still needs nodes, the cluster takes nodes only for that job. Otherwise it takes nodes for
//! the first waiting job and for any job that could get all of its nodes. The cluster never takes a
//! node that it would return, so nodes do not move back and forth. If a gang cannot use just
//! any nodes together, nodes are chosen for it and treated as one of its requirements.

use std::collections::{BTreeMap, BTreeSet};

use prost_types::Timestamp;
use trainyard_proto::v1::{Cluster, JobSpec, Node, NodeDeallocationOption, PowerState};
use trainyard_shared::job::hardware::Requirements;
use trainyard_store::v1::{NodeRelease, ReleaseCause};

use crate::model::capacity::{self, Part, Shape, count, place};
use crate::model::gang::{Located, worst_first};
use crate::model::job::cluster_of;
use crate::placement::nodes::cluster_size::ClusterSize;
use crate::placement::nodes::selection::Selection;
use crate::placement::pool::targets;
use crate::rules::admission::Admission;
use crate::rules::admission::models::{ModelUsage, has_model};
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
    wanted: Vec<Wanted<'a>>,
    /// Nodes that the deciding job lacks and the pool has.
    lacking: u32,
    /// See [`forbidden_models`].
    forbidden: Vec<String>,
}

/// The nodes that one job can use.
#[derive(Debug)]
struct Wanted<'a> {
    requirements: Requirements<'a>,
    shape: Shape,
    /// The nodes that were chosen for it, in order of name. Empty: any suitable nodes.
    gang: Vec<&'a Node>,
    /// Whether those are all alike, so that any such node will do.
    is_uniform: bool,
}

impl<'a> Wanted<'a> {
    fn new(spec: &'a JobSpec, mut gang: Vec<&'a Node>) -> Self {
        let shape = Shape::of(spec);
        gang.sort_unstable_by_key(|node| &node.name);
        Self {
            requirements: Requirements::of(spec),
            shape,
            is_uniform: gang
                .windows(2)
                .all(|pair| shape.are_alike(pair[0], pair[1])),
            gang,
        }
    }

    fn has_gang(&self) -> bool {
        !self.gang.is_empty()
    }

    fn allow(&self, node: &Node) -> bool {
        self.requirements.allow(node)
            && match self.gang.first() {
                None => true,
                Some(first) if self.is_uniform => self.shape.are_alike(first, node),
                Some(_) => self
                    .gang
                    .binary_search_by_key(&&node.name, |own| &own.name)
                    .is_ok(),
            }
    }
}

/// The GPU models that quotas allow to none of the jobs for which a cluster scales.
fn forbidden_models(state: &State, cluster: &Cluster) -> Vec<String> {
    let usage = ModelUsage::idle(state);
    let queue = state.indexes.queues.get(&cluster.name);
    let Some(queue) = queue.filter(|_| !usage.is_empty() && scaling::auto(cluster).is_some())
    else {
        return Vec::new();
    };
    let gpus_of_a_node = state.largest_node(cluster).map_or(0, |node| node.gpus);
    let jobs = queue
        .values()
        .take(targets::LOOK_AHEAD)
        .map(SharedJob::model);
    let of_job = jobs.filter_map(|job| {
        let gpus = capacity::gpus_of(job.spec.as_ref()?, gpus_of_a_node);
        let exceeded = usage.exceeded(state, job, gpus, None).into_iter();
        Some(
            exceeded
                .map(|limit| limit.gpu_model)
                .collect::<BTreeSet<_>>(),
        )
    });
    of_job
        .reduce(|all, one| &all & &one)
        .into_iter()
        .flatten()
        .collect()
}

impl<'a> SuitableNodes<'a> {
    pub(crate) fn of(state: &'a State, cluster: &'a Cluster, now: &Timestamp) -> Self {
        let mut intake = Self {
            state,
            cluster,
            wanted: Vec::new(),
            lacking: 0,
            forbidden: forbidden_models(state, cluster),
        };
        let indexes = &state.indexes;
        let is_any_node = !indexes.selective.contains_key(&cluster.name)
            && indexes.divided.is_empty()
            && !indexes.architectures.are_mixed()
            && indexes.incomplete.is_empty()
            && [0, state.node_count()].contains(&indexes.older_agents.len());
        if scaling::auto(cluster).is_none() || is_any_node {
            return intake;
        }
        let (bounds, selection) = (
            ClusterSize::of(state, cluster),
            Selection::new(state, cluster),
        );
        let admission = Admission::new(state, now);
        let samples = admission.models.samples(state, cluster);
        let queue = state.indexes.queues.get(&cluster.name).into_iter();
        let queued = queue.flat_map(|queue| queue.values().take(targets::LOOK_AHEAD));
        let waiting = queued.map(SharedJob::model).filter_map(|job| {
            let spec = job.spec.as_ref()?;
            let gpus = capacity::gpus_of(spec, bounds.largest.gpus);
            let can_run = !bounds.exclude(spec) && !selection.excludes(Some(spec));
            let is_admitted = admission.admits(state, job, gpus).is_ok()
                && admission.models.first_open(state, job, gpus, &samples) != Some(None);
            (can_run && is_admitted).then_some((spec, None))
        });
        let short = state.indexes.short.iter();
        let elastic = short
            .filter_map(|name| state.jobs.open(name))
            .filter(|job| cluster_of(job) == cluster.name)
            .filter_map(|job| Some((job.spec.as_ref()?, Some(job.attempts.last()?))));
        let mut groups = BTreeMap::new();
        let mut checked = BTreeSet::new();
        let mut shapes = BTreeSet::new();
        let mut any_node = false;
        // No earlier job with requirements could get all of its nodes now.
        let mut is_first = true;
        for (spec, running) in waiting.chain(elastic) {
            let shape = Shape::of(spec);
            let Some(supply) = selection.supply(Some(spec)) else {
                // Nodes for a part of this job would be counted for an earlier gang that cannot
                // use them.
                let could_start = || {
                    let nodes = candidates(state, cluster, spec, now);
                    lacking(&nodes, &Wanted::new(spec, Vec::new())).is_some()
                };
                any_node = any_node
                    || running.is_some()
                    || !groups.values().any(Wanted::has_gang)
                    || shapes.insert(shape) && could_start();
                continue;
            };
            // No attempt continues without its first node.
            let first = running.and_then(|attempt| Some(&attempt.nodes.first()?.node));
            let group = (supply.id, supply.is_constrained.then_some((shape, first)));
            if groups.contains_key(&group) || running.is_none() && !checked.insert((group, shape)) {
                continue;
            }
            let nodes = candidates(state, cluster, spec, now);
            let gang = match first {
                _ if !supply.is_constrained => Vec::new(),
                Some(name) => Vec::from_iter(state.nodes.get(name)),
                None => choose_gang(state, cluster, shape, &nodes),
            };
            let wanted = Wanted::new(spec, gang);
            if running.is_none() {
                match lacking(&nodes, &wanted) {
                    Some(nodes) if is_first => {
                        (intake.lacking, is_first) = (nodes, false);
                        if nodes > 0 {
                            groups.clear();
                        }
                    }
                    None if groups.is_empty() => {}
                    // Parts of several gangs could fill the cluster, and none of them would be
                    // completed.
                    None => continue,
                    Some(_) => {}
                }
            }
            groups.insert(group, wanted);
            if intake.lacking > 0 || groups.len() == MAX_GROUPS {
                break;
            }
        }
        if intake.lacking > 0 || !any_node {
            intake.wanted = groups.into_values().collect();
        }
        intake
    }

    /// Whether the cluster may hold the node and has use for it.
    pub(crate) fn accepts(&self, node: &Node) -> bool {
        self.is_useful(node)
            && self.state.fit(self.cluster, node).is_ok()
            && !self.forbidden.iter().any(|model| has_model(node, model))
    }

    fn is_useful(&self, node: &Node) -> bool {
        self.wanted.is_empty() || self.wanted.iter().any(|it| it.allow(node))
    }

    /// Unsuitable idle nodes that go back to the pool, one for each suitable node that the cluster
    /// lacks. They would otherwise count towards its `goal`, its share and the size of a gang.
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
        let option = NodeDeallocationOption::Waitforjobcompletion;
        let leaving = useless.into_iter().take(place(missing));
        leaving
            .map(|node| scaling::release(node, cluster, option, ReleaseCause::Pooled))
            .collect()
    }
}

/// Where a node is that a cluster could use, the nearest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Held,
    Pool,
    /// On its way to the pool, or in another cluster that gives nodes back.
    Others,
}

/// The nodes that suit a job, among those that its cluster has or could get.
pub(super) fn candidates<'a>(
    state: &'a State,
    cluster: &'a Cluster,
    spec: &JobSpec,
    now: &Timestamp,
) -> Vec<(Source, &'a Node)> {
    let (requirements, part) = (Requirements::of(spec), Part::of(spec));
    let selection = Selection::new(state, cluster);
    let nodes = state.staying(&cluster.name).chain(selection.obtainable());
    let suitable = nodes.filter(|node| {
        requirements.allow(node)
            && part.is_within(capacity::size(node))
            && !node_reservations::is_useless(state, cluster, node, now)
    });
    let with_source = |node: &'a Node| {
        if node.cluster.is_empty() {
            let is_off = matches!(node.power_state(), PowerState::Off | PowerState::Waking);
            return (capacity::is_ready(node) || is_off).then_some((Source::Pool, node));
        }
        let is_held = node.cluster == cluster.name && !node.leaving;
        scaling::is_usable(node).then_some((
            if is_held {
                Source::Held
            } else {
                Source::Others
            },
            node,
        ))
    };
    suitable.filter_map(with_source).collect()
}

/// How many more suitable nodes a job needs than the cluster has; `None` if the pool does not have
/// that many.
fn lacking(nodes: &[(Source, &Node)], wanted: &Wanted<'_>) -> Option<u32> {
    let [held, pool] = [Source::Held, Source::Pool].map(|source| {
        count(
            nodes
                .iter()
                .filter(|(own, node)| *own == source && wanted.allow(node))
                .count(),
        )
    });
    let lacking = wanted.shape.fewest.saturating_sub(held);
    (pool >= lacking).then_some(lacking)
}

/// The nodes that the cluster collects for a queued gang; none if the gang has enough free nodes
/// already. Taking a chosen node, or returning another, must never change the choice.
fn choose_gang<'a>(
    state: &State,
    cluster: &Cluster,
    shape: Shape,
    nodes: &[(Source, &'a Node)],
) -> Vec<&'a Node> {
    let is_free = |node: &Node| {
        shape
            .part
            .is_in(capacity::free(node, state.indexes.holdings.get(&node.name)).left())
    };
    if shape.fits_on(
        nodes
            .iter()
            .copied()
            .filter(|(source, node)| *source == Source::Held && is_free(node)),
    ) {
        return Vec::new();
    }
    let busy = state
        .staying(&cluster.name)
        .filter(|node| state.is_busy(&node.name));
    let has_room = count(busy.count()).saturating_add(shape.fewest) <= scaling::ceiling(cluster);
    let costs = nodes.iter().map(|&(source, node)| {
        let cost = match source {
            Source::Held if is_free(node) || !has_room => 0,
            Source::Pool => 1,
            Source::Held => 2,
            Source::Others if node.leaving => 3,
            Source::Others
                if state
                    .clusters
                    .get(&node.cluster)
                    .is_some_and(scaling::is_low_priority) =>
            {
                4
            }
            Source::Others => 5 + u8::from(state.is_busy(&node.name)),
        };
        (cost, node)
    });
    let mut costs: Vec<(u8, &Node)> = costs.collect();
    costs.sort_unstable_by_key(|(_, node)| (node.location(), &node.name));
    shape
        .cheapest(costs, worst_first)
        .into_iter()
        .map(|(_, node)| node)
        .collect()
}

/// Counts the nodes that auto-scaling wants for each set of requirements, since free GPUs of
/// unsuitable nodes do not help those jobs.
#[derive(Debug)]
pub(crate) struct Budgets<'a> {
    state: &'a State,
    cluster: &'a Cluster,
    pub(crate) selection: Selection<'a>,
    groups: BTreeMap<(usize, u32), Budget>,
}

/// The suitable nodes that are busy or already counted, and what is free of them.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    nodes: u32,
    /// The most suitable nodes that the cluster can have.
    most: u32,
    pub(crate) free_gpus: u32,
    pub(crate) free_cpus: u32,
}

impl<'a> Budgets<'a> {
    pub(crate) fn new(
        state: &'a State,
        cluster: &'a Cluster,
        offered: Option<&'a [&'a Node]>,
    ) -> Self {
        Self {
            state,
            cluster,
            selection: Selection::new(state, cluster).with_offer(offered),
            groups: BTreeMap::new(),
        }
    }

    /// `None` for a job without requirements.
    pub(crate) fn of(&mut self, spec: &JobSpec) -> Option<&mut Budget> {
        let supply = self.selection.supply(Some(spec))?;
        let (state, cluster) = (self.state, self.cluster);
        Some(
            self.groups
                .entry((supply.id, spec.segment))
                .or_insert_with(|| {
                    let requirements = Requirements::of(spec);
                    let mut budget = Budget {
                        most: self.selection.total(&supply),
                        ..Budget::default()
                    };
                    let busy = state.staying(&cluster.name);
                    let mut busy: Vec<&Node> = busy
                        .filter(|node| state.is_busy(&node.name) && requirements.allow(node))
                        .collect();
                    if supply.is_constrained {
                        // Free GPUs add up only on nodes that the job can use together.
                        busy = Shape::of(spec).with_nodes(u32::MAX).all_usable(busy);
                    }
                    for node in busy {
                        let free =
                            capacity::free(node, state.indexes.holdings.get(&node.name)).left();
                        budget.nodes += 1;
                        budget.free_gpus = budget.free_gpus.saturating_add(free.gpus);
                        budget.free_cpus = budget.free_cpus.saturating_add(free.cpus);
                    }
                    budget
                }),
        )
    }
}

impl Budget {
    /// Counts a job of `width` nodes whose size calls for `more` nodes. Returns how many more the
    /// cluster should want for it.
    pub(crate) fn take(&mut self, more: u32, width: u32) -> u32 {
        let more = more.max(width.saturating_sub(self.nodes));
        let more = more.min(self.most.saturating_sub(self.nodes));
        self.nodes += more;
        more
    }
}
