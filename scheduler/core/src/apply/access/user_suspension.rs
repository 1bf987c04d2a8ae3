//! Suspends and resumes a user. Nothing is deleted, so that resuming restores everything.
//!
//! `rules::access::credentials` refuses the credentials of a suspended user. This file stops and
//! holds their jobs.

use trainyard_proto::v1::{ExecutionState, Job};
use trainyard_shared::job::accessors::{detail, forbids_requeue};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::names::last_segment;
use trainyard_store::v1::TerminateCause;

use crate::apply::access::roles::last_administrator;
use crate::apply::context::{Applied, Context};
use crate::model::outcome::{Change, Refusal, Reply};
use crate::state::State;

impl State {
    pub(in crate::apply) fn suspend_user(&mut self, context: &mut Context, name: &str) -> Applied {
        let mut user = Refusal::if_missing(self.user(name), name)?.clone();
        let id = last_segment(name);
        if user.suspend_time.is_some() {
            return Ok(Reply::User(user));
        }
        if context.user == id {
            let text = "you cannot suspend yourself; ask another administrator";
            return Err(Refusal::precondition(name, text));
        }
        if self.is_last_administrator(name) {
            return Err(last_administrator(name));
        }
        (user.suspend_time, user.etag) = (Some(context.now), context.etag());
        self.access.users.insert(name.to_owned(), user.clone());
        for job in self.queued_jobs(|job| job.user == id) {
            self.hold_for_suspension(context, &job);
        }
        let running: Vec<String> = self.running_jobs_of(id).map(str::to_owned).collect();
        for job in running {
            self.stop_for_suspension(context, &job, id);
        }
        // Jobs that were stopping already lose their own grace time too.
        for (node, jobs) in &self.indexes.holdings {
            if (jobs.keys()).any(|job| self.jobs.open(job).is_some_and(|job| job.user == id)) {
                context.changed(Change::Desired(node.clone()));
            }
        }
        Ok(Reply::User(user))
    }

    pub(in crate::apply) fn resume_user(&mut self, context: &mut Context, name: &str) -> Applied {
        let mut user = Refusal::if_missing(self.user(name), name)?.clone();
        if user.suspend_time.take().is_none() {
            return Ok(Reply::User(user));
        }
        user.etag = context.etag();
        self.access.users.insert(name.to_owned(), user.clone());
        let jobs = self.jobs.all_models();
        let held = jobs.filter(|(_, job)| job.held_by_suspension && job.user == last_segment(name));
        // The user may have lost a role meanwhile.
        let held = held.map(|(name, job)| (name.to_string(), self.missing_role(job).is_some()));
        for (name, stays_held) in held.collect::<Vec<_>>() {
            if let Some(job) = self.jobs.get_mut(&name) {
                (job.held, job.held_by_suspension) = (stays_held, false);
                if job.execution_state() == ExecutionState::Queued {
                    self.job_changed(context, &name);
                }
            }
        }
        Ok(Reply::User(user))
    }

    /// A job that is held already stays held after the suspension.
    pub(in crate::apply) fn hold_for_suspension(&mut self, context: &mut Context, name: &str) {
        if let Some(job) = self.jobs.get_mut(name).filter(|job| !job.held) {
            (job.held, job.held_by_suspension) = (true, true);
            self.job_changed(context, name);
        }
    }

    /// The job is held when it returns to the queue.
    fn stop_for_suspension(&mut self, context: &mut Context, name: &str, user: &str) {
        let job = self.jobs.model(name);
        if !job.is_some_and(|job| job.spec.iter().any(forbids_requeue)) {
            // Refused only for an attempt that is stopping already.
            let _ = self.requeue_on_request(context, name, false, "");
            return;
        }
        let message = format!(
            "The job was cancelled because its user {user} was suspended and it does not allow a requeue; submit it again after the suspension."
        );
        let error = ErrorCode::UserSuspended.error(message, [detail("user", user)]);
        self.end_job_with(context, name, TerminateCause::Requested, error);
    }

    /// Refuses to release or retry the job of a suspended user.
    pub(in crate::apply) fn check_may_start(&self, job: &Job) -> Result<(), Refusal> {
        let checked = self.check_active(&job.user);
        checked.map_err(|lapsed| Refusal::precondition(&job.name, lapsed.0))
    }
}
