//! The client for the schedulers' gRPC API: one typed method per RPC, on top of the shared client
//! that finds a scheduler and retries. It must never interpret responses: a failed request returns
//! its `Status`.

pub(crate) mod clock;
pub(crate) mod errors;
mod jobs;
mod pages;

use trainyard_grpc::access_service_client::AccessServiceClient;
use trainyard_grpc::certificate_service_client::CertificateServiceClient;
use trainyard_grpc::cluster_service_client::ClusterServiceClient;
use trainyard_grpc::experiment_service_client::ExperimentServiceClient;
use trainyard_grpc::file_server_service_client::FileServerServiceClient;
use trainyard_grpc::group_service_client::GroupServiceClient;
use trainyard_grpc::inside_service_client::InsideServiceClient;
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_grpc::login_service_client::LoginServiceClient;
use trainyard_grpc::member_service_client::MemberServiceClient;
use trainyard_grpc::node_service_client::NodeServiceClient;
use trainyard_grpc::notification_service_client::NotificationServiceClient;
use trainyard_grpc::slurm_site_service_client::SlurmSiteServiceClient;
use trainyard_grpc::summary_service_client::SummaryServiceClient;
use trainyard_grpc::usage_service_client::UsageServiceClient;
use trainyard_grpc::workspace_service_client::WorkspaceServiceClient;
use trainyard_proto::v1::*;
use trainyard_runtime::client::{Client, MAX_MESSAGE_BYTES, new_request_id};

use tonic::Status;
use tonic::metadata::MetadataMap;

pub(crate) use jobs::Query;

/// Boxed, because each command would otherwise compile the polling and dropping of its calls again.
type Reply<'a, T> = std::pin::Pin<Box<dyn Future<Output = Result<T, Status>> + Send + 'a>>;

/// Clones share connections.
#[derive(Clone)]
pub(crate) struct Api {
    client: Client,
}

/// Defines methods that go through the named method of [`Client`], which decides when to retry.
macro_rules! methods {
    (through $send:ident; $($client:ident: $method:ident($request:ident) -> $reply:ty;)*) => {
        $(
            pub(crate) fn $method(&self, request: $request) -> Reply<'_, $reply> {
                Box::pin(self.client.$send(move |channel| {
                    let request = request.clone();
                    let mut stub = $client::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
                    async move { stub.$method(request).await }
                }))
            }
        )*
    };
}

/// Like `methods`, for requests that need only the name of a resource.
macro_rules! methods_by_name {
    (through $send:ident; $($client:ident: $method:ident($request:ident) -> $reply:ty;)*) => {
        $(
            pub(crate) fn $method(&self, name: &str) -> Reply<'_, $reply> {
                let request = $request { name: name.to_owned(), ..$request::default() };
                Box::pin(self.client.$send(move |channel| {
                    let request = request.clone();
                    let mut stub = $client::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
                    async move { stub.$method(request).await }
                }))
            }
        )*
    };
}

/// Defines methods that list all children of a parent, and fail if the parent does not exist.
macro_rules! children {
    ($($name:ident($request:ident) -> $item:ty;)*) => {
        $(
            #[doc = concat!("All that `", stringify!($request), "` lists below a parent.")]
            pub(crate) async fn $name(&self, parent: &str) -> Result<Vec<$item>, Status> {
                let items = self.list($request { parent: parent.to_owned(), ..$request::default() }).await?;
                if items.is_empty() {
                    self.check_parent_exists(parent).await?;
                }
                Ok(items)
            }
        )*
    };
}

impl Api {
    pub(crate) fn new(client: Client) -> Self {
        Self { client }
    }

    /// The client itself, for streams.
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    methods! {
        through unary;
        WorkspaceServiceClient: create_workspace(CreateWorkspaceRequest) -> Workspace;
        WorkspaceServiceClient: list_workspaces(ListWorkspacesRequest) -> ListWorkspacesResponse;
        CertificateServiceClient: create_join_token(CreateJoinTokenRequest) -> CreateJoinTokenResponse;
        CertificateServiceClient: list_join_tokens(ListJoinTokensRequest) -> ListJoinTokensResponse;
        CertificateServiceClient: list_certificates(ListCertificatesRequest) -> ListCertificatesResponse;
        CertificateServiceClient: revoke_certificate(RevokeCertificateRequest) -> Certificate;
        CertificateServiceClient: list_authorities(ListAuthoritiesRequest) -> ListAuthoritiesResponse;
        ClusterServiceClient: create_cluster(CreateClusterRequest) -> Cluster;
        ClusterServiceClient: get_cluster_queue(GetClusterQueueRequest) -> ClusterQueue;
        ClusterServiceClient: list_clusters(ListClustersRequest) -> ListClustersResponse;
        FileServerServiceClient: create_file_server(CreateFileServerRequest) -> FileServer;
        FileServerServiceClient: list_file_servers(ListFileServersRequest) -> ListFileServersResponse;
        ExperimentServiceClient: create_experiment(CreateExperimentRequest) -> Experiment;
        ExperimentServiceClient: list_experiments(ListExperimentsRequest) -> ListExperimentsResponse;
        JobServiceClient: create_job(CreateJobRequest) -> Job;
        JobServiceClient: create_job_array(CreateJobArrayRequest) -> CreateJobArrayResponse;
        JobServiceClient: create_job_set(CreateJobSetRequest) -> CreateJobArrayResponse;
        JobServiceClient: search_jobs(SearchJobsRequest) -> SearchJobsResponse;
        JobServiceClient: find_job(FindJobRequest) -> FindJobResponse;
        JobServiceClient: list_jobs(ListJobsRequest) -> ListJobsResponse;
        JobServiceClient: list_job_files(ListJobFilesRequest) -> ListJobFilesResponse;
        InsideServiceClient: get_job_stacks(GetJobStacksRequest) -> JobStacks;
        NodeServiceClient: list_nodes(ListNodesRequest) -> ListNodesResponse;
        NodeServiceClient: list_node_metrics(ListNodeMetricsRequest) -> ListNodeMetricsResponse;
        NodeServiceClient: reserve_node(ReserveNodeRequest) -> Node;
        NodeServiceClient: preview_change(PreviewChangeRequest) -> ChangeImpact;
        NodeServiceClient: unreserve_node(UnreserveNodeRequest) -> Node;
        NodeServiceClient: change_node_hardware(ChangeNodeHardwareRequest) -> Node;
        NodeServiceClient: reboot_nodes(RebootNodesRequest) -> RebootNodesResponse;
        NodeServiceClient: cancel_reboots(CancelRebootsRequest) -> CancelRebootsResponse;
        NodeServiceClient: pause_site(PauseSiteRequest) -> SitePause;
        NodeServiceClient: resume_site(ResumeSiteRequest) -> ResumeSiteResponse;
        NodeServiceClient: get_site_pause(GetSitePauseRequest) -> GetSitePauseResponse;
        NodeServiceClient: list_node_classes(ListNodeClassesRequest) -> ListNodeClassesResponse;
        NodeServiceClient: create_node_class(CreateNodeClassRequest) -> NodeClass;
        SummaryServiceClient: list_job_summaries(ListJobSummariesRequest) -> ListJobSummariesResponse;
        UsageServiceClient: list_usages(ListUsagesRequest) -> ListUsagesResponse;
        UsageServiceClient: report_usage(ReportUsageRequest) -> ReportUsageResponse;
        UsageServiceClient: get_usage_history(GetUsageHistoryRequest) -> UsageHistory;
        UsageServiceClient: list_gpu_allocations(ListGpuAllocationsRequest) -> ListGpuAllocationsResponse;
        AccessServiceClient: create_user(CreateUserRequest) -> User;
        AccessServiceClient: list_users(ListUsersRequest) -> ListUsersResponse;
        AccessServiceClient: grant_role(GrantRoleRequest) -> User;
        AccessServiceClient: revoke_role(RevokeRoleRequest) -> User;
        AccessServiceClient: enforce_roles(EnforceRolesRequest) -> EnforceRolesResponse;
        AccessServiceClient: create_token(CreateTokenRequest) -> CreateTokenResponse;
        AccessServiceClient: list_tokens(ListTokensRequest) -> ListTokensResponse;
        AccessServiceClient: list_audit_records(ListAuditRecordsRequest) -> ListAuditRecordsResponse;
        AccessServiceClient: who_am_i(WhoAmIRequest) -> WhoAmIResponse;
        GroupServiceClient: list_groups(ListGroupsRequest) -> ListGroupsResponse;
        GroupServiceClient: grant_group_role(GrantGroupRoleRequest) -> Group;
        GroupServiceClient: revoke_group_role(RevokeGroupRoleRequest) -> Group;
        GroupServiceClient: list_trusted_hosts(ListTrustedHostsRequest) -> ListTrustedHostsResponse;
        SlurmSiteServiceClient: get_slurm_config(GetSlurmConfigRequest) -> SlurmConfig;
        SlurmSiteServiceClient: update_slurm_config(UpdateSlurmConfigRequest) -> SlurmConfig;
        LoginServiceClient: create_invitation(CreateInvitationRequest) -> CreateInvitationResponse;
        LoginServiceClient: delete_invitations(DeleteInvitationsRequest) -> ();
        LoginServiceClient: link_user(LinkUserRequest) -> User;
        LoginServiceClient: get_login_options(GetLoginOptionsRequest) -> LoginOptions;
        NotificationServiceClient: create_subscription(CreateSubscriptionRequest) -> CreateSubscriptionResponse;
        NotificationServiceClient: list_subscriptions(ListSubscriptionsRequest) -> ListSubscriptionsResponse;
        MemberServiceClient: list_members(ListMembersRequest) -> ListMembersResponse;
    }
    methods_by_name! {
        through unary;
        WorkspaceServiceClient: get_workspace(GetWorkspaceRequest) -> Workspace;
        ClusterServiceClient: get_cluster(GetClusterRequest) -> Cluster;
        FileServerServiceClient: get_file_server(GetFileServerRequest) -> FileServer;
        ExperimentServiceClient: get_experiment(GetExperimentRequest) -> Experiment;
        JobServiceClient: get_job(GetJobRequest) -> Job;
        JobServiceClient: terminate_job(TerminateJobRequest) -> Job;
        JobServiceClient: explain_job(ExplainJobRequest) -> JobExplanation;
        NodeServiceClient: get_node(GetNodeRequest) -> Node;
        NodeServiceClient: retry_node(RetryNodeRequest) -> Node;
        NodeServiceClient: mark_node_lost(MarkNodeLostRequest) -> Node;
        NodeServiceClient: get_node_class(GetNodeClassRequest) -> NodeClass;
        UsageServiceClient: get_quota(GetQuotaRequest) -> Quota;
        UsageServiceClient: get_job_usage(GetJobUsageRequest) -> JobUsage;
        AccessServiceClient: get_user(GetUserRequest) -> User;
        GroupServiceClient: create_trusted_host(CreateTrustedHostRequest) -> TrustedHost;
        NotificationServiceClient: test_subscription(TestSubscriptionRequest) -> TestSubscriptionResponse;
    }

    // Not retried if they may have been applied.
    methods! {
        through update;
        WorkspaceServiceClient: update_workspace(UpdateWorkspaceRequest) -> Workspace;
        ClusterServiceClient: update_cluster(UpdateClusterRequest) -> Cluster;
        ClusterServiceClient: share_cluster(ShareClusterRequest) -> Cluster;
        JobServiceClient: terminate_jobs(TerminateJobsRequest) -> TerminateJobsResponse;
        JobServiceClient: change_jobs(ChangeJobsRequest) -> ChangeJobsResponse;
        UsageServiceClient: update_quota(UpdateQuotaRequest) -> Quota;
        AccessServiceClient: update_user(UpdateUserRequest) -> User;
        AccessServiceClient: suspend_user(SuspendUserRequest) -> User;
        AccessServiceClient: resume_user(ResumeUserRequest) -> User;
        CertificateServiceClient: replace_authority(ReplaceAuthorityRequest) -> Authority;
        CertificateServiceClient: remove_authority(RemoveAuthorityRequest) -> RemoveAuthorityResponse;
        MemberServiceClient: add_member(AddMemberRequest) -> Member;
        MemberServiceClient: replace_member(ReplaceMemberRequest) -> Member;
        MemberServiceClient: transfer_leadership(TransferLeadershipRequest) -> TransferLeadershipResponse;
    }

    // NOT_FOUND after a lost response is success.
    methods! {
        through delete;
        FileServerServiceClient: delete_file_server(DeleteFileServerRequest) -> ();
        MemberServiceClient: remove_member(RemoveMemberRequest) -> ();
    }
    methods_by_name! {
        through delete;
        CertificateServiceClient: delete_join_token(DeleteJoinTokenRequest) -> ();
        WorkspaceServiceClient: delete_workspace(DeleteWorkspaceRequest) -> ();
        ExperimentServiceClient: delete_experiment(DeleteExperimentRequest) -> ();
        JobServiceClient: delete_job(DeleteJobRequest) -> ();
        NodeServiceClient: delete_node(DeleteNodeRequest) -> ();
        NodeServiceClient: delete_node_class(DeleteNodeClassRequest) -> ();
        AccessServiceClient: delete_token(DeleteTokenRequest) -> ();
        GroupServiceClient: delete_trusted_host(DeleteTrustedHostRequest) -> ();
        NotificationServiceClient: delete_subscription(DeleteSubscriptionRequest) -> ();
    }

    children! {
        all_file_servers(ListFileServersRequest) -> FileServer;
        all_experiments(ListExperimentsRequest) -> Experiment;
    }

    /// The clusters of a workspace, and those that are shared with it.
    pub(crate) async fn all_clusters(&self, parent: &str) -> Result<Vec<Cluster>, Status> {
        let request = ListClustersRequest {
            parent: parent.to_owned(),
            include_shared: true,
            ..ListClustersRequest::default()
        };
        let clusters = self.list(request).await?;
        if clusters.is_empty() {
            self.check_parent_exists(parent).await?;
        }
        Ok(clusters)
    }

    /// Fails if the workspace or experiment does not exist, for which the schedulers only return an
    /// empty list. The wildcard `-` always passes.
    pub(crate) async fn check_parent_exists(&self, parent: &str) -> Result<(), Status> {
        let parts: Vec<&str> = parent.split('/').collect();
        match parts[..] {
            [_, workspace, _, experiment] if workspace != "-" && experiment != "-" => {
                self.get_experiment(parent).await?;
            }
            [_, workspace, ..] if workspace != "-" => {
                let name = format!("workspaces/{workspace}");
                self.get_workspace(&name).await?;
            }
            _ => {}
        }
        Ok(())
    }

    /// `None` if the response was lost and the retry found nothing.
    pub(crate) async fn delete_cluster(
        &self,
        request: DeleteClusterRequest,
    ) -> Result<Option<DeleteClusterResponse>, Status> {
        self.client
            .delete_with_answer(|channel| {
                let request = request.clone();
                let mut stub = ClusterServiceClient::new(channel);
                async move { stub.delete_cluster(request).await }
            })
            .await
    }

    /// Returns the response's metadata. `None` if the response was lost and the retry found
    /// nothing.
    pub(crate) async fn delete_user(
        &self,
        request: DeleteUserRequest,
    ) -> Result<Option<MetadataMap>, Status> {
        self.client
            .delete_with_answer(|channel| {
                let request = request.clone();
                let mut stub = AccessServiceClient::new(channel);
                async move {
                    let answer = stub.delete_user(request).await?;
                    let metadata = answer.metadata().clone();
                    Ok(answer.map(|()| metadata))
                }
            })
            .await
    }

    /// Creates a workspace with a new request ID.
    pub(crate) fn add_workspace(&self, id: &str, workspace: Workspace) -> Reply<'_, Workspace> {
        self.create_workspace(CreateWorkspaceRequest {
            workspace_id: id.to_owned(),
            workspace: Some(workspace),
            request_id: new_request_id(),
            validate_only: false,
        })
    }

    /// Creates a cluster whose other settings are the defaults.
    pub(crate) fn add_cluster(
        &self,
        parent: &str,
        id: &str,
        scale: ScaleSettings,
    ) -> Reply<'_, Cluster> {
        self.create_cluster(CreateClusterRequest {
            parent: parent.to_owned(),
            cluster_id: id.to_owned(),
            cluster: Some(Cluster {
                scale_settings: Some(scale),
                ..Cluster::default()
            }),
            request_id: new_request_id(),
            validate_only: false,
        })
    }

    /// Replaces the scale settings of a cluster.
    pub(crate) fn scale_cluster(&self, name: &str, scale: ScaleSettings) -> Reply<'_, Cluster> {
        let paths = vec!["scale_settings".to_owned()];
        self.update_cluster(UpdateClusterRequest {
            cluster: Some(Cluster {
                name: name.to_owned(),
                scale_settings: Some(scale),
                ..Cluster::default()
            }),
            update_mask: Some(prost_types::FieldMask { paths }),
        })
    }

    /// All API tokens of a user, or of all users for `users/-`.
    pub(crate) async fn all_tokens(&self, parent: &str) -> Result<Vec<Token>, Status> {
        let request = ListTokensRequest {
            parent: parent.to_owned(),
            ..ListTokensRequest::default()
        };
        self.list(request).await
    }

    /// Grants a role to a user.
    pub(crate) fn grant_to_user(&self, name: &str, grant: RoleGrant) -> Reply<'_, User> {
        self.grant_role(GrantRoleRequest {
            name: name.to_owned(),
            role: grant.role,
            workspace: grant.workspace,
        })
    }

    /// Grants a role to a group.
    pub(crate) fn grant_to_group(&self, name: &str, grant: RoleGrant) -> Reply<'_, Group> {
        self.grant_group_role(GrantGroupRoleRequest {
            name: name.to_owned(),
            role: grant.role,
            workspace: grant.workspace,
        })
    }

    /// Revokes a role from a user.
    pub(crate) fn revoke_from_user(&self, name: &str, grant: RoleGrant) -> Reply<'_, User> {
        self.revoke_role(RevokeRoleRequest {
            name: name.to_owned(),
            role: grant.role,
            workspace: grant.workspace,
        })
    }

    /// Revokes a role from a group.
    pub(crate) fn revoke_from_group(&self, name: &str, grant: RoleGrant) -> Reply<'_, Group> {
        self.revoke_group_role(RevokeGroupRoleRequest {
            name: name.to_owned(),
            role: grant.role,
            workspace: grant.workspace,
        })
    }

    /// All nodes that match a filter.
    pub(crate) async fn all_nodes(&self, filter: &str) -> Result<Vec<Node>, Status> {
        self.list(ListNodesRequest {
            filter: filter.to_owned(),
            ..ListNodesRequest::default()
        })
        .await
    }
}
