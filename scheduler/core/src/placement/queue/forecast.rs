//! Estimates the start times of all jobs in a queue with a single walk. [`super::position`] does
//! the same for one job.
//!
//! The first jobs get reservations one after another. The remaining jobs are assumed to fill the
//! cluster job by job, so a long queue costs little more than a short one.

use prost_types::Timestamp;
use trainyard_proto::v1::{Cluster, EstimateBasis, QueuedJob, StartEstimate};

use super::estimate::{IdleStops, basis_of, reported};
use super::walk::{Decision, Walk};
use crate::placement::policy::Policy;
use crate::state::State;
use crate::state::index::queue::QueueIndex;

/// Jobs that get a reservation each.
const ONE_BY_ONE: usize = 256;

/// The jobs of a cluster's queue with their positions. `wanted` decides whether to include a job,
/// and whether to continue.
pub(crate) fn forecast<'a>(
    state: &'a State,
    cluster: &'a Cluster,
    absent: impl Fn(&str) -> bool,
    now: &Timestamp,
    mut wanted: impl FnMut(&str) -> (bool, bool),
) -> (Vec<QueuedJob>, u64) {
    let mut admission = crate::placement::queue::quota_claims::admission(state, &absent, now);
    let mut walk = Walk::new(state, cluster, now, &absent);
    let length = state
        .indexes
        .queue_indexes
        .get(&cluster.name)
        .map_or(0, QueueIndex::len);
    let mut room = walk.room.clone();
    let in_turn = Policy::of(cluster).depth == 0;
    let (mut kept, mut latest, mut beyond) = (0, now.seconds, 0_i64);
    let (mut idle, mut weakest) = (IdleStops::of(&walk), EstimateBasis::Limit);
    let mut found = Vec::new();
    for (index, waits) in walk.queue(now).enumerate() {
        let (told_of, goes_on) = wanted(waits.job.name());
        let estimate = match walk.next(&waits, &mut admission) {
            Decision::Starts(_) => Some(StartEstimate {
                time: Some(*now),
                basis: EstimateBasis::Limit.into(),
                ..StartEstimate::default()
            }),
            Decision::Limited(_) | Decision::NeverFits => None,
            Decision::Waits if kept < ONE_BY_ONE => {
                if kept == 0 {
                    room.look_ahead(now.seconds);
                }
                kept += 1;
                let avoided = walk.avoided(&waits);
                let earliest = room.reserve(
                    &waits,
                    now.seconds,
                    &avoided,
                    walk.reserved_nodes(&waits),
                    false,
                );
                let after_stops = idle.start_of(&walk, &waits);
                earliest.map(|mut reservation| {
                    room.keep(
                        waits.job.name(),
                        &reservation,
                        walk.hold_of(&waits, &reservation),
                    );
                    if in_turn {
                        reservation.from = reservation.from.max(latest);
                        weakest = weakest.max(basis_of(state, &reservation));
                        reservation.basis = weakest;
                    }
                    latest = latest.max(reservation.from);
                    reported(state, now.seconds, &reservation, after_stops)
                })
            }
            Decision::Waits => {
                let seconds = latest.saturating_add(beyond / i64::from(room.size().max(1)));
                beyond = beyond.saturating_add(waits.takes());
                Some(StartEstimate {
                    time: Some(Timestamp { seconds, nanos: 0 }),
                    basis: EstimateBasis::Guess.into(),
                    ..StartEstimate::default()
                })
            }
        };
        if told_of {
            found.push(QueuedJob {
                job: waits.job.name().to_owned(),
                position: index as u64 + 1,
                estimated_start: estimate,
            });
        }
        if !goes_on {
            break;
        }
    }
    (found, length as u64)
}
