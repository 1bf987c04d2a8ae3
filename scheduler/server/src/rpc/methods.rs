//! The table of all gRPC methods: who may call each method, which role it requires on which
//! resource, which scheduler handles it, and which limit applies.
//!
//! A row without a role is for administrators. A method that is missing from the table belongs to a
//! newer release and is also for administrators. Its service determines who may call it, and a
//! client's request is forwarded to the leader, which may know the method.
//!
//! The manual's reference shows each row's role, with the comment above the row.

use std::fmt;

use trainyard_core::access::Need;
use trainyard_proto::v1::Role as AccessRole;
use trainyard_runtime::tls::Role;

use crate::rpc::backpressure::RequestClass;

/// How the router handles a method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Method {
    /// Who may call it.
    pub callers: Callers,
    /// Which member answers it.
    pub answered_by: AnsweredBy,
    /// The limit that it counts against; `None` for the installation's internal requests.
    pub demand: Option<RequestClass>,
    /// What a client needs to call it.
    pub need: Need,
    /// The field that names the resource for `need`, such as `cluster.name`; empty for the whole
    /// site.
    pub at: &'static str,
}

const READER: Need = Need::Role(AccessRole::Reader);
const CONTRIBUTOR: Need = Need::Role(AccessRole::Contributor);
const OWNER: Need = Need::Role(AccessRole::Owner);
const OPERATOR: Need = Need::Role(AccessRole::Operator);
const ADMINISTRATOR: Need = Need::Role(AccessRole::Administrator);

/// Which calls of a method the audit trail records. Denied calls are always recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audited {
    /// No others: the method changes nothing.
    Denied,
    /// Its command, by the log entry that carries it, and calls that fail before there is one.
    Command,
    /// Every call, when its response starts.
    AtStart,
    /// Every call, when its response ends: only then is the result known.
    AtEnd,
}

/// Who may call a method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Callers {
    /// Clients, and schedulers that forward their requests.
    Clients,
    /// Agents.
    Agents,
    /// The other members.
    Members,
    /// Anyone with a certificate of this group.
    All,
    /// Anyone, with or without a certificate.
    Strangers,
}

/// Which member answers a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AnsweredBy {
    /// The leader; other members pass the call on to it.
    Leader,
    /// The leader, or the member that was asked if the client takes an answer that may be stale.
    LeaderOrStale,
    /// The leader, to which the caller must connect if it can.
    LeaderItself,
    /// The scheduler that received the request, which may be a follower. The service must catch up
    /// through [`crate::peers`].
    Asked,
}

/// A command for the log.
const CHANGE: Method = of_clients(AnsweredBy::Leader, RequestClass::Write);
/// Reads one resource.
const READ: Method = of_clients(AnsweredBy::LeaderOrStale, RequestClass::Read);
/// Reads many resources.
const LIST: Method = of_clients(AnsweredBy::LeaderOrStale, RequestClass::List);
/// A stream of changes.
const WATCH: Method = of_clients(AnsweredBy::LeaderOrStale, RequestClass::Watch);
/// Reads from agents, such as the contents of files.
const FILES: Method = of_clients(AnsweredBy::LeaderOrStale, RequestClass::Files);
/// Reads the list of schedulers.
const LIST_MEMBERS: Method = of_clients(AnsweredBy::LeaderOrStale, RequestClass::Administration);
/// A change of the group of schedulers.
const CHANGE_MEMBERS: Method = of_clients(AnsweredBy::Leader, RequestClass::Administration);
/// The state of the member that was asked.
const BACKUP: Method = of_clients(AnsweredBy::Asked, RequestClass::Administration);
/// Issues a first certificate, so the caller needs none.
const JOIN: Method = Method {
    callers: Callers::Strangers,
    answered_by: AnsweredBy::Leader,
    demand: Some(RequestClass::Write),
    need: Need::Nothing,
    at: "",
};
/// A step of a sign-in that needs the identity provider, and not the leader.
const SIGN_ON: Method = Method {
    answered_by: AnsweredBy::Asked,
    ..JOIN
};
/// Renews the caller's certificate.
const RENEW: Method = Method {
    callers: Callers::All,
    ..JOIN
};
/// An agent asks for a credential. The service checks that the certificate is a node's.
const VOUCH: Method = RENEW;
/// A command or a connection into a job or a node. The service checks the role, because only the
/// first message names the target. Survives a change of leader.
const ENTER: Method = of_clients(AnsweredBy::Asked, RequestClass::Inside);
/// As [`ENTER`], with a limit of its own, so that a user's steps leave room for their shells and
/// allocations.
const STEP: Method = of_clients(AnsweredBy::Asked, RequestClass::Steps);
/// A stream during which the leader runs jobs on nodes.
const TEST: Method = of_clients(AnsweredBy::Leader, RequestClass::Inside);
/// Files on the storage of a workspace, by way of a node.
const STORAGE: Method = of_clients(AnsweredBy::Asked, RequestClass::Files);
/// The session of a node.
const SESSION: Method = Method {
    callers: Callers::Agents,
    answered_by: AnsweredBy::LeaderItself,
    demand: None,
    need: ADMINISTRATOR,
    at: "",
};
/// Reports of followers to the leader.
const REPORT: Method = Method {
    callers: Callers::Members,
    answered_by: AnsweredBy::LeaderItself,
    demand: None,
    need: ADMINISTRATOR,
    at: "",
};
/// Raft's messages.
const REPLICATION: Method = Method {
    callers: Callers::Members,
    answered_by: AnsweredBy::Asked,
    demand: None,
    need: ADMINISTRATOR,
    at: "",
};

/// Services with their methods. Those of `trainyard.v1` are named without their package.
const SERVICES: &[(&str, &[(&str, Method)])] = &[
    (
        "AccessService",
        &[
            ("CreateUser", CHANGE),
            ("GetUser", READ.needs(Need::BeUser, "name")),
            ("ListUsers", LIST.needs(Need::List, "")),
            ("UpdateUser", CHANGE),
            ("GrantRole", CHANGE.needs(Need::GiveRole, "workspace")),
            ("RevokeRole", CHANGE.needs(Need::GiveRole, "workspace")),
            ("EnforceRoles", CHANGE),
            ("DeleteUser", CHANGE),
            ("SuspendUser", CHANGE),
            ("ResumeUser", CHANGE),
            ("CreateToken", CHANGE.needs(Need::BeUser, "parent")),
            ("ListTokens", LIST.needs(Need::BeUser, "parent")),
            ("DeleteToken", CHANGE.needs(Need::BeUser, "name")),
            ("EndSession", CHANGE.needs(Need::Nothing, "")),
            ("ListAuditRecords", LIST.needs(READER, "")),
            ("ReportCalls", REPORT),
            ("WhoAmI", READ.needs(Need::Nothing, "")),
        ],
    ),
    ("AgentService", &[("Session", SESSION)]),
    ("BackupService", &[("StreamBackup", BACKUP)]),
    (
        "CertificateService",
        &[
            ("JoinGroup", JOIN),
            ("CreateJoinToken", CHANGE.needs(OPERATOR, "")),
            ("ListJoinTokens", LIST.needs(OPERATOR, "")),
            ("DeleteJoinToken", CHANGE.needs(OPERATOR, "")),
            ("RenewCertificate", RENEW),
            ("ListCertificates", LIST.needs(READER, "")),
            ("RevokeCertificate", CHANGE),
            ("ListAuthorities", READ.needs(Need::Nothing, "")),
            ("ReplaceAuthority", CHANGE),
            ("RemoveAuthority", CHANGE),
        ],
    ),
    (
        "ClusterService",
        &[
            ("CreateCluster", CHANGE.needs(OPERATOR, "")),
            ("GetCluster", READ.needs(Need::See, "name")),
            ("ListClusters", LIST.needs(Need::List, "parent")),
            ("UpdateCluster", CHANGE.needs(OWNER, "cluster.name")),
            // The service checks the consent of both sides.
            ("ShareCluster", CHANGE.needs(Need::AnyRole, "")),
            ("DeleteCluster", CHANGE.needs(OPERATOR, "")),
            ("GetClusterQueue", LIST.needs(Need::See, "name")),
        ],
    ),
    (
        "ExperimentService",
        &[
            ("CreateExperiment", CHANGE.needs(CONTRIBUTOR, "parent")),
            ("GetExperiment", READ.needs(READER, "name")),
            ("ListExperiments", LIST.needs(Need::List, "parent")),
            ("DeleteExperiment", CHANGE.needs(OWNER, "name")),
        ],
    ),
    (
        "FileServerService",
        &[
            ("CreateFileServer", CHANGE.needs(OPERATOR, "")),
            ("GetFileServer", READ.needs(READER, "name")),
            ("ListFileServers", LIST.needs(Need::List, "parent")),
            ("DeleteFileServer", CHANGE.needs(OPERATOR, "")),
        ],
    ),
    (
        "GroupService",
        &[
            ("ListGroups", LIST.needs(READER, "")),
            ("GrantGroupRole", CHANGE.needs(Need::GiveRole, "workspace")),
            ("RevokeGroupRole", CHANGE.needs(Need::GiveRole, "workspace")),
            ("CreateTrustedHost", CHANGE),
            ("ListTrustedHosts", LIST.needs(READER, "")),
            ("DeleteTrustedHost", CHANGE),
        ],
    ),
    (
        "InsideService",
        &[
            // The service then requires `EnterJob` for the job.
            ("ExecJob", ENTER.needs(Need::AnyRole, "")),
            // The service then requires `EnterJob` for the job.
            ("ForwardJob", ENTER.needs(Need::AnyRole, "")),
            ("ExecNode", ENTER),
            ("GetJobStacks", ENTER.needs(Need::EnterJob, "job")),
        ],
    ),
    (
        "JobService",
        &[
            ("CreateJob", CHANGE.needs(Need::Submit, "parent")),
            ("CreateJobArray", CHANGE.needs(Need::Submit, "parent")),
            ("CreateJobSet", CHANGE.needs(Need::Submit, "parent")),
            ("ReadJobFile", LIST.needs(CONTRIBUTOR, "parent")),
            ("GetJob", READ.needs(READER, "name")),
            ("ListJobs", LIST.needs(Need::List, "parent")),
            ("FindJob", READ.needs(Need::List, "parent")),
            ("SearchJobs", LIST.needs(Need::List, "parent")),
            ("PreviewJob", LIST.needs(CONTRIBUTOR, "parent")),
            ("ExplainJob", LIST.needs(READER, "name")),
            ("WatchJob", WATCH.needs(READER, "name")),
            ("ListJobFiles", FILES.needs(READER, "name")),
            ("CopyJobFiles", FILES.needs(READER, "name")),
            ("StreamLogs", FILES.needs(READER, "name")),
            ("TerminateJob", CHANGE.needs(Need::EndJob, "name")),
            ("TerminateJobs", CHANGE.needs(CONTRIBUTOR, "parent")),
            ("UpdateJob", CHANGE.needs(Need::EnterJob, "job.name")),
            ("RetryJob", CHANGE.needs(Need::EnterJob, "name")),
            // The service checks the rights for each job.
            ("ChangeJobs", CHANGE.needs(Need::List, "parent")),
            ("DeleteJob", CHANGE.needs(Need::DeleteJob, "name")),
        ],
    ),
    (
        "LoginService",
        &[
            ("CreateInvitation", CHANGE),
            ("DeleteInvitations", CHANGE),
            ("LinkUser", CHANGE),
            ("GetLoginOptions", READ.needs(Need::Nothing, "")),
            ("StartSingleSignOn", SIGN_ON),
            ("FinishSingleSignOn", SIGN_ON),
            ("Login", JOIN),
        ],
    ),
    (
        "MemberService",
        &[
            ("ListMembers", LIST_MEMBERS.needs(READER, "")),
            ("AddMember", CHANGE_MEMBERS),
            ("ReplaceMember", CHANGE_MEMBERS.needs(ADMINISTRATOR, "name")),
            ("RemoveMember", CHANGE_MEMBERS.needs(ADMINISTRATOR, "name")),
            (
                "TransferLeadership",
                CHANGE_MEMBERS.needs(ADMINISTRATOR, "name"),
            ),
        ],
    ),
    (
        "NodeService",
        &[
            ("GetNode", READ.needs(Need::See, "name")),
            ("ListNodes", LIST.needs(Need::List, "")),
            ("DeleteNode", CHANGE.needs(OPERATOR, "")),
            ("RetryNode", CHANGE.needs(OPERATOR, "")),
            ("TestNodes", TEST.needs(OPERATOR, "")),
            ("ReserveNode", CHANGE.needs(OPERATOR, "")),
            ("PreviewChange", LIST.needs(OPERATOR, "")),
            ("UnreserveNode", CHANGE.needs(OPERATOR, "")),
            ("ChangeNodeHardware", CHANGE.needs(OPERATOR, "")),
            ("RebootNodes", CHANGE.needs(OPERATOR, "")),
            ("CancelReboots", CHANGE.needs(OPERATOR, "")),
            ("PauseSite", CHANGE.needs(OPERATOR, "")),
            ("ResumeSite", CHANGE.needs(OPERATOR, "")),
            ("GetSitePause", READ.needs(Need::AnyRole, "")),
            ("MarkNodeLost", CHANGE.needs(OPERATOR, "")),
            ("ListNodeMetrics", FILES.needs(READER, "job")),
            ("GetNodeClass", READ.needs(Need::AnyRole, "")),
            ("ListNodeClasses", LIST.needs(Need::List, "")),
            ("CreateNodeClass", CHANGE.needs(OPERATOR, "")),
            ("DeleteNodeClass", CHANGE.needs(OPERATOR, "")),
        ],
    ),
    (
        "NotificationService",
        &[
            ("CreateSubscription", CHANGE.needs(Need::BeUser, "parent")),
            ("ListSubscriptions", LIST.needs(Need::BeUser, "parent")),
            ("DeleteSubscription", CHANGE.needs(Need::BeUser, "name")),
            ("TestSubscription", CHANGE.needs(Need::BeUser, "name")),
        ],
    ),
    (
        "PeerService",
        &[
            ("Exchange", REPLICATION),
            ("InstallSnapshot", REPLICATION),
            ("ResumeSnapshot", REPLICATION),
            ("Join", REPLICATION),
        ],
    ),
    (
        "StepService",
        &[
            // The service then requires `EnterJob` for the job.
            ("RunStep", STEP.needs(Need::AnyRole, "")),
            ("HoldAllocation", ENTER.needs(Need::EnterJob, "job")),
            ("SignalStep", ENTER.needs(Need::EnterJob, "job")),
            ("ListRunningSteps", ENTER.needs(Need::EnterJob, "job")),
        ],
    ),
    (
        "SlurmSiteService",
        &[
            ("GetSlurmConfig", READ.needs(Need::AnyRole, "")),
            ("UpdateSlurmConfig", CHANGE),
            ("ListPartitions", READ.needs(Need::AnyRole, "")),
        ],
    ),
    (
        "StorageService",
        &[
            // The service then requires a reader of the workspace.
            ("ReadStorage", STORAGE.needs(Need::AnyRole, "")),
            // The service then requires a contributor of the workspace.
            ("ChangeStorage", STORAGE.needs(Need::AnyRole, "")),
        ],
    ),
    (
        "SummaryService",
        &[
            ("ListFinishedJobs", LIST.needs(Need::List, "parent")),
            ("ListJobSummaries", LIST.needs(Need::List, "")),
            ("ListRecentEvents", LIST.needs(Need::List, "")),
            ("GetClusterSchedule", LIST.needs(Need::See, "name")),
            ("ListQueueLengths", LIST.needs(Need::List, "")),
            ("ListWorkspaceMembers", LIST.needs(READER, "workspace")),
        ],
    ),
    (
        "UsageService",
        &[
            ("GetQuota", READ.needs(READER, "name")),
            ("UpdateQuota", CHANGE.needs(OPERATOR, "")),
            ("ListUsages", LIST.needs(Need::List, "parent")),
            ("ReportUsage", LIST.needs(Need::List, "parent")),
            ("GetJobUsage", LIST.needs(READER, "name")),
            ("GetUsageHistory", LIST.needs(Need::List, "name")),
            ("ListGpuAllocations", LIST.needs(Need::List, "parent")),
        ],
    ),
    (
        "VouchService",
        &[
            ("VouchForUser", VOUCH),
            ("VouchForJob", VOUCH),
            ("SyncAccounts", VOUCH),
        ],
    ),
    ("WatchService", &[("Watch", WATCH.needs(Need::AnyRole, ""))]),
    (
        "WorkspaceService",
        &[
            ("CreateWorkspace", CHANGE.needs(OPERATOR, "")),
            ("GetWorkspace", READ.needs(READER, "name")),
            ("ListWorkspaces", LIST.needs(Need::List, "")),
            ("UpdateWorkspace", CHANGE.needs(OWNER, "workspace.name")),
            ("DeleteWorkspace", CHANGE.needs(OPERATOR, "")),
        ],
    ),
    (
        "grpc.health.v1.Health",
        &[
            ("Check", open(RequestClass::Read)),
            ("List", open(RequestClass::List)),
            ("Watch", open(RequestClass::Watch)),
        ],
    ),
];

const fn of_clients(answered_by: AnsweredBy, demand: RequestClass) -> Method {
    Method {
        callers: Callers::Clients,
        answered_by,
        demand: Some(demand),
        need: ADMINISTRATOR,
        at: "",
    }
}

const fn of_all(demand: RequestClass) -> Method {
    Method {
        callers: Callers::All,
        answered_by: AnsweredBy::Asked,
        demand: Some(demand),
        need: Need::Nothing,
        at: "",
    }
}

/// Load balancers and gRPC libraries ask for health without credentials.
const fn open(demand: RequestClass) -> Method {
    Method {
        callers: Callers::Strangers,
        ..of_all(demand)
    }
}

/// The full names of the services that clients can call.
pub fn public_services() -> impl Iterator<Item = String> {
    let is_public = |(_, method): &(&str, Method)| {
        matches!(method.callers, Callers::Clients | Callers::Strangers)
    };
    let public = SERVICES
        .iter()
        .filter(move |(_, methods)| methods.iter().any(is_public));
    public.map(|(name, _)| {
        if name.contains('.') {
            (*name).to_owned()
        } else {
            format!("trainyard.v1.{name}")
        }
    })
}

impl Method {
    const fn needs(self, need: Need, at: &'static str) -> Self {
        Self { need, at, ..self }
    }

    /// The name under which the audit trail has the method of this path, and which of its calls it
    /// records.
    pub fn audit(path: &str) -> (&'static str, Audited) {
        let called = path.rsplit('/').next().unwrap_or(path);
        let mut names = SERVICES.iter().flat_map(|(_, methods)| *methods);
        // Callers choose the path, and must not fill the trail with names of their own.
        let name = names.find(|(name, _)| *name == called);
        let name = name.map_or("UnknownMethod", |(name, _)| name);
        let method = Self::of(path);
        let audited = match method.demand {
            _ if name == "TestSubscription" => Audited::AtStart,
            // Its service records the request that finishes the job.
            _ if name == "HoldAllocation" => Audited::Denied,
            _ if name == "ListRunningSteps" => Audited::Denied,
            Some(RequestClass::Write) => Audited::Command,
            Some(RequestClass::Inside | RequestClass::Steps) => Audited::AtStart,
            // Changes of the membership, and backups, which hold everything.
            Some(RequestClass::Administration) if method.need == ADMINISTRATOR => Audited::AtStart,
            _ if name == "ChangeStorage" => Audited::AtEnd,
            _ => Audited::Denied,
        };
        (name, audited)
    }

    /// Whether it may be a stream, which [`streams`](crate::auth::open_streams) ends when its
    /// caller loses the right to it.
    pub fn can_last(self) -> bool {
        !matches!(
            self.demand,
            None | Some(RequestClass::Write | RequestClass::Read | RequestClass::List)
        )
    }

    /// The method of this path, `/trainyard.v1.JobService/CreateJob`.
    pub fn of(path: &str) -> Self {
        let path = path.strip_prefix('/').unwrap_or(path);
        let (service, method) = path.split_once('/').unwrap_or((path, ""));
        let ours = service.strip_prefix("trainyard.v1.");
        let (_, methods) = SERVICES
            .iter()
            .find(|(name, _)| *name == ours.unwrap_or(service))
            .unwrap_or(&("", &[]));
        if let Some((_, known)) = methods.iter().find(|(name, _)| *name == method) {
            return *known;
        }
        match methods.first() {
            Some((_, first)) if matches!(first.callers, Callers::Agents | Callers::Members) => {
                *first
            }
            _ if ours.is_some() => CHANGE,
            // Reflection, and paths that no service has.
            _ => of_all(RequestClass::Read),
        }
    }
}

impl Callers {
    /// Whether this role is among the callers.
    pub fn include(self, role: &Role) -> bool {
        match (self, role) {
            (Callers::All | Callers::Strangers, _)
            | (Callers::Members, Role::Member(_))
            | (Callers::Agents, Role::Node(_))
            | (Callers::Clients, Role::Client(_) | Role::Member(_)) => true,
            (Callers::Members, Role::Node(_) | Role::Client(_))
            | (Callers::Agents, Role::Member(_) | Role::Client(_))
            | (Callers::Clients, Role::Node(_)) => false,
        }
    }
}

impl fmt::Display for Callers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Callers::Clients => "clients",
            Callers::Agents => "agents",
            Callers::Members => "schedulers",
            Callers::All | Callers::Strangers => "everyone",
        })
    }
}

#[cfg(test)]
mod tests;
