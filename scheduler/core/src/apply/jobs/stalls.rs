//! Marks an attempt as stalled or as making progress, and fails it for a stall or a NaN loss. The
//! leader decides: see `leader::stalls`.

use trainyard_proto::v1::AttemptPhase;
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_store::v1::ReportProgress;

use crate::apply::context::{Applied, Context};
use crate::model::outcome::Reply;
use crate::model::stops;
use crate::state::State;

impl State {
    /// Has no effect on an attempt that has been stopped or replaced since the leader decided, and
    /// fails no suspended one for a stall.
    pub(in crate::apply) fn report_progress(
        &mut self,
        context: &mut Context,
        command: &ReportProgress,
    ) -> Applied {
        let is_stall = (command.error.iter()).any(|error| error.code == ErrorCode::JobStalled);
        let applies = self.jobs.attempt(&command.job).is_some_and(|it| {
            it.epoch == command.epoch
                && it.phase() == AttemptPhase::Run
                && !(is_stall && self.is_suspended(it))
                && (it.stall != command.stall || command.error.is_some())
        });
        let job = applies.then(|| self.jobs.get_mut(&command.job)).flatten();
        let Some(attempt) = job.and_then(|job| job.attempts.last_mut()) else {
            return Ok(Reply::None);
        };
        attempt.stall.clone_from(&command.stall);
        if let Some(error) = &command.error {
            stops::fail(attempt, error.clone());
        }
        self.job_changed(context, &command.job);
        Ok(Reply::None)
    }
}
