//! Whether the jobs of a set fit on the site at the same time once nothing else runs, and the order
//! in which they choose their nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use prost_types::Timestamp;
use trainyard_proto::v1::{Cluster, Job, Node, PowerState};
use trainyard_shared::job::gpu_sharing::WantedGpus;
use trainyard_shared::job::hardware::{Requirements, is_selective};

use crate::model::capacity::{self, Free, Part, Shape, place};
use crate::model::job::clusters_of;
use crate::model::sets::runs_only_steps;
use crate::placement::nodes::selection::Selection;
use crate::rules::{node_reservations, scaling};
use crate::state::State;

/// Orders that are tried for one set.
const ORDERS: usize = 4;

/// The cluster in which a job of a set runs if each job takes its `choice`-th, or else its last.
pub(crate) fn cluster_at(job: &Job, choice: usize) -> &str {
    clusters_of(job).take(choice + 1).last().unwrap_or_default()
}

/// The choices of clusters, in order of preference.
pub(crate) fn choices<'a>(jobs: impl Iterator<Item = &'a Job>) -> std::ops::Range<usize> {
    0..jobs.map(|job| clusters_of(job).count()).max().unwrap_or(0)
}

/// Jobs with requirements choose first, and then the larger ones.
pub(crate) fn difficulty(job: &Job) -> Reverse<Option<(bool, Part)>> {
    Reverse(
        job.spec
            .as_ref()
            .map(|spec| (is_selective(spec), Part::of(spec))),
    )
}

/// Calls `place` with the jobs in one order after another. It returns the position of the job that
/// did not fit, which then chooses first.
pub(crate) fn arrange<J, T>(
    jobs: &mut [J],
    mut place: impl FnMut(&[J]) -> Result<T, usize>,
) -> Option<T> {
    for _ in 0..ORDERS.min(jobs.len()) {
        match place(jobs) {
            Ok(placed) => return Some(placed),
            Err(0) => return None,
            Err(position) => jobs.get_mut(..=position)?.rotate_right(1),
        }
    }
    None
}

/// The first choice of clusters in which the jobs fit together on the nodes that `counts` accepts.
pub(crate) fn first_choice(
    state: &State,
    jobs: &[&Job],
    counts: impl Fn(&Node) -> bool,
) -> Option<usize> {
    let mut jobs = jobs.to_vec();
    jobs.sort_by_key(|job| difficulty(job));
    let mut nodes = BTreeMap::new();
    for name in jobs.iter().flat_map(|job| clusters_of(job)) {
        nodes.entry(name).or_insert_with(|| {
            let Some(cluster) = state.clusters.get(name) else {
                return (Vec::new(), 0);
            };
            let selection = Selection::new(state, cluster);
            let all = state.staying(name).chain(selection.obtainable());
            let mut all: Vec<&Node> = all.filter(|node| counts(node)).collect();
            // A cluster of a fixed size keeps its nodes. Otherwise the smallest that suffices.
            all.sort_by_cached_key(|node| {
                (
                    node.cluster != name && scaling::auto(cluster).is_none(),
                    capacity::size(node),
                )
            });
            (all, place(scaling::ceiling(cluster)))
        });
    }
    choices(jobs.iter().copied())
        .find(|choice| arrange(&mut jobs, |jobs| pack(jobs, *choice, &nodes, false)).is_some())
}

/// The first of these nodes on which those of the jobs that run in `cluster` fit together. The
/// components of a heterogeneous job get different nodes if there are enough.
pub(crate) fn nodes_in<'a>(
    cluster: &Cluster,
    (jobs, choice): (&[&Job], usize),
    nodes: &[&'a Node],
) -> Option<Vec<&'a Node>> {
    let is_heterogeneous = jobs.iter().any(|job| runs_only_steps(job));
    let mut jobs = jobs.to_vec();
    jobs.retain(|job| cluster_at(job, choice) == cluster.name);
    jobs.sort_by_key(|job| difficulty(job));
    let nodes = BTreeMap::from([(&*cluster.name, (nodes, place(scaling::ceiling(cluster))))]);
    let packed = |apart| arrange(&mut jobs.clone(), |jobs| pack(jobs, choice, &nodes, apart));
    let apart = is_heterogeneous.then(|| packed(true)).flatten();
    apart.or_else(|| packed(false))
}

/// The nodes that the jobs use. `nodes`: those that each cluster has or could get, and how many it
/// can hold. With `apart`, no two jobs share a node.
fn pack<'a, Nodes: AsRef<[&'a Node]>>(
    jobs: &[&Job],
    choice: usize,
    nodes: &BTreeMap<&str, (Nodes, usize)>,
    apart: bool,
) -> Result<Vec<&'a Node>, usize> {
    let mut used: BTreeMap<&str, (&str, &Node, Free)> = BTreeMap::new();
    for (position, job) in jobs.iter().enumerate() {
        let (spec, cluster) = (job.spec.as_ref().ok_or(position)?, cluster_at(job, choice));
        let (all, ceiling) = nodes.get(cluster).ok_or(position)?;
        let (shape, requirements) = (Shape::of(spec), Requirements::of(spec));
        let own = used.values().filter(|(owner, ..)| *owner == cluster);
        let shared = own.filter(|(.., free)| !apart && capacity::has(shape.part, free));
        let unused = all.as_ref().iter().copied().filter(|node| {
            !used.contains_key(&*node.name) && shape.part.is_within(capacity::size(node))
        });
        let candidates = shared.map(|(_, node, _)| *node).chain(unused);
        let chosen = shape.first_usable(candidates.filter(|node| requirements.allow(node)));
        for node in chosen.get(..place(shape.fewest)).ok_or(position)? {
            let (.., free) = (used.entry(&node.name))
                .or_insert_with(|| (cluster, node, capacity::free(node, None)));
            capacity::take(shape.part, WantedGpus::of(spec), node, free);
        }
        if used
            .values()
            .filter(|(owner, ..)| *owner == cluster)
            .count()
            > *ceiling
        {
            return Err(position);
        }
    }
    Ok(used.into_values().map(|(_, node, _)| node).collect())
}

/// The first choice of clusters in which the jobs can start without an administrator.
pub(crate) fn usable_choice(state: &State, jobs: &[&Job], now: &Timestamp) -> Option<usize> {
    first_choice(state, jobs, |node| {
        (scaling::is_usable(node) || node.power_state() == PowerState::Off)
            && !node_reservations::is_in_maintenance(node, now)
    })
}

/// False if the job starts with other jobs, and there is no such choice for them.
pub(crate) fn could_start(state: &State, job: &Job, now: &Timestamp) -> bool {
    state.indexes.sets.starting_with(job).is_none_or(|jobs| {
        let jobs: Vec<&Job> = jobs.values().map(|job| job.model()).collect();
        usable_choice(state, &jobs, now).is_some()
    })
}
