//! Says whether a queued job can start out of turn, or should ask for a trial.

use prost_types::Timestamp;
use trainyard_proto::v1::{EstimateBasis, Job, JobExplanation, StartEstimate};
use trainyard_shared::job::trial;
use trainyard_shared::text::duration;

use crate::placement::queue::position::QueuePosition;
use crate::placement::queue::walk::Decision;

pub(super) fn add_prospects(
    job: &Job,
    position: &QueuePosition,
    explanation: &mut JobExplanation,
    now: &Timestamp,
) {
    if position.found != Decision::Waits {
        return;
    }
    let sooner =
        "ahead of its place if enough GPUs become free; each user has one such job at a time";
    explanation.trial = match (position.short_time, trial::is_awaited(job)) {
        (Some(_), _) if position.is_short => format!("the job is short, so it starts {sooner}"),
        (Some(seconds), true) => {
            let length = duration::length(seconds.unsigned_abs());
            format!("the job waits for a trial of {length}, which starts {sooner}")
        }
        (None, true) => {
            "the job gets no trial, because its cluster's scheduling policy has none".to_owned()
        }
        (Some(seconds), false) => {
            let is_far = |start: &StartEstimate| {
                let time = start.time.unwrap_or_default().seconds;
                start.basis() == EstimateBasis::Guess || time > now.seconds.saturating_add(seconds)
            };
            explanation.suggests_trial =
                trial::is_possible(job) && position.estimate.iter().any(is_far);
            return;
        }
        (None, false) => return,
    };
}
