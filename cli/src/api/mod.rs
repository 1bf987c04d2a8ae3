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
use trainyard_runtime::client::{Client, MAX_MESSAGE_BYTES};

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

macro_rules! unary {
    ($($client:ident { $($method:ident($request:ty) -> $reply:ty;)* })*) => {
        $($(
            pub(crate) fn $method(&self, request: $request) -> Reply<'_, $reply> {
                Box::pin(self.client.unary(move |channel| {
                    let request = request.clone();
                    let mut stub = $client::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
                    async move { stub.$method(request).await }
                }))
            }
        )*)*
    };
}

/// Defines update methods, which are not retried if they may have been applied.
macro_rules! updates {
    ($($client:ident: $method:ident($request:ty) -> $reply:ty;)*) => {
        $(
            pub(crate) fn $method(&self, request: $request) -> Reply<'_, $reply> {
                Box::pin(self.client.update(move |channel| {
                    let request = request.clone();
                    let mut stub = $client::new(channel);
                    async move { stub.$method(request).await }
                }))
            }
        )*
    };
}

/// Defines delete methods, for which NOT_FOUND after a lost response is success.
macro_rules! deletes {
    ($($client:ident: $method:ident($request:ty);)*) => {
        $(
            pub(crate) fn $method(&self, request: $request) -> Reply<'_, ()> {
                Box::pin(self.client.delete(move |channel| {
                    let request = request.clone();
                    let mut stub = $client::new(channel);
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

    unary! {
        WorkspaceServiceClient {
            create_workspace(CreateWorkspaceRequest) -> Workspace;
            get_workspace(GetWorkspaceRequest) -> Workspace;
            list_workspaces(ListWorkspacesRequest) -> ListWorkspacesResponse;
        }
        CertificateServiceClient {
            create_join_token(CreateJoinTokenRequest) -> CreateJoinTokenResponse;
            list_join_tokens(ListJoinTokensRequest) -> ListJoinTokensResponse;
            list_certificates(ListCertificatesRequest) -> ListCertificatesResponse;
            revoke_certificate(RevokeCertificateRequest) -> Certificate;
            list_authorities(ListAuthoritiesRequest) -> ListAuthoritiesResponse;
        }
        ClusterServiceClient {
            create_cluster(CreateClusterRequest) -> Cluster;
            get_cluster(GetClusterRequest) -> Cluster;
            get_cluster_queue(GetClusterQueueRequest) -> ClusterQueue;
            list_clusters(ListClustersRequest) -> ListClustersResponse;
        }
        FileServerServiceClient {
            create_file_server(CreateFileServerRequest) -> FileServer;
            get_file_server(GetFileServerRequest) -> FileServer;
            list_file_servers(ListFileServersRequest) -> ListFileServersResponse;
        }
        ExperimentServiceClient {
            create_experiment(CreateExperimentRequest) -> Experiment;
            get_experiment(GetExperimentRequest) -> Experiment;
            list_experiments(ListExperimentsRequest) -> ListExperimentsResponse;
        }
        JobServiceClient {
            create_job(CreateJobRequest) -> Job;
            create_job_array(CreateJobArrayRequest) -> CreateJobArrayResponse;
            get_job(GetJobRequest) -> Job;
            list_jobs(ListJobsRequest) -> ListJobsResponse;
            terminate_job(TerminateJobRequest) -> Job;
            explain_job(ExplainJobRequest) -> JobExplanation;
            list_job_files(ListJobFilesRequest) -> ListJobFilesResponse;
        }
        InsideServiceClient {
            get_job_stacks(GetJobStacksRequest) -> JobStacks;
        }
        NodeServiceClient {
            get_node(GetNodeRequest) -> Node;
            list_nodes(ListNodesRequest) -> ListNodesResponse;
            list_node_metrics(ListNodeMetricsRequest) -> ListNodeMetricsResponse;
            retry_node(RetryNodeRequest) -> Node;
            mark_node_lost(MarkNodeLostRequest) -> Node;
            reserve_node(ReserveNodeRequest) -> Node;
            unreserve_node(UnreserveNodeRequest) -> Node;
            change_node_hardware(ChangeNodeHardwareRequest) -> Node;
            reboot_nodes(RebootNodesRequest) -> RebootNodesResponse;
            cancel_reboots(CancelRebootsRequest) -> CancelRebootsResponse;
            pause_site(PauseSiteRequest) -> SitePause;
            resume_site(ResumeSiteRequest) -> ResumeSiteResponse;
            get_site_pause(GetSitePauseRequest) -> GetSitePauseResponse;
            get_node_class(GetNodeClassRequest) -> NodeClass;
            list_node_classes(ListNodeClassesRequest) -> ListNodeClassesResponse;
            create_node_class(CreateNodeClassRequest) -> NodeClass;
        }
        SummaryServiceClient {
            list_job_summaries(ListJobSummariesRequest) -> ListJobSummariesResponse;
        }
        UsageServiceClient {
            get_quota(GetQuotaRequest) -> Quota;
            list_usages(ListUsagesRequest) -> ListUsagesResponse;
            report_usage(ReportUsageRequest) -> ReportUsageResponse;
            get_job_usage(GetJobUsageRequest) -> JobUsage;
            get_usage_history(GetUsageHistoryRequest) -> UsageHistory;
            list_gpu_allocations(ListGpuAllocationsRequest) -> ListGpuAllocationsResponse;
        }
        AccessServiceClient {
            create_user(CreateUserRequest) -> User;
            get_user(GetUserRequest) -> User;
            list_users(ListUsersRequest) -> ListUsersResponse;
            grant_role(GrantRoleRequest) -> User;
            revoke_role(RevokeRoleRequest) -> User;
            enforce_roles(EnforceRolesRequest) -> EnforceRolesResponse;
            create_token(CreateTokenRequest) -> CreateTokenResponse;
            list_tokens(ListTokensRequest) -> ListTokensResponse;
            list_audit_records(ListAuditRecordsRequest) -> ListAuditRecordsResponse;
            who_am_i(WhoAmIRequest) -> WhoAmIResponse;
        }
        GroupServiceClient {
            list_groups(ListGroupsRequest) -> ListGroupsResponse;
            grant_group_role(GrantGroupRoleRequest) -> Group;
            revoke_group_role(RevokeGroupRoleRequest) -> Group;
            create_trusted_host(CreateTrustedHostRequest) -> TrustedHost;
            list_trusted_hosts(ListTrustedHostsRequest) -> ListTrustedHostsResponse;
        }
        SlurmSiteServiceClient {
            get_slurm_config(GetSlurmConfigRequest) -> SlurmConfig;
            update_slurm_config(UpdateSlurmConfigRequest) -> SlurmConfig;
        }
        LoginServiceClient {
            create_invitation(CreateInvitationRequest) -> CreateInvitationResponse;
            delete_invitations(DeleteInvitationsRequest) -> ();
            link_user(LinkUserRequest) -> User;
            get_login_options(GetLoginOptionsRequest) -> LoginOptions;
        }
        NotificationServiceClient {
            create_subscription(CreateSubscriptionRequest) -> CreateSubscriptionResponse;
            list_subscriptions(ListSubscriptionsRequest) -> ListSubscriptionsResponse;
            test_subscription(TestSubscriptionRequest) -> TestSubscriptionResponse;
        }
        MemberServiceClient {
            list_members(ListMembersRequest) -> ListMembersResponse;
        }
    }

    updates! {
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

    deletes! {
        CertificateServiceClient: delete_join_token(DeleteJoinTokenRequest);
        WorkspaceServiceClient: delete_workspace(DeleteWorkspaceRequest);
        FileServerServiceClient: delete_file_server(DeleteFileServerRequest);
        ExperimentServiceClient: delete_experiment(DeleteExperimentRequest);
        JobServiceClient: delete_job(DeleteJobRequest);
        NodeServiceClient: delete_node(DeleteNodeRequest);
        NodeServiceClient: delete_node_class(DeleteNodeClassRequest);
        AccessServiceClient: delete_token(DeleteTokenRequest);
        GroupServiceClient: delete_trusted_host(DeleteTrustedHostRequest);
        NotificationServiceClient: delete_subscription(DeleteSubscriptionRequest);
        MemberServiceClient: remove_member(RemoveMemberRequest);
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
                let name = parent.to_owned();
                self.get_experiment(GetExperimentRequest { name }).await?;
            }
            [_, workspace, ..] if workspace != "-" => {
                let name = format!("workspaces/{workspace}");
                self.get_workspace(GetWorkspaceRequest { name }).await?;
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

    /// All nodes that match a filter.
    pub(crate) async fn all_nodes(&self, filter: &str) -> Result<Vec<Node>, Status> {
        self.list(ListNodesRequest {
            filter: filter.to_owned(),
            ..ListNodesRequest::default()
        })
        .await
    }
}
