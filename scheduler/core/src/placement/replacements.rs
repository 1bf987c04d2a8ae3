//! Finds replacement nodes for running elastic jobs, which continue when they lose a node.

use std::collections::{BTreeMap, BTreeSet};

use prost_types::Timestamp;
use trainyard_proto::v1::{AttemptNode, Job};
use trainyard_shared::job::gpu_sharing::WantedGpus;
use trainyard_shared::job::hardware::Requirements;
use trainyard_store::v1::Replacement;

use crate::model::attempt::{is_vacant, may_take, replaceable};
use crate::model::capacity::{Part, Shape};
use crate::model::job::{charged_on, cluster_of};
use crate::model::{joins, time};
use crate::placement::nodes::cluster_size::ClusterSize;
use crate::placement::nodes::fit::FreeCapacity;
use crate::placement::nodes::selection::Selection;
use crate::placement::nodes::suspects::quarantines;
use crate::placement::nodes::team_nodes::TeamNodes;
use crate::placement::queue::quota_claims::admission;
use crate::placement::queue::reservations::claimed;
use crate::placement::run_time::ExpectedRunTime;
use crate::rules::admission::Admission;
use crate::rules::admission::models::has_model;
use crate::state::State;
use crate::state::index::queue::QueueIndex;

/// Why a running elastic job gets no further node now.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Obstacle<'a> {
    /// Its nodes are still preparing, or one has finished.
    NotRunning,
    /// Several nodes could not join. No node is tried until this time.
    Pause(Timestamp),
    Quota,
    /// Queued jobs come before a position that never had a node.
    Queue,
    /// No suitable node is free. These nodes were not considered, because they could not join.
    NoNode(Vec<&'a str>),
}

/// The search for nodes in one plan.
struct Search<'a, F> {
    state: &'a State,
    now: &'a Timestamp,
    absent: F,
    rooms: BTreeMap<&'a str, FreeCapacity<'a>>,
    taken: BTreeSet<String>,
}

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
    let mut search = Search::new(state, absent, now);
    let short = state.indexes.short.iter();
    let jobs = short.filter_map(|name| state.jobs.open(name));
    jobs.filter_map(|job| search.find(job, admission).ok())
        .collect()
}

/// What a plan finds for this job. `None`: it has all its nodes, or is about to get one.
pub(crate) fn obstacle<'a>(
    state: &'a State,
    job: &str,
    unresponsive: &BTreeSet<String>,
    now: &'a Timestamp,
) -> Option<Obstacle<'a>> {
    let job = state.jobs.open(state.indexes.short.get(job)?)?;
    let absent = |node: &str| unresponsive.contains(node);
    let mut admission = admission(state, absent, now);
    Search::new(state, absent, now)
        .find(job, &mut admission)
        .err()
}

impl<'a, F: Fn(&str) -> bool + Copy> Search<'a, F> {
    fn new(state: &'a State, absent: F, now: &'a Timestamp) -> Self {
        Self {
            state,
            now,
            absent,
            rooms: BTreeMap::new(),
            taken: BTreeSet::new(),
        }
    }

    fn find(
        &mut self,
        job: &'a Job,
        admission: &mut Admission,
    ) -> Result<Replacement, Obstacle<'a>> {
        let (state, now) = (self.state, self.now);
        let (Some(spec), Some(attempt)) = (job.spec.as_ref(), job.attempts.last()) else {
            return Err(Obstacle::NotRunning);
        };
        let mut places: Vec<&AttemptNode> = replaceable(attempt).collect();
        if places.is_empty() {
            return Err(Obstacle::NotRunning);
        }
        let pauses = joins::pauses(job, now).into_iter();
        let paused = pauses.map(|(node, end)| node.ok_or(Obstacle::Pause(end)));
        let mut closed = paused.collect::<Result<Vec<&str>, _>>()?;
        let one = Shape::new(Part::of(spec), 1);
        let cluster = cluster_of(job);
        closed.extend(joins::excluded(job));
        let suspected: Vec<&str> = quarantines(state, job).map(|wait| wait.place.0).collect();
        let room = (self.rooms.entry(cluster))
            .or_insert_with(|| FreeCapacity::new(state, cluster, now, self.absent));
        // The GPUs of a lost node still count against the quotas, so only a vacancy needs more.
        let charged = Shape::of(spec).with_nodes(1).gpus(room.gpus_of_a_node());
        let no_vacancy = if admission.nodes_to_join(state, job, charged) == 0 {
            Some(Obstacle::Quota)
        } else {
            let has_vacancy = places.iter().any(|place| is_vacant(place));
            (has_vacancy && someone_waits(state, cluster)).then_some(Obstacle::Queue)
        };
        if let Some(obstacle) = no_vacancy {
            places.retain(|place| !is_vacant(place));
            if places.is_empty() {
                return Err(obstacle);
            }
        }
        let length = ExpectedRunTime::of(state, job, 0);
        let reserved = TeamNodes::new(state, cluster, now);
        let claimed = claimed(state, cluster);
        let requirements = Requirements::of(spec);
        let gpus = WantedGpus::of(spec);
        let lacking = room.without_usable_gpus(gpus);
        let exceeded = admission.models.exceeded(state, job, charged, None);
        let suits = |node: &str, lost: &str| {
            let (node, lost) = (state.nodes.get(node), state.nodes.get(lost));
            node.is_some_and(|node| {
                let mut models = exceeded.iter().map(|limit| &limit.gpu_model);
                let is_counted = |model: &str| lost.is_some_and(|lost| has_model(lost, model));
                requirements.allow(node)
                    && models.all(|model| !has_model(node, model) || is_counted(model))
            })
        };
        let found = places.into_iter().find_map(|lost| {
            let allowed = |node: &str| {
                may_take(attempt, &lost.node, node)
                    && !self.taken.contains(node)
                    && !closed.contains(&node)
                    && !suspected.contains(&node)
                    && reserved.allows(&job.name, length.limit, node)
                    && suits(node, &lost.node)
                    && attempt
                        .nodes
                        .first()
                        .is_none_or(|first| state.is_gang(spec, [&*first.node, node]))
                    && !lacking.contains(&node)
                    && !claimed.contains(node)
            };
            let nodes = room.place(&job.name, &one, (gpus, &[]), now.seconds, length, allowed)?;
            Some((lost, nodes.into_iter().next()?))
        });
        let (lost, node) = found.ok_or(Obstacle::NoNode(closed))?;
        let freed = if is_vacant(lost) {
            0
        } else {
            charged_on(spec, &lost.gpus)
        };
        let added = charged_on(spec, &node.gpus).saturating_sub(freed);
        admission.join(job, added);
        if let Some(node) = state.nodes.get(&node.node) {
            admission.models.take(state, job, node, charged);
        }
        self.taken.insert(node.node.clone());
        Ok(Replacement {
            job: job.name.clone(),
            uid: job.uid.clone(),
            attempt: attempt.number,
            lost: lost.node.clone(),
            node: Some(node),
        })
    }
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
