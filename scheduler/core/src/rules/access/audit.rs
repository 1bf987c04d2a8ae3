//! The audit trail: who requested which change, from where, and with what result.
//!
//! A record is derived from the log entry that carries the command, so it needs no extra entry.
//! Schedulers submit in batches the records of requests that never became a command, such as
//! refused requests and membership changes. The state keeps the newest records. The leader exports
//! older records before dropping them, but records that it cannot export in time are dropped
//! anyway.

use prost_types::Timestamp;
use trainyard_proto::v1::{AuditRecord, JobAction, JobChange};
use trainyard_shared::text::escape;
use trainyard_store::v1::command::Kind;
use trainyard_store::v1::{Caller, Command};

use crate::model::levels::Feature;
use crate::model::outcome::{Refusal, RefusalKind, Reply};
use crate::model::replay::wording;
use crate::state::State;
use crate::state::audit::MAX_TEXT;

/// Records that stay when others are exported.
const KEPT: usize = 10_000;
/// Result of what was carried out.
pub const OK: &str = "OK";

impl State {
    /// At least `limit` records after this revision, as far as there are so many; the oldest first,
    /// those of one revision together.
    pub fn audit_records(&self, after: u64, limit: usize) -> Vec<AuditRecord> {
        self.access.audit.slice(after, limit)
    }

    /// The oldest records, once there are more than are kept: to be exported and dropped.
    pub fn old_audit_records(&self, limit: usize) -> Vec<AuditRecord> {
        if self.access.audit.len() >= KEPT + limit {
            self.access.audit.slice(0, limit)
        } else {
            Vec::new()
        }
    }

    /// Drops the records up to this revision.
    pub(crate) fn drop_audit(&mut self, through: u64) {
        self.access.audit.drop_through(through);
    }

    /// Takes over what members have seen: calls that never became a command.
    pub(crate) fn take_audit(&mut self, index: u64, now: &Timestamp, records: &[AuditRecord]) {
        for record in records {
            self.access.audit.push(AuditRecord {
                revision: index,
                time: record.time.or(Some(*now)),
                credential: self.stored_credential(&record.credential),
                ..record.clone()
            });
        }
    }

    /// Older releases do not know the field.
    fn stored_credential(&self, credential: &str) -> String {
        if !self.level.has(Feature::CREDENTIALS) {
            return String::new();
        }
        credential.to_owned()
    }

    /// Records the result of a command that a user requested.
    pub(crate) fn note(
        &mut self,
        index: u64,
        command: &Command,
        caller: &Caller,
        reply: &Result<Reply, Refusal>,
    ) {
        let Some((action, resource)) = command.kind.as_ref().and_then(asked) else {
            return;
        };
        let (result, message) = match reply {
            Ok(reply) => (OK, details(command, reply)),
            Err(refusal) => (
                reason(refusal.kind),
                wording::stored_refusal(refusal, self.level),
            ),
        };
        let mut record = AuditRecord {
            revision: index,
            time: command.time,
            user: caller.user.clone(),
            address: caller.address.clone(),
            action: action.to_owned(),
            resource: resource.to_owned(),
            result: result.to_owned(),
            message,
            count: 1,
            credential: self.stored_credential(&caller.credential),
        };
        if let Some(Kind::ChangeJobs(change)) = &command.kind
            && let [only] = change.job_ids.as_slice()
        {
            record.resource = format!("{resource}/jobs/{only}");
        }
        let created = match (&command.kind, reply) {
            (Some(Kind::CreateJob(it)), Ok(Reply::Job(job))) if it.append_number => {
                Some(job.number)
            }
            (Some(Kind::CreateJobArray(it)), Ok(Reply::JobArray(array))) if it.append_number => {
                Some(array.number)
            }
            (Some(Kind::CreateJobSet(it)), Ok(Reply::JobArray(set))) if it.append_number => {
                Some(set.number)
            }
            _ => None,
        };
        if let Some(number) = created {
            record.resource = format!("{resource}-{number}");
        }
        if self.has_feature(Feature::REVOCATION) {
            escape_record(&mut record);
        }
        self.access.audit.push(record);
    }
}

/// What a change of several jobs did and to which of them, the new groups of a user, or the reason
/// of a pause. Empty for other commands.
fn details(command: &Command, reply: &Reply) -> String {
    const NAMED: usize = 20;
    if let Some(Kind::PauseSite(command)) = &command.kind {
        return command.reason.clone();
    }
    if let Some(Kind::RecordMemberships(command)) = &command.kind {
        let memberships = command
            .updates
            .iter()
            .filter_map(|it| it.membership.as_ref());
        let groups = memberships.flat_map(|it| &it.groups).take(NAMED);
        let groups: Vec<&str> = groups.map(String::as_str).collect();
        return format!("groups: [{}]", groups.join(", "));
    }
    let (Some(Kind::ChangeJobs(command)), Reply::Skipped(skipped)) = (&command.kind, reply) else {
        return String::new();
    };
    let ids = &command.job_ids;
    let signal = command.change.as_ref().map_or("", |change| &change.signal);
    let changed = ids.len().saturating_sub(skipped.len());
    let named: Vec<&str> = ids.iter().take(NAMED).map(String::as_str).collect();
    let more = if ids.len() > NAMED { ", ..." } else { "" };
    let text = format!(
        "{signal} for {changed} of {} jobs: {}{more}",
        ids.len(),
        named.join(", ")
    );
    text.trim_start().to_owned()
}

/// Bounds the text of a record and escapes its control characters: callers choose names, and
/// messages repeat them.
pub fn escape_record(record: &mut AuditRecord) {
    for text in [
        &mut record.user,
        &mut record.address,
        &mut record.action,
        &mut record.resource,
        &mut record.result,
        &mut record.message,
        &mut record.credential,
    ] {
        *text = escape::bounded(text, MAX_TEXT);
    }
}

/// As clients get it in `google.rpc.ErrorInfo`.
pub fn reason(kind: RefusalKind) -> &'static str {
    match kind {
        RefusalKind::NotFound => "NOT_FOUND",
        RefusalKind::AlreadyExists => "ALREADY_EXISTS",
        RefusalKind::FailedPrecondition => "FAILED_PRECONDITION",
        RefusalKind::InvalidArgument => "INVALID_ARGUMENT",
        RefusalKind::Aborted => "CONFLICT",
        RefusalKind::ResourceExhausted => "QUOTA_EXCEEDED",
        RefusalKind::FeatureLevel => trainyard_shared::rpc::reason::FEATURE_LEVEL,
    }
}

/// The method that a client has called, and the resource that it was about. `None`: what no client
/// asks for.
fn asked(kind: &Kind) -> Option<(&'static str, &str)> {
    macro_rules! name {
        ($from:expr, $field:ident) => {
            $from.$field.as_ref().map_or("", |it| it.name.as_str())
        };
    }
    Some(match kind {
        Kind::CreateWorkspace(c) => ("CreateWorkspace", name!(c, workspace)),
        Kind::UpdateWorkspace(c) => ("UpdateWorkspace", name!(c, workspace)),
        Kind::DeleteWorkspace(c) => ("DeleteWorkspace", &c.name),
        Kind::CreateCluster(c) => ("CreateCluster", name!(c, cluster)),
        Kind::UpdateCluster(c) => ("UpdateCluster", name!(c, cluster)),
        Kind::ShareCluster(c) => ("ShareCluster", &c.name),
        Kind::DeleteCluster(c) => ("DeleteCluster", &c.name),
        Kind::CreateFileServer(c) => ("CreateFileServer", name!(c, file_server)),
        Kind::DeleteFileServer(c) => ("DeleteFileServer", &c.name),
        Kind::CreateExperiment(c) => ("CreateExperiment", name!(c, experiment)),
        Kind::DeleteExperiment(c) => ("DeleteExperiment", &c.name),
        Kind::CreateJob(c) => ("CreateJob", name!(c, job)),
        Kind::CreateJobArray(c) => ("CreateJobArray", name!(c, job)),
        Kind::CreateJobSet(c) => ("CreateJobSet", name!(c, job)),
        Kind::TerminateJob(c) => ("TerminateJob", &c.name),
        Kind::TerminateJobs(c) => {
            // All of one experiment.
            let first = c.jobs.first().map_or("", |job| job.name.as_str());
            let experiment = first
                .rsplit_once("/jobs/")
                .map_or(first, |(parent, _)| parent);
            ("TerminateJobs", experiment)
        }
        Kind::UpdateJob(c) => ("UpdateJob", name!(c, job)),
        Kind::RetryJob(c) => ("RetryJob", name!(c, job)),
        Kind::ChangeJobs(c) => {
            let action = match c.change.as_ref().map(JobChange::action).unwrap_or_default() {
                JobAction::Unspecified => "ChangeJobs",
                JobAction::Hold => "HoldJobs",
                JobAction::Release => "ReleaseJobs",
                JobAction::Update => "UpdateJobs",
                JobAction::Retry => "RetryJobs",
                JobAction::Requeue => "RequeueJobs",
                JobAction::Signal => "SignalJobs",
                JobAction::Terminate => "TerminateJobs",
                JobAction::Delete => "DeleteJobs",
            };
            (action, &c.experiment)
        }
        Kind::DeleteJob(c) => ("DeleteJob", &c.name),
        Kind::DeleteNode(c) => ("DeleteNode", &c.name),
        Kind::RetryNode(c) => ("RetryNode", &c.name),
        Kind::ChangeNodeHardware(c) => ("ChangeNodeHardware", &c.name),
        Kind::RebootNodes(c) => {
            let first = c.request.as_ref().and_then(|it| it.nodes.first());
            ("RebootNodes", first.map_or("", String::as_str))
        }
        Kind::CancelReboots(c) => ("CancelReboots", c.nodes.first().map_or("", String::as_str)),
        Kind::ReserveNode(c) => ("ReserveNode", &c.node),
        Kind::UnreserveNode(c) => ("UnreserveNode", &c.node),
        Kind::MarkNodesLost(c) => {
            let first = c.nodes.first().map_or("", |lost| lost.node.as_str());
            ("MarkNodeLost", first)
        }
        Kind::UpdateQuota(c) => ("UpdateQuota", name!(c, quota)),
        Kind::CreateNodeClass(c) => ("CreateNodeClass", name!(c, node_class)),
        Kind::DeleteNodeClass(c) => ("DeleteNodeClass", &c.name),
        Kind::CreateUser(c) => ("CreateUser", name!(c, user)),
        Kind::UpdateUser(c) => ("UpdateUser", name!(c, user)),
        Kind::DeleteUser(c) => ("DeleteUser", &c.name),
        Kind::SuspendUser(c) => ("SuspendUser", &c.name),
        Kind::ResumeUser(c) => ("ResumeUser", &c.name),
        Kind::ChangeRole(c) if c.revoke => ("RevokeRole", &c.user),
        Kind::ChangeRole(c) => ("GrantRole", &c.user),
        Kind::ChangeGroupRole(c) if c.revoke => ("RevokeGroupRole", &c.group),
        Kind::ChangeGroupRole(c) => ("GrantGroupRole", &c.group),
        Kind::TrustHost(c) if c.revoke => ("DeleteTrustedHost", &c.name),
        Kind::TrustHost(c) => ("CreateTrustedHost", &c.name),
        Kind::RecordMemberships(c) => {
            let first = c.updates.first();
            ("RecordMemberships", first.map_or("", |it| it.user.as_str()))
        }
        Kind::UpdateSlurmConfig(_) => ("UpdateSlurmConfig", "slurm"),
        Kind::PauseSite(_) => ("PauseSite", ""),
        Kind::ResumeSite(_) => ("ResumeSite", ""),
        Kind::EnforceRoles(_) => ("EnforceRoles", ""),
        Kind::CreateToken(c) => {
            let kept = c.token.as_ref().and_then(|kept| kept.token.as_ref());
            ("CreateToken", kept.map_or("", |token| token.name.as_str()))
        }
        Kind::DeleteToken(c) => ("DeleteToken", &c.name),
        Kind::EndSession(c) => ("EndSession", &c.token),
        Kind::CreateInvitation(c) => {
            let user = c.permit.as_ref().map_or("", |it| it.user.as_str());
            ("CreateInvitation", user)
        }
        Kind::DeleteInvitations(c) => ("DeleteInvitations", &c.name),
        Kind::Login(c) => ("Login", name!(c, token)),
        Kind::LinkUser(c) => ("LinkUser", &c.user),
        Kind::CreateJoinToken(c) => {
            let kept = c.token.as_ref().and_then(|kept| kept.token.as_ref());
            (
                "CreateJoinToken",
                kept.map_or("", |token| token.name.as_str()),
            )
        }
        Kind::DeleteJoinToken(c) => ("DeleteJoinToken", &c.name),
        Kind::IssueCertificate(c) if c.join_token.is_empty() => {
            ("RenewCertificate", name!(c, certificate))
        }
        Kind::IssueCertificate(c) => ("JoinGroup", name!(c, certificate)),
        Kind::RevokeCertificate(c) => ("RevokeCertificate", &c.name),
        Kind::CreateSubscription(c) => ("CreateSubscription", name!(c, subscription)),
        Kind::DeleteSubscription(c) => ("DeleteSubscription", &c.name),
        Kind::ReplaceAuthority(_) => ("ReplaceAuthority", ""),
        Kind::RemoveAuthority(_) => ("RemoveAuthority", ""),
        Kind::RegisterNode(_)
        | Kind::ReportAttempts(_)
        | Kind::ApplyPlan(_)
        | Kind::Sweep(_)
        | Kind::RemoveJobs(_)
        | Kind::SetPower(_)
        | Kind::AdvanceReboot(_)
        | Kind::AdvanceRepair(_)
        | Kind::StartNodeTest(_)
        | Kind::RecordNodeTest(_)
        | Kind::DropUsage(_)
        | Kind::DropScripts(_)
        | Kind::RecordHistory(_)
        | Kind::RaiseFeatureLevel(_)
        | Kind::SetSiteSettings(_)
        | Kind::MarkNodesFenced(_)
        | Kind::SetWitnesses(_)
        | Kind::MarkNodesUnconfirmed(_)
        | Kind::AbandonStarts(_)
        | Kind::StartRecovery(_)
        | Kind::EndRecovery(_)
        | Kind::SettleNotification(_)
        | Kind::SummarizeNotifications(_)
        | Kind::WarnOfTimeLimits(_)
        | Kind::ReportProgress(_)
        | Kind::TakeAudit(_)
        | Kind::DropAudit(_) => return None,
    })
}
