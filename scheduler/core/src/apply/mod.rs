//! Layer 4: applies one command of the log to the state, with one file for each family of commands.
//! May use `model`, `state` and `rules`.
//!
//! - A refusal changes nothing: every handler completes its checks before it writes.
//! - No command is trusted. Placement's plans are verified part by part, so a stale plan can never
//!   allocate a GPU twice.
//! - Nothing here may panic: an invalid command is refused in the same way on every scheduler.
//! - Messages that are stored in the state must not change at an existing feature level: see
//!   [`crate::model::replay::wording`].

pub(crate) mod access;
mod clusters;
mod context;
mod default_cluster;
mod default_storage;
mod deletion;
mod dry_run;
pub(crate) mod events;
mod experiments;
mod file_servers;
pub(crate) mod jobs;
pub(crate) mod nodes;
mod notifications;
mod plan;
mod quotas;
mod recovery;
mod repeats;
mod replay;
mod sharing;
mod slurm_config;
mod starts;
mod suspension;
mod verdicts;
mod workspaces;

use trainyard_store::v1::Command;
use trainyard_store::v1::command::Kind;

use crate::apply::context::{Applied, Context, incomplete};
use crate::model::levels::{Feature, Level};
use crate::model::outcome::{Outcome, Refusal, RefusalKind, Reply};
use crate::state::State;

pub use jobs::bulk_changes::wrong_state;

impl State {
    /// Applies the entry `index` of the log. Deterministic: the same log gives the same states and
    /// outcomes.
    pub fn apply(&mut self, index: u64, command: &Command) -> Outcome {
        self.index = index;
        let mut context = Context::new(index, command);
        context.restored_before = self.recovery.map_or(0, |recovery| recovery.index);
        let made = self.about_to_create(command);
        let before = self.before_entry(command);
        let reply = self.unless_repeated(command, |state| state.dispatch(&mut context, command));
        self.follow_rewrites(&mut context);
        self.follow_sets(&mut context);
        if let Some(caller) = &command.caller {
            self.note(index, command, caller, &reply);
        }
        self.update_fleets();
        self.limit_scripts();
        let attempts = self.indexes.runs.take_turns();
        match reply {
            Ok(reply) => {
                let more = self.settle_exports(&context.changes, &context.now);
                context.changes.extend(more);
                if let Some(before) = &before {
                    self.queue_notifications(&mut context, command, before);
                }
                Outcome {
                    reply: Ok(reply),
                    events: self.events(index, &context.changes, made.as_deref(), &context.now),
                    changes: context.changes.into_iter().collect(),
                    attempts,
                }
            }
            Err(refusal) => Outcome {
                reply: Err(refusal),
                changes: Vec::new(),
                events: Vec::new(),
                attempts: Vec::new(),
            },
        }
    }

    fn dispatch(&mut self, context: &mut Context, command: &Command) -> Applied {
        let Some(kind) = command.kind.as_ref() else {
            return Err(Refusal::new(
                RefusalKind::InvalidArgument,
                "command",
                "the command is of a kind that this version does not know",
            ));
        };
        self.check_caller(&context.user, kind)?;
        match kind {
            Kind::CreateWorkspace(c) => self.create_workspace(context, c),
            Kind::UpdateWorkspace(c) => self.update_workspace(context, c),
            Kind::DeleteWorkspace(c) => self.delete_workspace(context, c),
            Kind::CreateCluster(c) => self.create_cluster(context, c),
            Kind::DeleteCluster(c) => self.delete_cluster(context, c),
            Kind::CreateFileServer(c) => self.create_file_server(context, c),
            Kind::DeleteFileServer(c) => self.delete_file_server(context, c),
            Kind::CreateExperiment(c) => self.create_experiment(context, c),
            Kind::DeleteExperiment(c) => self.delete_experiment(context, c),
            Kind::CreateJob(c) => self.create_job(context, c),
            Kind::CreateJobArray(c) => self.create_job_array(context, c),
            Kind::CreateJobSet(c) => self.create_job_set(context, c),
            Kind::TerminateJob(c) => self.terminate_job(context, c),
            Kind::TerminateJobs(c) => self.terminate_jobs(context, c),
            Kind::DeleteJob(c) => self.delete_job(context, c),
            Kind::RemoveJobs(c) => self.remove_jobs(context, c),
            Kind::Sweep(c) => self.sweep(context, c),
            Kind::RegisterNode(c) => self.register_node(context, c),
            Kind::ReportAttempts(c) => self.report_attempts(context, c),
            Kind::MarkNodesLost(c) => self.mark_nodes_lost(context, c),
            Kind::DeleteNode(c) => self.delete_node(context, c),
            Kind::ApplyPlan(c) => self.apply_plan(context, c),
            Kind::UpdateQuota(c) => self.update_quota(context, c),
            Kind::DropUsage(c) => {
                self.drop_usage(c);
                Ok(Reply::None)
            }
            Kind::RecordHistory(c) => {
                self.record_history(c);
                Ok(Reply::None)
            }
            Kind::CreateNodeClass(c) => self.create_node_class(context, c),
            Kind::DeleteNodeClass(c) => self.delete_node_class(context, c),
            Kind::RetryNode(c) => self.retry_node(context, c),
            Kind::ChangeNodeHardware(c) => self.change_node_hardware(context, c),
            Kind::StartNodeTest(c) => self.start_node_test(context, c),
            Kind::RecordNodeTest(c) => self.record_node_test(context, c),
            Kind::RebootNodes(c) => self.reboot_nodes(context, c),
            Kind::AdvanceReboot(c) => self.advance_reboot(context, c),
            Kind::AdvanceRepair(c) => self.advance_repair(context, c),
            Kind::CancelReboots(c) => self.cancel_reboots(context, c),
            Kind::ReserveNode(c) => self.reserve_node(context, c),
            Kind::UnreserveNode(c) => self.unreserve_node(context, c),
            Kind::UpdateJob(c) => self.update_job(context, c),
            Kind::RetryJob(c) => self.retry_job(context, c),
            Kind::ChangeJobs(c) => self.change_jobs(context, c),
            Kind::SetPower(c) => self.set_power(context, c),
            Kind::UpdateCluster(c) => self.update_cluster(context, c),
            Kind::ShareCluster(c) => self.share_cluster(context, c),
            Kind::CreateUser(c) => self.create_user(context, c),
            Kind::UpdateUser(c) => self.update_user(context, c),
            Kind::DeleteUser(c) => self.delete_user(context, c),
            Kind::SuspendUser(c) => self.suspend_user(context, &c.name),
            Kind::ResumeUser(c) => self.resume_user(context, &c.name),
            Kind::CreateToken(c) => self.create_token(context, c),
            Kind::DeleteToken(c) => self.delete_token(c),
            Kind::EndSession(c) => self.end_session(context, c),
            Kind::CreateInvitation(c) => self.create_invitation(context, c),
            Kind::DeleteInvitations(c) => self.delete_invitations(c),
            Kind::Login(c) => self.login(context, c),
            Kind::LinkUser(c) => self.link_user(context, c),
            Kind::ChangeRole(c) => self.change_role(context, c),
            Kind::ChangeGroupRole(c) => self.change_group_role(context, c),
            Kind::TrustHost(c) => self.trust_host(context, c),
            Kind::RecordMemberships(c) => self.record_memberships(context, c),
            Kind::EnforceRoles(c) => self.enforce_roles(context, c),
            Kind::TakeAudit(c) => {
                self.take_audit(context.index, &context.now, &c.records);
                self.access.record_uses(&c.used_tokens);
                Ok(Reply::None)
            }
            Kind::DropAudit(c) => {
                self.drop_audit(c.through);
                Ok(Reply::None)
            }
            Kind::CreateJoinToken(c) => self.create_join_token(context, c),
            Kind::DeleteJoinToken(c) => self.delete_join_token(c),
            Kind::IssueCertificate(c) => self.issue_certificate(context, c),
            Kind::RevokeCertificate(c) => self.revoke_certificate(context, c),
            Kind::ReplaceAuthority(c) => self.replace_authority(context, c),
            Kind::RemoveAuthority(c) => self.remove_authority(context, c),
            Kind::SetSiteSettings(c) => {
                let settings = c.settings.ok_or_else(|| incomplete("settings"))?;
                self.set_site_settings(settings, c.earlier_leases_expired);
                Ok(Reply::None)
            }
            Kind::UpdateSlurmConfig(c) => self.update_slurm_config(c),
            Kind::PauseSite(c) => self.pause_site(context, c),
            Kind::ResumeSite(_) => self.resume_site(context),
            Kind::DropScripts(c) => {
                self.drop_scripts(&c.before.unwrap_or_default());
                Ok(Reply::None)
            }
            Kind::MarkNodesFenced(c) => self.mark_nodes_fenced(context, c),
            Kind::SetWitnesses(c) => self.set_witnesses(context, c),
            Kind::AbandonStarts(c) => self.abandon_starts(context, c),
            Kind::MarkNodesUnconfirmed(c) => self.mark_nodes_unconfirmed(context, c),
            Kind::StartRecovery(c) => self.start_recovery(context, c),
            Kind::CreateSubscription(c) => self.create_subscription(context, c),
            Kind::DeleteSubscription(c) => self.delete_subscription(context, c),
            Kind::SettleNotification(c) => self.settle_notification(context, c),
            Kind::SummarizeNotifications(c) => {
                self.notifications.summarize_from(&c.queue, c.sequence);
                Ok(Reply::None)
            }
            Kind::WarnOfTimeLimits(c) => self.warn_of_time_limits(context, c),
            Kind::EndRecovery(_) => self.end_recovery(context),
            Kind::ReportProgress(c) => self.report_progress(context, c),
            Kind::RaiseFeatureLevel(c) => {
                let before = self.level;
                self.level = self.level.max(Level::new(c.level));
                self.reclassify_checks(context, before);
                if !before.has(Feature::VERDICTS) && self.level.has(Feature::VERDICTS) {
                    self.rise_to_20(context);
                }
                if !before.has(Feature::SLURM) && self.level.has(Feature::SLURM) {
                    self.number_unfinished_jobs(context);
                }
                let workspaces = self
                    .workspaces
                    .values()
                    .map(|workspace| workspace.name.clone());
                for name in workspaces.collect::<Vec<_>>() {
                    self.settle_default_storage(context, &name);
                    self.settle_default_cluster(context, &name);
                }
                Ok(Reply::None)
            }
        }
    }
}
