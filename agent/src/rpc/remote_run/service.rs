//! Serves NodeTaskService to the agents of the other nodes of an attempt.

use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use trainyard_proto::v1::node_task_service_server::NodeTaskService;
use trainyard_proto::v1::{
    EndTaskRequest, EndTaskResponse, RunTaskRequest, TaskEvent, WriteTaskRequest, WriteTaskResponse,
};
use trainyard_shared::tls::{Role, peer_role};

use super::Remote;
use super::follow::follow;

/// The service.
#[derive(Debug)]
pub struct TaskService {
    remote: Remote,
    cluster_id: String,
}

impl TaskService {
    /// `cluster_id`: the group of schedulers whose nodes may call.
    #[must_use]
    pub fn new(remote: Remote, cluster_id: String) -> TaskService {
        TaskService { remote, cluster_id }
    }

    /// Resource name of the node that calls.
    fn caller<T>(&self, request: &Request<T>) -> Result<String, Status> {
        let certificates = request.peer_certs().ok_or_else(|| {
            Status::unauthenticated("NodeTaskService requires a node certificate")
        })?;
        let (cluster_id, role) =
            peer_role(&certificates).map_err(|error| Status::unauthenticated(error.to_string()))?;
        match role {
            Role::Node(name) if cluster_id == self.cluster_id => Ok(format!("nodes/{name}")),
            role => Err(Status::permission_denied(format!(
                "NodeTaskService accepts requests only from the nodes of {}, not from {role} of {cluster_id}",
                self.cluster_id
            ))),
        }
    }
}

#[tonic::async_trait]
impl NodeTaskService for TaskService {
    type RunTaskStream = ReceiverStream<Result<TaskEvent, Status>>;

    async fn run_task(
        &self,
        request: Request<RunTaskRequest>,
    ) -> Result<Response<Self::RunTaskStream>, Status> {
        let caller = self.caller(&request)?;
        let asked = request.into_inner();
        let dir = self.remote.start(&caller, &asked).await?;
        let watcher = self.remote.watcher.clone();
        let events = follow(dir, watcher, asked.stdout_offset, asked.stderr_offset);
        Ok(Response::new(ReceiverStream::new(events)))
    }

    async fn write_task(
        &self,
        request: Request<WriteTaskRequest>,
    ) -> Result<Response<WriteTaskResponse>, Status> {
        let caller = self.caller(&request)?;
        let closed = self.remote.write(&caller, request.get_ref()).await?;
        Ok(Response::new(WriteTaskResponse { closed }))
    }

    async fn end_task(
        &self,
        request: Request<EndTaskRequest>,
    ) -> Result<Response<EndTaskResponse>, Status> {
        let caller = self.caller(&request)?;
        self.remote.end(&caller, request.get_ref()).await?;
        Ok(Response::new(EndTaskResponse {}))
    }
}
