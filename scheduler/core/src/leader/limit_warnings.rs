//! Decides which attempts are near their time limits, for the notification `timelimit`.

use prost_types::Timestamp;
use trainyard_proto::v1::NotificationEvent;
use trainyard_store::v1::TimeLimitWarning;

use crate::model::time;
use crate::rules::notifications::wanted;
use crate::state::State;

/// The part of its limit after which a job is reported, unless it names others.
const DEFAULT_PERCENT: u32 = 90;

impl State {
    /// The warnings that are due and were not given yet, and the time of the next one.
    pub fn time_limit_warnings(
        &self,
        now: &Timestamp,
    ) -> (Vec<TimeLimitWarning>, Option<Timestamp>) {
        let (mut due, mut later) = (Vec::new(), Vec::new());
        if !self.notifications.is_in_use() {
            return (due, None);
        }
        for running in self.limited() {
            let job = running.job;
            let recipients = self.job_recipients(job, &[NotificationEvent::Timelimit]);
            if recipients.is_empty() {
                continue;
            }
            let percents = wanted(job).map(|it| it.time_limit_percents.as_slice());
            let percents = percents.filter(|it| !it.is_empty());
            let mut reached = None;
            for percent in percents.unwrap_or(&[DEFAULT_PERCENT]) {
                let ms = (running.limit_ms / 100).saturating_mul(u64::from(*percent));
                let at = time::after_ms(&running.start, ms);
                if time::passed(&at, now) {
                    reached = reached.max(Some(*percent))
                } else {
                    later.push(at)
                }
            }
            let warning = reached.map(|percent| TimeLimitWarning {
                job: job.name.clone(),
                epoch: running.attempt.epoch,
                limit_s: running.limit_ms / 1_000,
                percent,
            });
            due.extend(warning.filter(|it| !self.was_warned(it)));
        }
        (due, later.into_iter().min_by_key(time::key))
    }
}
