//! Auto-scaling for jobs with hardware requirements: a cluster takes only nodes that its waiting
//! jobs can use, and exchanges idle nodes that are unsuitable.
//!
//! The deciding job is the first job with requirements that could get all of its nodes now. If that
//! job still needs nodes, the cluster takes nodes only for that job. Otherwise it takes nodes for
//! the first waiting job and for any job that could get all of its nodes. The cluster never takes a
//! node that it would return, so nodes do not move back and forth. Where nodes differ in
//! architecture, one architecture is chosen for each gang and treated as one of its requirements.

use std::collections::BTreeMap;

use prost_types::Timestamp;
use trainyard_proto::v1::{Cluster, JobSpec, Node, NodeDeallocationOption, PowerState};
use trainyard_shared::job::architecture::Architecture;
use trainyard_shared::job::hardware::Requirements;
use trainyard_store::v1::{NodeRelease, ReleaseCause};

use crate::model::capacity::{self, Part, Shape, count, place};
use crate::model::job::cluster_of;
use crate::placement::nodes::cluster_size::ClusterSize;
use crate::placement::nodes::selection::{Selection, Supply};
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
            && !indexes.architectures.are_mixed()
            && indexes.incomplete.is_empty()
            && [&indexes.without_slurm, &indexes.without_contexts]
                .iter()
                .all(|lacking| lacking.is_empty() || lacking.len() == state.node_count());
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
            (can_run && admission.admits(state, job, gpus).is_ok()).then_some((spec, None))
        });
        let short = state.indexes.short.iter();
        let elastic = short
            .filter_map(|name| state.jobs.open(name))
            .filter(|job| cluster_of(job) == cluster.name)
            .filter_map(|job| Some((job.spec.as_ref()?, Some(job.attempts.last()?))));
        let mut groups = BTreeMap::new();
        let mut checked = BTreeMap::new();
        let mut architectures = BTreeMap::new();
        let mut any_node = false;
        // No earlier job with requirements could get all of its nodes now.
        let mut is_first = true;
        for (spec, running) in waiting.chain(elastic) {
            let Some(supply) = selection.supply(Some(spec)) else {
                any_node = true;
                continue;
            };
            let architecture = match running {
                _ if !supply.could_mix => None,
                Some(attempt) => state.architecture_of(attempt),
                None => *architectures
                    .entry((supply.id, Shape::of(spec)))
                    .or_insert_with(|| gang_architecture(state, cluster, spec, &supply, now)),
            };
            let group = (supply.id, architecture);
            if groups.contains_key(&group) {
                continue;
            }
            if running.is_none() {
                let known = checked.entry((group, Shape::of(spec)));
                match *known.or_insert_with(|| lacking(state, cluster, spec, architecture, now)) {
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
            groups.insert(group, spec);
            if intake.lacking > 0 || groups.len() == MAX_GROUPS {
                break;
            }
        }
        if intake.lacking > 0 || !any_node {
            intake.wanted = groups
                .into_iter()
                .map(|((_, architecture), spec)| Requirements::of(spec).on(architecture))
                .collect();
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

    /// Idle nodes that go back to the pool so that the cluster can take useful ones within its
    /// `goal`.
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

/// The nodes that suit a job: those of the cluster, and those that it could take from the pool.
fn candidates<'a>(
    state: &'a State,
    cluster: &'a Cluster,
    requirements: &'a Requirements<'a>,
    part: Part,
    now: &'a Timestamp,
) -> (
    impl Iterator<Item = &'a Node>,
    impl Iterator<Item = &'a Node>,
) {
    let suits = move |node: &&Node| {
        requirements.allow(node)
            && part.is_within(capacity::size(node))
            && !node_reservations::is_useless(state, cluster, node, now)
    };
    let held = state.staying(&cluster.name).filter(suits);
    let pool = state.indexes.pool.iter();
    let available = pool
        .filter_map(move |name| state.nodes.get(name))
        .filter(move |node| {
            let is_off = matches!(node.power_state(), PowerState::Off | PowerState::Waking);
            (capacity::is_ready(node) || is_off) && suits(node) && state.fit(cluster, node).is_ok()
        });
    (held.filter(|node| scaling::is_usable(node)), available)
}

/// How many more suitable nodes a job needs than the cluster has; `None` if the pool does not have
/// that many.
fn lacking(
    state: &State,
    cluster: &Cluster,
    spec: &JobSpec,
    architecture: Option<Architecture>,
    now: &Timestamp,
) -> Option<u32> {
    let requirements = Requirements::of(spec).on(architecture);
    let (held, available) = candidates(state, cluster, &requirements, Part::of(spec), now);
    let lacking = capacity::fewest_nodes(spec).saturating_sub(count(held.count()));
    (count(available.take(place(lacking)).count()) == lacking).then_some(lacking)
}

/// The architecture whose nodes the cluster collects for a queued gang; `None`: the gang has enough
/// free nodes already. Taking a node of the chosen architecture, or returning one of another, must
/// never change the choice.
fn gang_architecture(
    state: &State,
    cluster: &Cluster,
    spec: &JobSpec,
    supply: &Supply,
    now: &Timestamp,
) -> Option<Architecture> {
    let (requirements, shape) = (Requirements::of(spec), Shape::of(spec));
    let (held, pool) = candidates(state, cluster, &requirements, shape.part, now);
    let (held, pool): (Vec<&Node>, Vec<&Node>) = (held.collect(), pool.collect());
    let mut free = held.clone();
    free.retain(|node| {
        shape
            .part
            .is_in(capacity::free(node, state.indexes.holdings.get(&node.name)).left())
    });
    if Architecture::has_alike(free.iter().copied().map(Architecture::of), shape.fewest) {
        return None;
    }
    let busy = state
        .staying(&cluster.name)
        .filter(|node| state.is_busy(&node.name));
    let has_room = count(busy.count()).saturating_add(shape.fewest) <= scaling::ceiling(cluster);
    Some(Architecture::best_by(|architecture| {
        let [held, free, pool] =
            [&held, &free, &pool].map(|nodes| count(architecture.count_in(nodes)));
        let starts_now = has_room && free + pool >= shape.fewest;
        let is_possible = supply.most_of(shape.part, Some(architecture)) >= shape.fewest;
        (
            is_possible,
            starts_now,
            (held + pool).min(shape.nodes),
            held,
        )
    }))
}

/// Counts the nodes that auto-scaling wants for each set of requirements, since free GPUs of
/// unsuitable nodes do not help those jobs.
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
    most: u32,
    /// The most of them that one job can have.
    pub(crate) widest: u32,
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
                most: supply.most_of(Part::default(), None),
                widest: supply.most(Part::default()),
                ..Budget::default()
            };
            let busy = state.staying(&cluster.name);
            let mut busy: Vec<&Node> = busy
                .filter(|node| state.is_busy(&node.name) && requirements.allow(node))
                .collect();
            if supply.could_mix {
                // Free GPUs of different architectures do not add up for a gang.
                let common = Architecture::best_by(|architecture| architecture.count_in(&busy));
                busy.retain(|node| Architecture::of(node) == common);
            }
            for node in busy {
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
    /// Counts a job of `width` nodes whose size calls for `more` nodes. Returns how many more the
    /// cluster should want for it.
    pub(crate) fn take(&mut self, more: u32, width: u32) -> u32 {
        let more = more.max(width.saturating_sub(self.nodes));
        let more = more.min(self.most.saturating_sub(self.nodes));
        self.nodes += more;
        more
    }
}
