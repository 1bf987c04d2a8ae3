//! What happens to a user's jobs and credentials when the user is deleted or loses a role.
//!
//! Running attempts are left alone, and no new one starts: a deleted user's jobs are cancelled, and
//! the jobs of a user who is no longer a contributor are held, because a role can be given back.

use std::cmp::Reverse;

use trainyard_proto::v1::{Job, Origin};
use trainyard_shared::job::accessors::detail;
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_store::v1::TerminateCause;
use trainyard_store::v1::command::Kind;

use crate::apply::context::Context;
use crate::model::job::{clusters_of, is_queued, workspace_of};
use crate::model::levels::Feature;
use crate::model::outcome::Refusal;
use crate::rules::access::Lapsed;
use crate::rules::access::credentials::issuers;
use crate::rules::job_admission::Bar;
use crate::state::State;

impl State {
    /// Refuses a command that was authorized before its caller was deleted: it could create a job
    /// or a credential that outlives the user. An administrator by configuration, with a new
    /// certificate, can still create the user again. The same holds for a caller who was suspended.
    pub(in crate::apply) fn check_caller(&self, user: &str, kind: &Kind) -> Result<(), Refusal> {
        if !user.is_empty() {
            let refuse = |lapsed: Lapsed| Refusal::precondition(&format!("users/{user}"), lapsed.0);
            self.check_active(user).map_err(refuse)?;
        }
        if !self.access.deleted.contains_key(user) || matches!(kind, Kind::CreateUser(_)) {
            return Ok(());
        }
        let name = format!("users/{user}");
        if self.access.users.contains_key(&name) {
            return Ok(());
        }
        let text = format!(
            "{name} was deleted; an administrator can create the user again with trainyard user create -n {user}"
        );
        Err(Refusal::precondition(&name, text))
    }

    /// Revokes the certificates of a user who was just deleted and the tokens that depend on them,
    /// and cancels their queued jobs. Returns how many jobs.
    pub(in crate::apply) fn revoke_user(&mut self, context: &mut Context, user: &str) -> u64 {
        self.access.deleted.insert(user.to_owned(), context.index);
        self.revoke(context, &format!("client/{user}"));
        self.delete_join_tokens_of(user);
        self.delete_limits_of(context, user);
        let tokens = self.access.tokens().filter_map(|kept| kept.token.as_ref());
        let issued = tokens.filter(|token| is_issuer(user, token.origin.as_ref()));
        for token in issued.map(|token| token.name.clone()).collect::<Vec<_>>() {
            self.access.revoke(&token);
        }
        let queued = self.queued_jobs(|job| job.user == user);
        let cancel = |name: &&String| self.cancel_orphan(context, name, user);
        queued.iter().filter(cancel).count() as u64
    }

    /// Holds the queued jobs that a user could not create any more.
    pub(in crate::apply) fn hold_jobs_without_role(&mut self, context: &mut Context, user: &str) {
        self.hold_jobs_of_users_without_role(context, &[user]);
    }

    /// Holds the jobs that these users, given in sorted order, no longer have the role to run.
    pub(in crate::apply) fn hold_jobs_of_users_without_role(
        &mut self,
        context: &mut Context,
        users: &[&str],
    ) {
        if !self.level.has(Feature::REVOCATION) {
            return;
        }
        let is_theirs = |job: &Job| users.binary_search(&job.user.as_str()).is_ok();
        for name in self.queued_jobs(|job| is_theirs(job) && self.missing_role(job).is_some()) {
            self.hold(context, &name);
        }
    }

    /// Holds the queued jobs that could not be created any more because their cluster is no longer
    /// shared with their workspace.
    pub(in crate::apply) fn hold_jobs_of_former_guests(
        &mut self,
        context: &mut Context,
        cluster: &str,
        guests: &[String],
    ) {
        let is_affected = |job: &Job| {
            clusters_of(job).any(|it| it == cluster)
                && guests.iter().any(|it| it == workspace_of(&job.name))
        };
        for name in self.queued_jobs(|job| is_affected(job) && self.missing_role(job).is_some()) {
            self.hold(context, &name);
        }
    }

    /// Cancels or holds a job that has just gone back to the queue, if its user may not start it
    /// any more.
    pub(in crate::apply) fn check_requeued(&mut self, context: &mut Context, name: &str) {
        let job = self.jobs.model(name);
        let Some(job) = job.filter(|job| self.level.has(Feature::REVOCATION) && is_queued(job))
        else {
            return;
        };
        match self.bar(job) {
            Some(Bar::Deleted) => {
                let user = job.user.clone();
                self.cancel_orphan(context, name, &user);
            }
            Some(Bar::Suspended) => self.hold_for_suspension(context, name),
            Some(Bar::NoRole | Bar::NoCluster) => self.hold(context, name),
            None => {}
        }
    }

    /// The newest first, so that a job is cancelled for its own cause and not because a job that it
    /// depends on was.
    pub(super) fn queued_jobs(&self, wanted: impl Fn(&Job) -> bool) -> Vec<String> {
        let jobs = self.jobs.all_models();
        let mut jobs: Vec<_> = jobs
            .filter(|(_, job)| is_queued(job) && wanted(job))
            .collect();
        jobs.sort_by_key(|(_, job)| Reverse(job.sequence));
        jobs.iter().map(|(name, _)| name.to_string()).collect()
    }

    fn hold(&mut self, context: &mut Context, name: &str) {
        if let Some(job) = self.jobs.get_mut(name).filter(|job| !job.held) {
            job.held = true;
            self.job_changed(context, name);
        }
    }

    fn cancel_orphan(&mut self, context: &mut Context, name: &str, user: &str) -> bool {
        let message = format!(
            "The job was cancelled because its user {user} was deleted; create it again as another user."
        );
        let error = ErrorCode::UserDeleted.error(message, [detail("user", user)]);
        self.end_job_with(context, name, TerminateCause::Requested, error)
    }
}

/// Whether a credential with this origin depends on this administrator.
pub(super) fn is_issuer(user: &str, origin: Option<&Origin>) -> bool {
    issuers(origin).iter().any(|issuer| issuer == user)
}
