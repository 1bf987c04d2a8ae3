//! Stage 6, preemption: which running jobs give way to one of a higher priority, where the policy of the cluster says so.
//!
//! Only jobs of a lower priority that have run for long enough, and of them those that lose the least GPU-time. A job gives up all of its
//! nodes; it is told to end, has its grace time, and is queued again in its old place.

use std::collections::{BTreeMap, BTreeSet};

use prost_types::Timestamp;
use trainyard_proto::store::v1::Preemption;
use trainyard_proto::v1::{AttemptPhase, Job};

use super::order::Waiting;
use super::room::Room;
use crate::capacity::Part;
use crate::facts::{queue_key, workspace_of};
use crate::quota::gpus_held;
use crate::state::State;
use crate::windows;

/// What it costs to take a node: GPU-seconds that are lost, and the jobs that lose them.
type Price<'a> = (i64, Vec<&'a str>);

/// The jobs that give way to one that waits; none if that does not let it start. `after`: seconds for which a job is left alone.
pub(super) fn give_way<'a>(
    state: &'a State,
    room: &Room<'a>,
    waits: &Waiting<'a>,
    avoided: &[&str],
    after: i64,
    now: i64,
) -> Vec<Preemption> {
    let part = waits.shape.part;
    let count = usize::try_from(waits.shape.fewest).unwrap_or(usize::MAX);
    // Cost of each job that may be asked; 0 for those that are ending already.
    let mut costs: BTreeMap<&'a str, Option<i64>> = BTreeMap::new();
    let mut cost = |name: &'a str| {
        *costs.entry(name).or_insert_with(|| {
            let job = state.jobs.open(name)?;
            let attempt = job.attempts.last()?;
            if attempt.phase() == AttemptPhase::Stop {
                return Some(0);
            }
            let elapsed = now.saturating_sub(attempt.start_time?.seconds);
            let lower = queue_key(job).0 > waits.job.queue_key().0;
            let gpus = i64::try_from(gpus_held(job)).unwrap_or(i64::MAX).max(1);
            (lower && elapsed >= after).then(|| elapsed.max(1).saturating_mul(gpus))
        })
    };
    let mut prices: Vec<Price<'a>> = room
        .nodes()
        .filter(|(node, _)| part.is_within(node.size) && !avoided.contains(&&*node.name))
        .filter_map(|(node, free)| {
            let held = state.indexes.holdings.get(&*node.name);
            let mut holders: Vec<(i64, &'a str, Part)> = held
                .into_iter()
                .flatten()
                .filter_map(|(name, holding)| Some((cost(name)?, name.as_str(), holding.part)))
                .collect();
            holders.sort_unstable();
            let all = held.map_or(0, BTreeMap::len);
            price(part, free, &holders, all)
        })
        .collect();
    prices.sort();
    let Some(cheapest) = prices.get(..count) else {
        return Vec::new();
    };
    let asked: BTreeSet<&str> = cheapest
        .iter()
        .flat_map(|(_, jobs)| jobs.iter().copied())
        .collect();
    asked
        .into_iter()
        .filter_map(|name| state.jobs.open(name))
        .filter_map(|job| {
            Some(Preemption {
                to: waits.job.name().to_owned(),
                ..ended(job)?
            })
        })
        .collect()
}

/// The jobs that must leave nodes which are reserved for others, because the deadline of the reservation is over.
pub(super) fn evictions(state: &State, now: &Timestamp) -> Vec<Preemption> {
    let names = state.indexes.reserved.iter();
    let reserved = names.filter_map(|name| state.nodes.get(name));
    let mut found = Vec::new();
    for node in reserved {
        let held = state.indexes.holdings.get(&node.name);
        for job in held.into_iter().flat_map(|held| held.keys()) {
            if windows::must_leave(node, workspace_of(job), now)
                && let Some(job) = state.jobs.open(job)
                && let Some(eviction) = ended(job)
            {
                found.push(Preemption {
                    node: node.name.clone(),
                    ..eviction
                });
            }
        }
    }
    found
}

/// The end of a job's attempt; `None`: it has been told to end already.
fn ended(job: &Job) -> Option<Preemption> {
    let attempt = job.attempts.last()?;
    let runs = matches!(attempt.phase(), AttemptPhase::Prepare | AttemptPhase::Run);
    runs.then(|| Preemption {
        job: job.name.clone(),
        uid: job.uid.clone(),
        attempt: attempt.number,
        ..Preemption::default()
    })
}

/// The cheapest way to make room for such a part on a node where `holders` may be asked, of `all` that hold something.
fn price<'a>(
    part: Part,
    free: Part,
    holders: &[(i64, &'a str, Part)],
    all: usize,
) -> Option<Price<'a>> {
    if part.is_in(free) {
        return Some((0, Vec::new()));
    }
    let mut room = Part {
        whole_node: false,
        ..free
    };
    let mut price = (0_i64, Vec::new());
    for (cost, name, held) in holders {
        price.0 = price.0.saturating_add(*cost);
        price.1.push(*name);
        room = room.and(*held);
        // Whoever has a whole node leaves it to one.
        let enough = held.whole_node
            || match part.whole_node {
                true => price.1.len() == all,
                false => part.is_within(room),
            };
        if enough {
            return Some(price);
        }
    }
    None
}
