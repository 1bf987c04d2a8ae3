//! Every method of the protocol with every role: who may call what, and what the refusal says.

use std::collections::BTreeMap;

use prost::Message as _;
use prost_types::{FileDescriptorSet, Timestamp};
use tonic::Code;
use trainyard_core::access::Need;
use trainyard_core::{State, levels};
use trainyard_grpc::access_service_client::AccessServiceClient;
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_grpc::workspace_service_client::WorkspaceServiceClient;
use trainyard_proto::v1::*;
use trainyard_scheduler::rpc::methods::{Callers, Method};
use trainyard_shared::rpc::unknown_fields::request_of;
use trainyard_shared::rpc::wire_field::text_at;
use trainyard_store::v1::{self as store, command::Kind};

use crate::common::{Group, furnish, job_request, within};

/// Users, by the letter that stands for each in the table, with what they have.
const USERS: [(char, Role, &str); 7] = [
    ('-', Role::Unspecified, ""),
    ('r', Role::Reader, "workspaces/w"),
    ('c', Role::Contributor, "workspaces/w"),
    ('o', Role::Owner, "workspaces/w"),
    ('R', Role::Reader, ""),
    ('O', Role::Operator, ""),
    ('A', Role::Administrator, ""),
];

/// Who may call each method for something in the workspace `w`, and for something that belongs to
/// no one in particular.
const TABLE: &str = "
AccessService/CreateToken A
AccessService/CreateUser A
AccessService/DeleteToken A
AccessService/DeleteUser A
AccessService/EndSession -rcoROA
AccessService/EnforceRoles A
AccessService/GetUser A
AccessService/GrantRole oOA
AccessService/ListAuditRecords ROA
AccessService/ListTokens A
AccessService/ListUsers rcoROA
AccessService/ResumeUser A
AccessService/RevokeRole oOA
AccessService/SuspendUser A
AccessService/UpdateUser A
AccessService/WhoAmI -rcoROA
BackupService/StreamBackup A
CertificateService/CreateJoinToken OA
CertificateService/DeleteJoinToken OA
CertificateService/ListAuthorities -rcoROA
CertificateService/ListCertificates ROA
CertificateService/ListJoinTokens OA
CertificateService/RemoveAuthority A
CertificateService/ReplaceAuthority A
CertificateService/RevokeCertificate A
ClusterService/CreateCluster OA
ClusterService/DeleteCluster OA
ClusterService/GetCluster rcoROA
ClusterService/GetClusterQueue rcoROA
ClusterService/ListClusters rcoROA
ClusterService/ShareCluster rcoROA
ClusterService/UpdateCluster oOA
ExperimentService/CreateExperiment coOA
ExperimentService/DeleteExperiment oOA
ExperimentService/GetExperiment rcoROA
ExperimentService/ListExperiments rcoROA
FileServerService/CreateFileServer OA
FileServerService/DeleteFileServer OA
FileServerService/GetFileServer rcoROA
FileServerService/ListFileServers rcoROA
GroupService/CreateTrustedHost A
GroupService/DeleteTrustedHost A
GroupService/GrantGroupRole oOA
GroupService/ListGroups ROA
GroupService/ListTrustedHosts ROA
GroupService/RevokeGroupRole oOA
InsideService/ExecJob rcoROA
InsideService/ExecNode A
InsideService/ForwardJob rcoROA
InsideService/GetJobStacks OA
JobService/ChangeJobs rcoROA
JobService/CopyJobFiles rcoROA
JobService/CreateJob coOA
JobService/CreateJobArray coOA
JobService/CreateJobSet coOA
JobService/DeleteJob oOA
JobService/ExplainJob rcoROA
JobService/FindJob rcoROA
JobService/GetJob rcoROA
JobService/ListJobFiles rcoROA
JobService/ListJobs rcoROA
JobService/PreviewJob coOA
JobService/ReadJobFile coOA
JobService/RetryJob OA
JobService/SearchJobs rcoROA
JobService/StreamLogs rcoROA
JobService/TerminateJob oOA
JobService/TerminateJobs coOA
JobService/UpdateJob OA
JobService/WatchJob rcoROA
LoginService/CreateInvitation A
LoginService/DeleteInvitations A
LoginService/GetLoginOptions -rcoROA
LoginService/LinkUser A
MemberService/AddMember A
MemberService/ListMembers ROA
MemberService/RemoveMember A
MemberService/ReplaceMember A
MemberService/TransferLeadership A
NodeService/CancelReboots OA
NodeService/ChangeNodeHardware OA
NodeService/CreateNodeClass OA
NodeService/DeleteNode OA
NodeService/DeleteNodeClass OA
NodeService/GetNode ROA
NodeService/GetNodeClass rcoROA
NodeService/GetSitePause rcoROA
NodeService/ListNodeClasses rcoROA
NodeService/ListNodeMetrics rcoROA
NodeService/ListNodes rcoROA
NodeService/MarkNodeLost OA
NodeService/PauseSite OA
NodeService/PreviewChange OA
NodeService/RebootNodes OA
NodeService/ReserveNode OA
NodeService/ResumeSite OA
NodeService/RetryNode OA
NodeService/TestNodes OA
NodeService/UnreserveNode OA
NotificationService/CreateSubscription A
NotificationService/DeleteSubscription A
NotificationService/ListSubscriptions A
NotificationService/TestSubscription A
SlurmSiteService/GetSlurmConfig rcoROA
SlurmSiteService/ListPartitions rcoROA
SlurmSiteService/UpdateSlurmConfig A
StepService/HoldAllocation OA
StepService/ListRunningSteps OA
StepService/RunStep rcoROA
StepService/SignalStep OA
StorageService/ChangeStorage rcoROA
StorageService/ReadStorage rcoROA
SummaryService/GetClusterSchedule rcoROA
SummaryService/ListFinishedJobs rcoROA
SummaryService/ListJobSummaries rcoROA
SummaryService/ListQueueLengths rcoROA
SummaryService/ListRecentEvents rcoROA
SummaryService/ListWorkspaceMembers rcoROA
UsageService/GetJobUsage rcoROA
UsageService/GetQuota rcoROA
UsageService/GetUsageHistory rcoROA
UsageService/ListGpuAllocations rcoROA
UsageService/ListUsages rcoROA
UsageService/ReportUsage rcoROA
UsageService/UpdateQuota OA
WatchService/Watch rcoROA
WorkspaceService/CreateWorkspace OA
WorkspaceService/DeleteWorkspace OA
WorkspaceService/GetWorkspace rcoROA
WorkspaceService/ListWorkspaces rcoROA
WorkspaceService/UpdateWorkspace oOA
";

/// The workspaces `w` and `v`, each with a job of `somebody`, and a user for each role.
fn state() -> State {
    let mut state = State::default();
    let mut apply = |kind: Kind| {
        let command = levels::command(kind, Timestamp::default());
        let reply = state.apply(state.index() + 1, &command).reply;
        reply.unwrap();
    };
    for workspace in ["workspaces/w", "workspaces/v"] {
        apply(Kind::CreateWorkspace(store::CreateWorkspace {
            workspace: Some(Workspace {
                name: workspace.into(),
                ..Workspace::default()
            }),
            ..store::CreateWorkspace::default()
        }));
        apply(Kind::CreateCluster(store::CreateCluster {
            cluster: Some(Cluster {
                name: format!("{workspace}/clusters/c"),
                scale_settings: Some(ScaleSettings {
                    manual: Some(ManualScaleSettings::default()),
                    ..ScaleSettings::default()
                }),
                ..Cluster::default()
            }),
            ..store::CreateCluster::default()
        }));
        apply(Kind::CreateExperiment(store::CreateExperiment {
            experiment: Some(Experiment {
                name: format!("{workspace}/experiments/e"),
                ..Experiment::default()
            }),
            ..store::CreateExperiment::default()
        }));
        for user in ["somebody", "c", "r"] {
            apply(Kind::CreateJob(store::CreateJob {
                job: Some(Job {
                    name: format!("{workspace}/experiments/e/jobs/{user}"),
                    uid: user.into(),
                    user: user.into(),
                    ..job_request("j", "").job.unwrap()
                }),
                ..store::CreateJob::default()
            }));
        }
    }
    for (letter, role, workspace) in USERS {
        let grant = RoleGrant {
            role: role.into(),
            workspace: workspace.into(),
        };
        apply(Kind::CreateUser(store::CreateUser {
            user: Some(User {
                name: format!("users/{}", name(letter)),
                grants: (role != Role::Unspecified)
                    .then_some(grant)
                    .into_iter()
                    .collect(),
                ..User::default()
            }),
            ..store::CreateUser::default()
        }));
    }
    apply(Kind::EnforceRoles(store::EnforceRoles::default()));
    state
}

fn name(letter: char) -> String {
    match letter {
        '-' => "nobody".to_owned(),
        letter => letter.to_string(),
    }
}

/// What a request of this method is about, in this workspace.
fn resource(service: &str, at: &str, workspace: &str) -> String {
    match (service, at) {
        (_, "") => String::new(),
        ("AccessService" | "NotificationService", "name" | "parent") => "users/somebody".to_owned(),
        ("NodeService", "name") => "nodes/n".to_owned(),
        ("JobService", "name" | "job.name") | (_, "job") => {
            format!("{workspace}/experiments/e/jobs/somebody")
        }
        (_, "workspace" | "workspace.name") => workspace.to_owned(),
        _ => format!("{workspace}/clusters/c"),
    }
}

fn may(state: &State, letter: char, need: Need, resource: &str) -> bool {
    let user = name(letter);
    let decided = state.authorize(&user, state.rights(&user, false), need, resource);
    if let Err(denied) = &decided {
        let text = denied.to_string();
        assert!(
            text.contains(&format!("{user} does not have the role ")),
            "{text}"
        );
        assert!(text.contains("trainyard user update -n"), "{text}");
    }
    decided.is_ok()
}

#[test]
fn every_method_is_for_the_roles_that_the_table_says() {
    let state = state();
    let files = FileDescriptorSet::decode(trainyard_proto::FILE_DESCRIPTOR_SET).unwrap();
    let services = files.file.iter().flat_map(|file| &file.service);
    let mut found = BTreeMap::new();
    for service in services {
        for method in &service.method {
            let (service, name) = (service.name(), method.name());
            let known = Method::of(&format!("/trainyard.v1.{service}/{name}"));
            if known.callers != Callers::Clients
                || service.starts_with("Node") && service != "NodeService"
            {
                continue;
            }
            if let Some(request) = request_of(&format!("trainyard.v1.{service}"), name)
                && !known.at.is_empty()
            {
                assert_eq!(
                    text_at(&request, &[], known.at),
                    Some(""),
                    "{service}/{name}"
                );
            }
            let may = |workspace: &str| {
                let resource = resource(service, known.at, workspace);
                let letters = USERS.iter().map(|(letter, ..)| *letter);
                letters
                    .filter(|letter| may(&state, *letter, known.need, &resource))
                    .collect::<String>()
            };
            let here = may("workspaces/w");
            if known.at.is_empty() || service == "AccessService" && known.at != "workspace" {
                assert_eq!(here, may("workspaces/v"));
            } else {
                // Roles in one workspace give nothing in another.
                let site: String = here.chars().filter(|c| c.is_uppercase()).collect();
                assert_eq!(may("workspaces/v"), site, "{service}/{name}");
            }
            found.insert(format!("{service}/{name}"), here);
        }
    }
    let lines: Vec<String> = found
        .iter()
        .map(|(name, who)| format!("{name} {who}"))
        .collect();
    let expected: Vec<&str> = TABLE.trim().lines().collect();
    assert_eq!(lines, expected);
}

#[test]
fn a_job_can_be_cancelled_by_its_user_and_by_workspace_owners() {
    let state = state();
    let end = |letter, job: &str| may(&state, letter, Need::EndJob, job);
    let (own, other) = (
        "workspaces/w/experiments/e/jobs/c",
        "workspaces/w/experiments/e/jobs/somebody",
    );
    assert!(end('c', own) && !end('c', other) && !end('r', other));
    assert!(end('o', own) && end('o', other) && end('O', other) && !end('R', other));
    // A name in a job gives nothing to somebody without a role there.
    assert!(!end('c', "workspaces/v/experiments/e/jobs/c"));
    // A user who is now only a reader can cancel their job, but not retry it.
    let own = "workspaces/w/experiments/e/jobs/r";
    assert!(end('r', own) && !may(&state, 'r', Need::EnterJob, own));
    let enter = |letter, job: &str| may(&state, letter, Need::EnterJob, job);
    assert!(enter('c', "workspaces/w/experiments/e/jobs/c") && enter('O', other));
    assert!(!enter('o', other) && !enter('c', other) && !enter('R', other));
    let user = |letter, resource: &str| may(&state, letter, Need::BeUser, resource);
    assert!(user('-', "users/nobody/tokens/t") && !user('O', "users/nobody"));
    assert!(!may(&state, 'O', Need::GiveRole, "") && may(&state, 'A', Need::GiveRole, ""));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_and_watches_show_what_the_caller_may_read() {
    let group = Group::start_with(1, |config| config.administrators = vec!["admin".into()]).await;
    group.leader().await;
    let admin = group.admin(0);
    furnish(&admin, 0).await;
    let mut workspaces = WorkspaceServiceClient::new(admin.clone());
    let other = CreateWorkspaceRequest {
        workspace_id: "other".into(),
        ..CreateWorkspaceRequest::default()
    };
    workspaces.create_workspace(other).await.unwrap();
    let ann = crate::access::user(&group, "ann", &[(Role::Contributor, "workspaces/w")]).await;

    let list = ann.unary(|calls| async move {
        let mut service = WorkspaceServiceClient::new(calls);
        service
            .list_workspaces(ListWorkspacesRequest::default())
            .await
    });
    let names = list.await.unwrap().workspaces.into_iter().map(|w| w.name);
    assert_eq!(names.collect::<Vec<_>>(), ["workspaces/w"]);
    let mut events = ann.watch(WatchRequest {
        start_revision: 1,
        until_now: true,
        ..WatchRequest::default()
    });
    while let Some(event) = within("an event", events.message()).await.unwrap() {
        let hidden = event.name.starts_with("workspaces/other") || event.name.starts_with("nodes/");
        assert!(!hidden, "{event:?}");
    }

    // One's own jobs end; those of others are left alone.
    JobServiceClient::new(admin.clone())
        .create_job(job_request("of-admin", ""))
        .await
        .unwrap();
    let create = ann.unary(|calls| async move {
        let mut service = JobServiceClient::new(calls);
        service.create_job(job_request("of-ann", "")).await
    });
    create.await.unwrap();
    let end = |name: &'static str| {
        ann.unary(move |calls| async move {
            let name = format!("workspaces/w/experiments/e/jobs/{name}");
            let mut service = JobServiceClient::new(calls);
            service.terminate_job(TerminateJobRequest { name }).await
        })
    };
    let refused = end("of-admin").await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    assert!(
        refused.message().contains("of-admin belongs to admin"),
        "{refused}"
    );
    let hold = |filter: &'static str| {
        ann.unary(move |calls| async move {
            let request = ChangeJobsRequest {
                parent: "workspaces/-/experiments/-".into(),
                filter: filter.into(),
                change: Some(JobChange {
                    action: JobAction::Hold.into(),
                    ..JobChange::default()
                }),
                ..ChangeJobsRequest::default()
            };
            JobServiceClient::new(calls).change_jobs(request).await
        })
    };
    let held = hold("").await.unwrap();
    assert_eq!(held.jobs, ["workspaces/w/experiments/e/jobs/of-ann"]);
    let [skipped] = &held.skipped[..] else {
        panic!("{held:?}")
    };
    assert!(skipped.refused && skipped.reason.contains("of-admin belongs to admin"));
    let denied = hold("user = admin").await.unwrap_err();
    assert_eq!(denied.code(), Code::PermissionDenied);
    let all = ann.unary(|calls| async move {
        let request = TerminateJobsRequest {
            parent: "workspaces/w/experiments/e".into(),
            filter: "state = queued".into(),
        };
        JobServiceClient::new(calls).terminate_jobs(request).await
    });
    assert_eq!(all.await.unwrap().terminated, 1);
    let update = ann.unary(|calls| async move {
        let request = UpdateWorkspaceRequest::default();
        WorkspaceServiceClient::new(calls)
            .update_workspace(request)
            .await
    });
    assert_eq!(update.await.unwrap_err().code(), Code::PermissionDenied);

    // No one can lock everybody out.
    let mut access = AccessServiceClient::new(admin);
    let name = "users/admin".to_owned();
    let last = access.delete_user(DeleteUserRequest {
        name,
        ..DeleteUserRequest::default()
    });
    let refused = last.await.unwrap_err();
    assert!(
        refused.message().contains("last administrator"),
        "{refused}"
    );
    let off = access.enforce_roles(EnforceRolesRequest { off: true });
    assert!(off.await.unwrap_err().message().contains("scheduler.toml"));
    group.stop().await;
}
