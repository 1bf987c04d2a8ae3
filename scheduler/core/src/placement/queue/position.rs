//! Computes a waiting job's queue position: how many jobs are ahead of it, when it may start, and
//! which change would let it start now.
//!
//! It uses the same walk as the plan. Explanations are built from this result and are never
//! computed in a second way.

use std::collections::BTreeMap;

use prost_types::{Duration, Timestamp};
use trainyard_proto::v1::start_option::Change;
use trainyard_proto::v1::{Blocker, Cluster, OverQuota, ResourceId, StartEstimate, StartOption};

use crate::model::capacity::{Part, Shape};
use crate::model::job::workspace_of;
use crate::placement::nodes::waits::Wait;
use crate::placement::queue::order::Waiting;
use crate::placement::queue::walk::{Decision, Walk};
use crate::placement::run_time::ExpectedRunTime;
use crate::rules::admission::Admission;
use crate::rules::{scaling, teams};
use crate::state::State;
use crate::state::index::queue::QueueIndex;

/// Other clusters that are named.
const CLUSTERS: usize = 3;
/// A time limit below so many seconds is no advice.
const SHORTEST_S: i64 = 60;

/// The position and prospects of one job in its queue.
#[derive(Debug)]
pub(crate) struct QueuePosition {
    /// Place in the queue, from 1.
    pub(crate) place: u64,
    /// Jobs of the queue.
    pub(crate) length: u64,
    /// What becomes of the job now.
    pub(crate) found: Decision,
    /// Nodes that it could use together now, whatever is kept for others.
    pub(crate) free: u32,
    /// Nodes that have room for it too, but which it avoids.
    pub(crate) avoided: Vec<String>,
    /// The limit for a GPU model that makes it avoid some of them.
    pub(crate) model_limit: Option<OverQuota>,
    /// The wait after failures, its own or another job's, without which it would have enough nodes.
    pub(crate) wait: Option<Blocker>,
    /// Otherwise the first wait for one of the avoided nodes.
    pub(crate) minor_wait: Option<Blocker>,
    /// What is free of each node that accepts jobs, once the jobs before it have started.
    pub(crate) room: BTreeMap<String, Part>,
    /// Jobs before it that wait for nodes, and the first of them.
    pub(crate) before: u64,
    /// See above.
    pub(crate) first: Option<String>,
    /// Seconds; from when on room is kept for others.
    pub(crate) kept_from: Option<i64>,
    /// Whether it could start if it were the only job in the queue.
    pub(crate) starts_alone: bool,
    /// When it may start.
    pub(crate) estimate: Option<StartEstimate>,
    /// The seconds of a trial, if the cluster has them.
    pub(crate) short_time: Option<i64>,
    /// Whether its time limit lets it start out of turn there.
    pub(crate) is_short: bool,
    /// Changes with which it would start now.
    pub(crate) options: Vec<StartOption>,
}

/// Walks through the queue up to this job; `None`: it is not in the queue.
pub(crate) fn queue_position(
    state: &State,
    cluster: &Cluster,
    job: &str,
    absent: impl Fn(&str) -> bool,
    now: &Timestamp,
) -> Option<QueuePosition> {
    let mut admission = crate::placement::queue::quota_claims::admission(state, &absent, now);
    let mut walk = Walk::new(state, cluster, now, &absent);
    let queue_index = state.indexes.queue_indexes.get(&cluster.name);
    let length = queue_index.map_or(0, QueueIndex::len) as u64;
    let (mut before, mut first) = (0, None);
    let asked = state.jobs.kept(job).and_then(|job| queue_index?.get(job));
    let of_set = asked
        .map(|entry| walk.waiting(entry))
        .filter(Waiting::starts_with_set);
    for (index, waits) in walk.queue(now).enumerate() {
        // The turn of a set comes with the first of its jobs.
        let waits = of_set
            .filter(|own| own.job.order_key().0 == waits.job.order_key().0)
            .unwrap_or(waits);
        let is_asked = waits.job.name() == job;
        let (mut free, mut avoided, mut reserved) = (0, Vec::new(), Vec::new());
        let mut room = BTreeMap::new();
        if is_asked {
            walk.note_models(&admission);
            let (part, mut all) = (waits.shape.part, walk.avoided(&waits));
            reserved.extend(walk.reserved.against(job, waits.length.limit));
            all.retain(|node| reserved.iter().all(|(other, _)| other != node));
            // A node that is only reserved later is free now.
            let closed = reserved.iter().filter(|(_, wait)| *wait == 0);
            let closed = closed.map(|(node, _)| *node).chain(all.iter().copied());
            let closed: Vec<&str> = closed.collect();
            free = walk.room.count(&waits.shape, &closed);
            let nodes = walk.room.nodes().filter(|(_, free)| part.is_in(*free));
            let names = nodes.map(|(node, _)| &*node.name);
            let unsuitable = walk.selection.unsuitable(waits.job.model().spec.as_ref());
            let names = names.filter(|name| unsuitable.binary_search(name).is_err());
            let lacking = (walk.room).without_usable_gpus(super::walk::wanted_gpus(&waits));
            let names = names.filter(|name| !lacking.contains(name));
            avoided.extend(names.filter(|name| all.contains(name)).map(str::to_owned));
            room.extend(walk.room.nodes().map(|(node, mut free)| {
                if lacking.contains(&&*node.name) {
                    free.gpus = 0;
                }
                (node.name.to_string(), free)
            }));
        }
        let found = walk.next(&waits, &mut admission);
        if !is_asked {
            if found == Decision::Waits {
                before += 1;
                first.get_or_insert_with(|| waits.job.name().to_owned());
            }
            continue;
        }
        let model_limit = walk.limit_on(&waits, &avoided);
        let (short_time, is_short) = (walk.short_time(), walk.is_short(&waits));
        let (mut estimate, mut options, mut kept_from) = (None, Vec::new(), None);
        let (mut starts_alone, mut wait, mut minor_wait) = (true, None, None);
        if found == Decision::Waits {
            walk.keep_before(&waits);
            let alone = Walk::new(state, cluster, now, &absent);
            starts_alone = alone.could_start(&waits.shape, waits.length, &walk.avoided(&waits));
            let later = reserved.iter().filter(|(_, wait)| *wait > 0);
            let later = later.map(|(_, wait)| now.seconds.saturating_add(*wait));
            kept_from = (later.chain(alone.room.kept_from(now.seconds)).min())
                .or_else(|| walk.room.kept_from(now.seconds).last().copied());
            let mut changes = smaller(cluster, &walk, &waits, now);
            changes.extend(other_clusters(state, cluster, &waits, &admission, &absent));
            changes.retain(|_| of_set.is_none());
            options.extend(changes.into_iter().map(|change| StartOption {
                change: Some(change),
            }));
            let first_wait = walk.first_wait(&waits);
            wait = (first_wait.as_ref().map(Wait::blocker)).or_else(|| walk.blocking_hold(&waits));
            let mut others = walk.suspects.waits(waits.job.model());
            others.retain(|other| wait.is_none() && avoided.iter().any(|it| it == other.place.0));
            minor_wait = others.iter().min_by_key(|it| it.end).map(Wait::blocker);
            // An estimate counts only on other nodes.
            let is_sooner = |estimate: &StartEstimate| {
                let time = estimate.time.unwrap_or_default().seconds;
                first_wait.as_ref().is_none_or(|wait| time < wait.end)
            };
            estimate = walk.estimate(&waits).filter(is_sooner);
        }
        return Some(QueuePosition {
            place: index as u64 + 1,
            length,
            found,
            free,
            model_limit,
            avoided,
            wait,
            minor_wait,
            room,
            starts_alone,
            before,
            first,
            kept_from,
            estimate,
            short_time,
            is_short,
            options,
        });
    }
    None
}

/// Changes of which each alone would let the job start now, the smallest of each kind.
fn smaller<'a>(
    cluster: &Cluster,
    walk: &Walk<'a>,
    waits: &Waiting<'a>,
    now: &Timestamp,
) -> Vec<Change> {
    let mut changes = Vec::new();
    let avoided = walk.avoided(waits);
    let shorter = |limit: &i64| {
        let length = ExpectedRunTime::after(None, Some(*limit)).with_grace_of(waits.job.model());
        walk.could_start(&waits.shape, length, &avoided)
    };
    let from = walk.room.kept_from(now.seconds).into_iter();
    let mut limits = from.map(|from| from - now.seconds - waits.length.grace);
    if let Some(limit) = limits.find(shorter).filter(|limit| *limit >= SHORTEST_S) {
        let max = cluster.job_limits.and_then(|limits| limits.max_time);
        changes.push(Change::MaxWallClockTime(Duration {
            seconds: max.map_or(limit, |max| limit.min(max.seconds)),
            nanos: 0,
        }));
    }
    let Shape { part, fewest, .. } = waits.shape;
    let free = walk.room.count(&waits.shape, &avoided);
    let fewer = waits.shape.with_nodes(free);
    if free > 0 && free < fewest && walk.could_start(&fewer, waits.length, &avoided) {
        changes.push(Change::NodeCount(free));
    }
    if part.gpus > 1 {
        let fewer = (1..part.gpus).rev().take(64).find(|gpus| {
            let part = Part {
                gpus: *gpus,
                ..part
            };
            walk.could_start(
                &Shape {
                    part,
                    ..waits.shape
                },
                waits.length,
                &avoided,
            )
        });
        changes.extend(fewer.map(Change::GpusPerNode));
    }
    changes
}

/// Other clusters of the workspace without a queue, on which the job would start now.
fn other_clusters(
    state: &State,
    cluster: &Cluster,
    waits: &Waiting<'_>,
    admission: &Admission,
    absent: impl Fn(&str) -> bool,
) -> Vec<Change> {
    let job = waits.job.model();
    let others = state.clusters.values().filter(|other| {
        other.name != cluster.name
            && teams::is_team(other, workspace_of(waits.job.name()))
            && !scaling::is_deleting(other)
            && !state.indexes.queues.contains_key(&other.name)
    });
    let starts = |other: &&Cluster| {
        let mut moved = job.clone();
        let spec = moved.spec.get_or_insert_default();
        spec.clusters.clear();
        spec.cluster = Some(ResourceId {
            id: other.name.clone(),
        });
        if state.apply_job_limits(spec).is_err() {
            return false;
        }
        let shape = Shape::of(spec);
        let mut walk = Walk::new(state, other, admission.now(), &absent);
        let gpus = shape.gpus(walk.room.gpus_of_a_node());
        let waits = Waiting {
            shape,
            gpus,
            length: ExpectedRunTime::of(state, &moved, gpus),
            ..*waits
        };
        matches!(
            walk.next(&waits, &mut admission.clone()),
            Decision::Starts(_)
        )
    };
    let found = others.filter(starts).take(CLUSTERS);
    found
        .map(|other| Change::Cluster(other.name.clone()))
        .collect()
}
