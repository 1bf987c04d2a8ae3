//! The walk through a cluster's queue as one waiting job sees it: its place, who is before it, when it may start, and with what change at
//! once. Explanations are made of this and never computed a second way.

use prost_types::{Duration, Timestamp};
use trainyard_proto::v1::start_option::Change;
use trainyard_proto::v1::{Cluster, EstimateBasis, StartEstimate, StartOption};

use super::length::Length;
use super::line::{Line, Shape};
use super::order::Waiting;
use super::queue::{Found, Walk};
use super::reserved::Reserved;
use super::room::{Reservation, Room};
use crate::admission::Admission;
use crate::capacity::Part;
use crate::facts::workspace_of;
use crate::scale;
use crate::state::State;
use crate::teams;

/// Jobs that an estimate names.
const NAMED: usize = 5;
/// Other clusters that are named.
const CLUSTERS: usize = 3;
/// A time limit below so many seconds is no advice.
const SHORTEST_S: i64 = 60;

/// See the module.
#[derive(Debug)]
pub(crate) struct Look {
    /// Place in the queue, from 1.
    pub(crate) place: u64,
    /// Jobs of the queue.
    pub(crate) length: u64,
    /// What becomes of the job now.
    pub(crate) found: Found,
    /// Nodes that could take a part of it now, whatever is kept for others.
    pub(crate) free: u32,
    /// Nodes that have room for it too, but which it avoids.
    pub(crate) avoided: Vec<String>,
    /// Jobs before it that could run some time, and the first of them.
    pub(crate) before: u64,
    /// See above.
    pub(crate) first: Option<String>,
    /// Seconds; from when on room is kept for others.
    pub(crate) kept_from: Option<i64>,
    /// When it may start.
    pub(crate) estimate: Option<StartEstimate>,
    /// Changes with which it would start now.
    pub(crate) options: Vec<StartOption>,
}

/// Walks through the queue up to this job; `None`: it is not in the queue.
pub(crate) fn look(
    state: &State,
    cluster: &Cluster,
    job: &str,
    absent: impl Fn(&str) -> bool,
    now: &Timestamp,
) -> Option<Look> {
    let mut admission = Admission::new(state, now);
    let mut walk = Walk::new(state, cluster, now, &absent);
    let line = state.indexes.lines.get(&cluster.name);
    let length = line.map_or(0, Line::len) as u64;
    let (mut before, mut first) = (0, None);
    for (index, waits) in walk.queue(now).enumerate() {
        let is_asked = waits.job.name() == job;
        let (mut free, mut avoided, mut reserved) = (0, Vec::new(), Vec::new());
        if is_asked {
            let (part, mut all) = (waits.shape.part, walk.avoided(&waits));
            reserved.extend(walk.reserved.against(job, waits.length.limit));
            all.retain(|node| reserved.iter().all(|(other, _)| other != node));
            // A node that is only reserved later is free now.
            let closed = reserved.iter().filter(|(_, wait)| *wait == 0);
            let closed = closed.map(|(node, _)| *node).chain(all.iter().copied());
            free = walk.room.count(part, &closed.collect::<Vec<_>>());
            let nodes = walk.room.nodes().filter(|(_, free)| part.is_in(*free));
            let names = nodes.map(|(node, _)| &*node.name);
            avoided.extend(names.filter(|name| all.contains(name)).map(str::to_owned));
        }
        let found = walk.next(&waits, &mut admission);
        if !is_asked {
            if found != Found::NeverFits {
                before += 1;
                first.get_or_insert_with(|| waits.job.name().to_owned());
            }
            continue;
        }
        let (mut estimate, mut options, mut kept_from) = (None, Vec::new(), None);
        if found == Found::Waits {
            walk.keep_before(&waits);
            let later = reserved.iter().filter(|(_, wait)| *wait > 0);
            let later = later.map(|(_, wait)| now.seconds.saturating_add(*wait));
            kept_from = later.chain(walk.room.kept_from(now.seconds)).min();
            options = starts_now_with(state, cluster, &walk, &waits, &absent, now);
            estimate = walk.estimate(&waits).map(told);
        }
        return Some(Look {
            place: index as u64 + 1,
            length,
            found,
            free,
            avoided,
            before,
            first,
            kept_from,
            estimate,
            options,
        });
    }
    None
}

pub(super) fn told(found: Reservation<'_>) -> StartEstimate {
    StartEstimate {
        time: Some(Timestamp {
            seconds: found.from,
            nanos: 0,
        }),
        basis: found.basis.into(),
        after_count: u32::try_from(found.after.len()).unwrap_or(u32::MAX),
        after: found
            .after
            .iter()
            .take(NAMED)
            .map(|job| (*job).to_owned())
            .collect(),
    }
}

/// Changes of which each alone would let the job start now, the smallest of each kind.
fn starts_now_with<'a>(
    state: &'a State,
    cluster: &Cluster,
    walk: &Walk<'a>,
    waits: &Waiting<'a>,
    absent: impl Fn(&str) -> bool,
    now: &Timestamp,
) -> Vec<StartOption> {
    let mut changes = Vec::new();
    let avoided = walk.avoided(waits);
    let shorter = |limit: &i64| {
        let length = Length {
            limit: *limit,
            expected: *limit,
            typical: *limit,
            basis: EstimateBasis::Limit,
        };
        walk.could_start(&waits.shape, length, &avoided)
    };
    let from = walk.room.kept_from(now.seconds).into_iter();
    let mut limits = from.map(|from| from - now.seconds);
    if let Some(limit) = limits.find(shorter).filter(|limit| *limit >= SHORTEST_S) {
        changes.push(Change::MaxWallClockTime(Duration {
            seconds: limit,
            nanos: 0,
        }));
    }
    let Shape { part, fewest, .. } = waits.shape;
    let free = walk.room.count(part, &avoided);
    let fewer = Shape::new(part, free);
    if free > 0 && free < fewest && walk.could_start(&fewer, waits.length, &avoided) {
        changes.push(Change::NodeCount(free));
    }
    if part.gpus > 1 {
        let fewer = (1..part.gpus).rev().take(64).find(|gpus| {
            let part = Part {
                gpus: *gpus,
                ..part
            };
            walk.could_start(&Shape::new(part, fewest), waits.length, &avoided)
        });
        changes.extend(fewer.map(Change::GpusPerNode));
    }
    let others = state.clusters.values().filter(|other| {
        other.name != cluster.name
            && teams::is_team(other, workspace_of(waits.job.name()))
            && !scale::is_deleting(other)
            && !state.indexes.queues.contains_key(&other.name)
    });
    let with_room = others.filter(|other| {
        let room = Room::new(state, &other.name, now, &absent);
        let reserved = Reserved::new(state, &other.name, now);
        let closed = reserved.against(waits.job.name(), waits.length.limit);
        let closed: Vec<&str> = closed.map(|(node, _)| node).collect();
        room.count(waits.shape.part, &closed) >= waits.shape.fewest
    });
    changes.extend(
        with_room
            .take(CLUSTERS)
            .map(|other| Change::Cluster(other.name.clone())),
    );
    let option = |change| StartOption {
        change: Some(change),
    };
    changes.into_iter().map(option).collect()
}
