//! Finds replacement nodes for running elastic jobs, which continue when they lose a node.

use std::collections::{BTreeMap, BTreeSet};

use prost_types::Timestamp;
use trainyard_shared::job::gpu_sharing::WantedGpus;
use trainyard_shared::job::hardware::Requirements;
use trainyard_store::v1::Replacement;

use crate::model::attempt::{is_vacant, may_take, replaceable};
use crate::model::capacity::{Part, Shape, count};
use crate::model::job::cluster_of;
use crate::model::{joins, time};
use crate::placement::nodes::cluster_size::ClusterSize;
use crate::placement::nodes::fit::FreeCapacity;
use crate::placement::nodes::selection::Selection;
use crate::placement::nodes::suspects::Suspects;
use crate::placement::nodes::team_nodes::TeamNodes;
use crate::placement::queue::reservations::claimed;
use crate::placement::run_time::ExpectedRunTime;
use crate::rules::admission::Admission;
use crate::state::State;
use crate::state::index::queue::QueueIndex;

/// A free node for each place that a running job does without, one for a job at a time. The place
/// of a lost node goes before jobs that wait, one that was never taken comes after them.
pub(super) fn replacements(
    state: &State,
    unresponsive: &BTreeSet<String>,
    leaving: &BTreeSet<String>,
    admission: &mut Admission,
    now: &Timestamp,
) -> Vec<Replacement> {
    let absent = |node: &str| unresponsive.contains(node) || leaving.contains(node);
    let mut rooms: BTreeMap<&str, FreeCapacity<'_>> = BTreeMap::new();
    let mut taken: BTreeSet<String> = BTreeSet::new();
    let mut found = Vec::new();
    for job in state
        .indexes
        .short
        .iter()
        .filter_map(|name| state.jobs.open(name))
    {
        let (Some(spec), Some(attempt)) = (job.spec.as_ref(), job.attempts.last()) else {
            continue;
        };
        let pauses = joins::pauses(job, now).into_iter();
        let Some(mut closed) = pauses.map(|(node, _)| node).collect::<Option<Vec<&str>>>() else {
            continue;
        };
        let one = Shape::new(Part::of(spec), 1);
        let cluster = cluster_of(job);
        closed.extend(joins::excluded(job));
        closed.extend(Suspects::new(state, cluster, now.seconds).closed(job));
        let room = rooms
            .entry(cluster)
            .or_insert_with(|| FreeCapacity::new(state, cluster, now, absent));
        let length = ExpectedRunTime::of(state, job, 0);
        let reserved = TeamNodes::new(state, cluster, now);
        let claimed = claimed(state, cluster);
        let places = replaceable(attempt);
        let requirements = Requirements::of(spec).on(state.architecture_of(attempt));
        let gpus = WantedGpus::of(spec);
        let lacking = room.without_usable_gpus(gpus);
        let suits = |node: &str| {
            state
                .nodes
                .get(node)
                .is_some_and(|it| requirements.allow(it))
        };
        // The GPUs of a lost node still count against the quotas, so only a vacancy needs more.
        let has_quota = admission.nodes_to_join(state, job, one.gpus(room.gpus_of_a_node())) > 0;
        let found_one = places
            .filter(|lost| !is_vacant(lost) || has_quota && !someone_waits(state, cluster))
            .find_map(|lost| {
                let allowed = |node: &str| {
                    may_take(attempt, &lost.node, node)
                        && !taken.contains(node)
                        && !closed.contains(&node)
                        && reserved.allows(&job.name, length.limit, node)
                        && suits(node)
                        && !lacking.contains(&node)
                        && !claimed.contains(node)
                };
                let node = room
                    .place(&job.name, &one, gpus, now.seconds, length, allowed)?
                    .into_iter()
                    .next()?;
                Some((lost, node))
            });
        if let Some((lost, node)) = found_one {
            admission.join(job, count(node.gpus.len().saturating_sub(lost.gpus.len())));
            taken.insert(node.node.clone());
            found.push(Replacement {
                job: job.name.clone(),
                uid: job.uid.clone(),
                attempt: attempt.number,
                lost: lost.node.clone(),
                node: Some(node),
            });
        }
    }
    found
}

/// When the next pause after a failure to join ends.
pub(super) fn next_change(state: &State, now: &Timestamp) -> Option<Timestamp> {
    let short = state.indexes.short.iter();
    let jobs = short.filter_map(|name| state.jobs.open(name));
    let pauses = jobs.flat_map(|job| joins::pauses(job, now));
    pauses.map(|(_, end)| end).min_by_key(time::key)
}

/// Whether a job of the cluster's queue could run some time.
fn someone_waits(state: &State, cluster: &str) -> bool {
    let Some(held) = state.clusters.get(cluster) else {
        return false;
    };
    let bounds = ClusterSize::of(state, held);
    if !state.indexes.incomplete.is_empty()
        || state.indexes.architectures.are_mixed()
        || state.indexes.selective.contains_key(cluster)
    {
        let selection = Selection::new(state, held);
        let queue = state.indexes.queues.get(cluster).into_iter().flatten();
        let mut specs = queue.filter_map(|(_, job)| job.model().spec.as_ref());
        return specs.any(|spec| !bounds.exclude(spec) && !selection.excludes(Some(spec)));
    }
    let queue_index = state.indexes.queue_indexes.get(cluster);
    let mut shapes = queue_index.into_iter().flat_map(QueueIndex::shapes);
    shapes.any(|(shape, _)| !bounds.excludes(shape))
}
