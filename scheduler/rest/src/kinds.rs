//! The kinds of resources that Batch AI and Trainyard both have, as one interface to their gRPC services.

use serde_json::Value as Json;
use tonic::{Response, Status};
use trainyard_http::Calls;
use trainyard_proto::v1::cluster_service_client::ClusterServiceClient;
use trainyard_proto::v1::experiment_service_client::ExperimentServiceClient;
use trainyard_proto::v1::file_server_service_client::FileServerServiceClient;
use trainyard_proto::v1::job_service_client::JobServiceClient;
use trainyard_proto::v1::workspace_service_client::WorkspaceServiceClient;
use trainyard_proto::v1::*;

use crate::wire::{self, Place};

type Answer<T> = Result<Response<T>, Status>;

/// A page of a list, and the token of the next; empty: it is the last.
pub(crate) type Page<T> = (Vec<T>, String);

/// What is the same for all resources.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Facts<'a> {
    pub(crate) name: &'a str,
    pub(crate) uid: &'a str,
    pub(crate) state: ProvisioningState,
}

/// See the module.
pub(crate) trait Kind {
    /// What the services say of it.
    type Message: Clone + Send + Sync;

    fn get(calls: Calls, name: String) -> impl Future<Output = Answer<Self::Message>> + Send;
    fn delete(calls: Calls, name: String) -> impl Future<Output = Answer<()>> + Send;
    fn list(
        calls: Calls,
        parent: String,
        page_size: u32,
        page_token: String,
    ) -> impl Future<Output = Answer<Page<Self::Message>>> + Send;
    fn facts(message: &Self::Message) -> Facts<'_>;
    /// As clients of Batch AI read it.
    fn to_wire(message: &Self::Message, place: &Place) -> Json;
    /// What it mounts.
    fn volumes(_: &Self::Message) -> Option<&MountVolumes> {
        None
    }
    /// Why it could not be provisioned, first cause first.
    fn errors(_: &Self::Message) -> &[BatchAiError] {
        &[]
    }
}

macro_rules! facts {
    ($message:ident) => {
        fn facts(message: &$message) -> Facts<'_> {
            Facts {
                name: &message.name,
                uid: &message.uid,
                state: message.provisioning_state(),
            }
        }
    };
}

/// Workspaces.
pub(crate) struct Workspaces;

impl Kind for Workspaces {
    type Message = Workspace;

    async fn get(calls: Calls, name: String) -> Answer<Workspace> {
        let request = GetWorkspaceRequest { name };
        WorkspaceServiceClient::new(calls)
            .get_workspace(request)
            .await
    }

    async fn delete(calls: Calls, name: String) -> Answer<()> {
        let request = DeleteWorkspaceRequest {
            name,
            ..DeleteWorkspaceRequest::default()
        };
        WorkspaceServiceClient::new(calls)
            .delete_workspace(request)
            .await
    }

    async fn list(
        calls: Calls,
        _: String,
        page_size: u32,
        page_token: String,
    ) -> Answer<Page<Workspace>> {
        let request = ListWorkspacesRequest {
            page_size,
            page_token,
        };
        let answer = WorkspaceServiceClient::new(calls)
            .list_workspaces(request)
            .await?;
        Ok(answer.map(|page| (page.workspaces, page.next_page_token)))
    }

    facts!(Workspace);

    fn to_wire(message: &Workspace, place: &Place) -> Json {
        wire::workspace(message, place)
    }
}

/// Clusters.
pub(crate) struct Clusters;

impl Kind for Clusters {
    type Message = Cluster;

    async fn get(calls: Calls, name: String) -> Answer<Cluster> {
        let request = GetClusterRequest { name };
        ClusterServiceClient::new(calls).get_cluster(request).await
    }

    async fn delete(calls: Calls, name: String) -> Answer<()> {
        let request = DeleteClusterRequest {
            name,
            ..DeleteClusterRequest::default()
        };
        let answer = ClusterServiceClient::new(calls)
            .delete_cluster(request)
            .await?;
        Ok(answer.map(|_| ()))
    }

    async fn list(
        calls: Calls,
        parent: String,
        page_size: u32,
        page_token: String,
    ) -> Answer<Page<Cluster>> {
        let request = ListClustersRequest {
            parent,
            page_size,
            page_token,
            ..ListClustersRequest::default()
        };
        let answer = ClusterServiceClient::new(calls)
            .list_clusters(request)
            .await?;
        Ok(answer.map(|page| (page.clusters, page.next_page_token)))
    }

    facts!(Cluster);

    fn volumes(message: &Cluster) -> Option<&MountVolumes> {
        message.node_setup.as_ref()?.mount_volumes.as_ref()
    }

    fn to_wire(message: &Cluster, place: &Place) -> Json {
        wire::cluster(message, place)
    }
}

/// File servers.
pub(crate) struct FileServers;

impl Kind for FileServers {
    type Message = FileServer;

    async fn get(calls: Calls, name: String) -> Answer<FileServer> {
        let request = GetFileServerRequest { name };
        FileServerServiceClient::new(calls)
            .get_file_server(request)
            .await
    }

    async fn delete(calls: Calls, name: String) -> Answer<()> {
        let request = DeleteFileServerRequest {
            name,
            ..DeleteFileServerRequest::default()
        };
        FileServerServiceClient::new(calls)
            .delete_file_server(request)
            .await
    }

    async fn list(
        calls: Calls,
        parent: String,
        page_size: u32,
        page_token: String,
    ) -> Answer<Page<FileServer>> {
        let request = ListFileServersRequest {
            parent,
            page_size,
            page_token,
        };
        let answer = FileServerServiceClient::new(calls)
            .list_file_servers(request)
            .await?;
        Ok(answer.map(|page| (page.file_servers, page.next_page_token)))
    }

    facts!(FileServer);

    fn errors(message: &FileServer) -> &[BatchAiError] {
        &message.errors
    }

    fn to_wire(message: &FileServer, place: &Place) -> Json {
        wire::file_server(message, place)
    }
}

/// Experiments.
pub(crate) struct Experiments;

impl Kind for Experiments {
    type Message = Experiment;

    async fn get(calls: Calls, name: String) -> Answer<Experiment> {
        let request = GetExperimentRequest { name };
        ExperimentServiceClient::new(calls)
            .get_experiment(request)
            .await
    }

    async fn delete(calls: Calls, name: String) -> Answer<()> {
        let request = DeleteExperimentRequest {
            name,
            ..DeleteExperimentRequest::default()
        };
        ExperimentServiceClient::new(calls)
            .delete_experiment(request)
            .await
    }

    async fn list(
        calls: Calls,
        parent: String,
        page_size: u32,
        page_token: String,
    ) -> Answer<Page<Experiment>> {
        let request = ListExperimentsRequest {
            parent,
            page_size,
            page_token,
        };
        let answer = ExperimentServiceClient::new(calls)
            .list_experiments(request)
            .await?;
        Ok(answer.map(|page| (page.experiments, page.next_page_token)))
    }

    facts!(Experiment);

    fn to_wire(message: &Experiment, place: &Place) -> Json {
        wire::experiment(message, place)
    }
}

/// Jobs.
pub(crate) struct Jobs;

impl Kind for Jobs {
    type Message = Job;

    async fn get(calls: Calls, name: String) -> Answer<Job> {
        let request = GetJobRequest { name };
        JobServiceClient::new(calls).get_job(request).await
    }

    async fn delete(calls: Calls, name: String) -> Answer<()> {
        let request = DeleteJobRequest {
            name,
            ..DeleteJobRequest::default()
        };
        JobServiceClient::new(calls).delete_job(request).await
    }

    async fn list(
        calls: Calls,
        parent: String,
        page_size: u32,
        page_token: String,
    ) -> Answer<Page<Job>> {
        let request = ListJobsRequest {
            parent,
            page_size,
            page_token,
            ..ListJobsRequest::default()
        };
        let answer = JobServiceClient::new(calls).list_jobs(request).await?;
        Ok(answer.map(|page| (page.jobs, page.next_page_token)))
    }

    facts!(Job);

    fn volumes(message: &Job) -> Option<&MountVolumes> {
        message.spec.as_ref()?.mount_volumes.as_ref()
    }

    fn to_wire(message: &Job, place: &Place) -> Json {
        wire::job(message, place)
    }
}
