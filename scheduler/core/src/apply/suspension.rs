//! Pauses and resumes the site, and tells the running jobs when a pause or an outage starts or
//! ends. See `rules::suspension`.

use trainyard_proto::v1::{PauseSiteRequest, SitePause};
use trainyard_shared::text::escape;

use crate::apply::context::{Applied, Context};
use crate::model::levels::Feature;
use crate::model::outcome::{Change, Refusal, Reply};
use crate::state::State;

/// Longest reason. Each row of a list of queued jobs repeats it.
const MAX_REASON_BYTES: usize = 200;

impl State {
    pub(super) fn pause_site(
        &mut self,
        context: &mut Context,
        command: &PauseSiteRequest,
    ) -> Applied {
        let reason = command.reason.trim();
        if reason.len() > MAX_REASON_BYTES || reason.contains(escape::is_unsafe) {
            let message = format!("must be one line of at most {MAX_REASON_BYTES} bytes");
            return Err(Refusal::invalid_field("site", "reason", message));
        }
        if self.level.has(Feature::LASTING_DRAINS) && self.pause.is_some() && reason.is_empty() {
            return Ok(Reply::None);
        }
        let earlier = self.pause.take();
        self.pause = Some(SitePause {
            user: context.user.clone(),
            reason: reason.to_owned(),
            start_time: earlier.map_or(Some(context.now), |pause| pause.start_time),
        });
        self.pause_changed(context);
        Ok(Reply::None)
    }

    /// Replies with the number of pauses that have ended: 0 or 1.
    pub(super) fn resume_site(&mut self, context: &mut Context) -> Applied {
        let was_paused = self.pause.take().is_some();
        if was_paused {
            self.pause_changed(context);
        }
        Ok(Reply::Count(was_paused.into()))
    }

    fn pause_changed(&mut self, context: &mut Context) {
        let jobs = self.indexes.runs.names().map(|name| name.to_string());
        self.suspension_changed(context, jobs.collect());
    }

    /// To be called when a node starts or stops reporting an outage.
    pub(super) fn outage_changed(&mut self, context: &mut Context, node: &str, has_ended: bool) {
        if !self.level.has(Feature::PAUSES) {
            return;
        }
        self.forget_outage_before_20(node, has_ended);
        self.suspension_changed(context, self.jobs_on(node));
    }

    fn suspension_changed(&mut self, context: &mut Context, jobs: Vec<String>) {
        context.changed(Change::Placement);
        for name in jobs {
            let attempt = self.jobs.attempt(&name);
            let parts = attempt.iter().flat_map(|attempt| &attempt.nodes);
            for part in parts.filter(|part| !part.node.is_empty()) {
                context.changed(Change::Desired(part.node.clone()));
            }
            if self.update_idle_warning(context, &name) {
                self.job_changed(context, &name);
            }
        }
    }
}
