//! Decides what becomes of a trial whose time is over. It continues if the walk would now start the
//! job on the same nodes with its whole time limit, and is stopped otherwise.
//!
//! A trial with a silent node is waited for, because it may have finished in time.

use prost_types::Timestamp;
use trainyard_shared::job::accessors::held_nodes;
use trainyard_store::v1::TrialEnd;

use super::order::Waiting;
use super::spanning_sets;
use super::walk::Walk;
use crate::model::capacity::{self, count};
use crate::model::job::{cluster_of, gpus_held};
use crate::model::run_time::trial_end;
use crate::placement::nodes::fit::FreeCapacity;
use crate::rules::admission::Admission;
use crate::state::State;
use crate::state::index::queue::QueueIndex;
use crate::state::jobs::shared_job::SharedJob;

/// The running trials, each with the second in which its time is over.
fn running(state: &State) -> impl Iterator<Item = (&SharedJob, i64)> {
    let jobs = (state.indexes.out_of_turn.iter()).filter_map(|name| state.jobs.kept(name));
    jobs.filter_map(|job| Some((job, trial_end(job.model())?)))
}

fn nodes(job: &SharedJob) -> impl Iterator<Item = &str> {
    let parts = job.model().attempts.last().into_iter().flat_map(held_nodes);
    parts.map(|part| &*part.node)
}

/// `absent` is the same as for [`Walk::new`].
pub(crate) fn ends(state: &State, absent: impl Fn(&str) -> bool, now: &Timestamp) -> Vec<TrialEnd> {
    let over = running(state).filter(|(job, end)| *end <= now.seconds && !nodes(job).any(&absent));
    over.map(|(job, _)| TrialEnd {
        job: job.name().to_owned(),
        uid: job.model().uid.clone(),
        continues: has_its_turn(state, job, &absent, now).is_some(),
    })
    .collect()
}

/// When the time of the next trial is over, in seconds.
pub(crate) fn next_change(state: &State, now: i64) -> Option<i64> {
    running(state)
        .map(|(_, end)| end)
        .filter(|end| *end > now)
        .min()
}

/// Walks the queue as if the trial had stopped and the job were in its place again.
fn has_its_turn(
    state: &State,
    job: &SharedJob,
    absent: impl Fn(&str) -> bool,
    now: &Timestamp,
) -> Option<()> {
    let cluster = state.clusters.get(cluster_of(job.model()))?;
    let mut fleet = state.indexes.fleets.get(&cluster.name)?.clone();
    let mut freed = Vec::new();
    for name in nodes(job) {
        let node = state
            .nodes
            .get(name)
            .filter(|node| node.cluster == cluster.name)?;
        let mut others = state.indexes.holdings.get(name)?.clone();
        others.remove(job.name());
        fleet.put(node, Some(&others));
        freed.push((name, capacity::free(node, Some(&others))));
    }
    let own: Vec<&str> = nodes(job).collect();
    let mut room = FreeCapacity::of_fleet(state, &cluster.name, Some(&fleet), now, &absent);
    for (node, free) in freed {
        room.set_unallocated(node, free);
    }
    let mut returning = QueueIndex::default();
    returning.insert(job);
    let mut admission = Admission::without(state, now, Some(job.model()));
    spanning_sets::decide(state, &absent, &mut admission);

    let mut walk = Walk::in_room(state, cluster, now, room);
    walk.returning = Some(&returning);
    for earlier in walk
        .queue(now)
        .take_while(|waits| waits.job.name() != job.name())
    {
        if walk.is_done(&admission) {
            break;
        }
        walk.next(&earlier, &mut admission);
    }
    let waits = walk.waiting(returning.get(job)?);
    let waits = Waiting {
        shape: waits.shape.with_nodes(count(own.len())),
        gpus: u32::try_from(gpus_held(job.model())).ok()?,
        ..waits
    };
    walk.note_models(&admission);
    walk.hold_restarts(&waits, &admission);
    let names = fleet.fleet_nodes().iter().map(|node| &*node.name);
    walk.closed = Some(names.filter(|name| !own.contains(name)).collect());
    if walk.limit(&waits, &admission).is_some() {
        return None;
    }
    walk.place(&waits).map(drop)
}
