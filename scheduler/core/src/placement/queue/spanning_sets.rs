//! Decides for the sets whose jobs name several clusters, before any queue is walked.
//!
//! Such a set starts if each of its clusters has room for its jobs there when that queue reaches
//! the set. At most one starts in a plan, and nothing else starts with it.
//!
//! Two queues can have two sets in opposite orders, and each set could then reserve what the other
//! needs. So only the first, by priority and age, reserves nodes and makes clusters grow. The
//! others start only on nodes that no one has reserved.

use std::collections::BTreeSet;
use std::sync::Arc;

use trainyard_proto::v1::Job;
use trainyard_store::v1::{QueueReservations, Start};

use super::walk::Walk;
use crate::model::capacity::Shape;
use crate::model::job::cluster_of;
use crate::placement::nodes::packing::{choices, cluster_at, usable_choice};
use crate::rules::admission::Admission;
use crate::rules::admission::sets::FirstSet;
use crate::state::State;
use crate::state::index::sets::ReadyJobs;

/// Sets behind the first that a plan tries to start. Each try walks queues.
const TRIED: usize = 16;

/// Fills in `admission.spanning_sets`.
pub(super) fn decide(state: &State, absent: &impl Fn(&str) -> bool, admission: &mut Admission) {
    let mut sets: Vec<&ReadyJobs> = state.indexes.sets.spanning().collect();
    sets.sort_by_key(|jobs| jobs.values().map(|job| job.queue_key()).min());
    let mut tried = 0;
    for jobs in sets {
        let Some(lead) = jobs.values().next() else {
            continue;
        };
        if admission
            .admits_queued(state, cluster_of(lead), lead, 0)
            .is_err()
        {
            continue;
        }
        let models: Vec<&Job> = jobs.values().map(|job| job.model()).collect();
        for choice in choices(models.iter().copied()).filter(|it| has_room(state, &models, *it)) {
            tried += 1;
            if let Some((starts, reservations)) = start(state, (jobs, choice), absent, admission) {
                let decided = Arc::make_mut(&mut admission.spanning_sets);
                (decided.starts, decided.reservations) = (starts, reservations);
                break;
            }
        }
        if admission.spanning_sets.first.is_none()
            && let Some(choice) = usable_choice(state, &models, admission.now())
        {
            let first = first_set(state, (jobs, choice), absent, admission);
            Arc::make_mut(&mut admission.spanning_sets).first = first;
            tried = 0;
        }
        let decided = &admission.spanning_sets;
        if !decided.starts.is_empty() || decided.first.is_some() && tried >= TRIED {
            return;
        }
    }
}

/// Whether each job alone has enough free nodes. Much cheaper than a walk.
fn has_room(state: &State, jobs: &[&Job], choice: usize) -> bool {
    jobs.iter().all(|job| {
        let fleet = state.indexes.fleets.get(cluster_at(job, choice));
        fleet.zip(job.spec.as_ref()).is_some_and(|(fleet, spec)| {
            Shape::choices(spec).chain([Shape::of(spec)]).any(|shape| {
                let nodes = fleet.fleet_nodes().iter();
                shape.fits_on(nodes.filter(|node| node.serves && shape.part.is_in(node.free)))
            })
        })
    })
}

/// The clusters of the jobs, each walked up to the set.
fn walks<'a>(
    state: &'a State,
    (jobs, choice): (&'a ReadyJobs, usize),
    absent: &impl Fn(&str) -> bool,
    admission: &mut Admission,
) -> Option<Vec<Walk<'a>>> {
    let (now, sequence) = (*admission.now(), jobs.values().next()?.order_key().0);
    let clusters: BTreeSet<&str> = jobs.values().map(|job| cluster_at(job, choice)).collect();
    let walks = clusters.into_iter().map(|name| {
        let mut walk = Walk::new(state, state.clusters.get(name)?, &now, absent);
        for waits in walk.queue(&now) {
            if waits.starts_with_set() && waits.job.order_key().0 == sequence
                || walk.is_done(admission)
            {
                break;
            }
            walk.next(&waits, admission);
        }
        Some(walk)
    });
    walks.collect()
}

fn start(
    state: &State,
    (jobs, choice): (&ReadyJobs, usize),
    absent: &impl Fn(&str) -> bool,
    admission: &Admission,
) -> Option<(Vec<Start>, Vec<QueueReservations>)> {
    let mut admission = admission.clone();
    let (mut starts, mut reservations) = (Vec::new(), Vec::new());
    let walks = walks(state, (jobs, choice), absent, &mut admission)?;
    let (before, lead, mut gpus) = (admission.clone(), jobs.values().next()?, 0_u32);
    for mut walk in walks {
        walk.note_models(&admission);
        let (mut here, earlier) = (walk.jobs_here(jobs, choice), walk.started.len());
        starts.extend(walk.start_together(&mut here, &mut admission).ok()?);
        gpus =
            (walk.started.iter().skip(earlier)).fold(gpus, |sum, it| sum.saturating_add(it.gpus));
        reservations.extend(walk.remembered(&admission));
    }
    // Other shapes and clusters can have more GPUs than the set was admitted with.
    before
        .admits_queued(state, cluster_of(lead), lead, gpus)
        .ok()?;
    (starts.len() == jobs.len()).then_some((starts, reservations))
}

fn first_set(
    state: &State,
    (jobs, choice): (&ReadyJobs, usize),
    absent: &impl Fn(&str) -> bool,
    admission: &Admission,
) -> Option<FirstSet> {
    let mut walks = walks(state, (jobs, choice), absent, &mut admission.clone())?;
    let is_behind = (walks.iter()).any(|walk| walk.policy.depth == 0 && !walk.blocked.is_empty());
    let earliest = |latest: (i64, bool), walk: &mut Walk<'_>| {
        let here = walk.jobs_here(jobs, choice);
        walk.keep(walk.policy.depth.max(1));
        let found = walk.reserve_together(&here, true)?;
        let (_, own) = found.first()?;
        Some(latest.max((own.from, own.ends_by_limit)))
    };
    let start = (!is_behind).then(|| walks.iter_mut().try_fold((0, false), earliest));
    Some(FirstSet {
        sequence: jobs.values().next()?.order_key().0,
        choice,
        is_behind,
        start: start.flatten(),
    })
}
