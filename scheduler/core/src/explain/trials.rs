//! Says whether a queued job will get a trial, or should ask for one.

use prost_types::Timestamp;
use trainyard_proto::v1::{EstimateBasis, Job, JobExplanation};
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
    match (position.trial_seconds, trial::is_awaited(job)) {
        (Some(seconds), true) => {
            explanation.trial = format!(
                "the job waits for a trial of {}, which starts sooner if enough GPUs become free; each user has one at a time",
                duration::length(seconds.unsigned_abs())
            );
        }
        (None, true) => {
            "the job needs no trial or gets none, because its time limit is short or its cluster has no trials"
                .clone_into(&mut explanation.trial);
        }
        (Some(seconds), false) => {
            explanation.suggests_trial = position.estimate.iter().any(|start| {
                let time = start.time.unwrap_or_default().seconds;
                start.basis() == EstimateBasis::Guess || time > now.seconds.saturating_add(seconds)
            });
        }
        (None, false) => {}
    }
}
