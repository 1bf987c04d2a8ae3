//! Serves NodeFileService: schedulers read a job's logs and output files on behalf of users.

use tonic::{Request, Response, Status};
use trainyard_grpc::node_file_service_server::NodeFileService;
use trainyard_proto::v1::{
    ListNodeFilesRequest, ListNodeFilesResponse, ReadNodeFileRequest, ReadNodeFilesRequest,
};

use super::callers::admit_member;
use crate::files::reader::{Batches, Chunks, Files};

const SERVICE: &str = "NodeFileService";

/// Gives the schedulers access to [`Files`].
pub struct FileService {
    files: Files,
    cluster_id: String,
}

impl FileService {
    /// Only the schedulers of the installation `cluster_id` may call.
    #[must_use]
    pub fn new(files: Files, cluster_id: String) -> Self {
        Self { files, cluster_id }
    }
}

#[tonic::async_trait]
impl NodeFileService for FileService {
    type ReadNodeFileStream = Chunks;
    type ReadNodeFilesStream = Batches;

    async fn list_node_files(
        &self,
        request: Request<ListNodeFilesRequest>,
    ) -> Result<Response<ListNodeFilesResponse>, Status> {
        admit_member(&request, &self.cluster_id, SERVICE)?;
        let page = self.files.list_files(request.into_inner()).await?;
        Ok(Response::new(page))
    }

    async fn read_node_file(
        &self,
        request: Request<ReadNodeFileRequest>,
    ) -> Result<Response<Chunks>, Status> {
        admit_member(&request, &self.cluster_id, SERVICE)?;
        let chunks = self.files.read_file(request.into_inner()).await?;
        Ok(Response::new(chunks))
    }

    async fn read_node_files(
        &self,
        request: Request<ReadNodeFilesRequest>,
    ) -> Result<Response<Batches>, Status> {
        admit_member(&request, &self.cluster_id, SERVICE)?;
        let batches = self.files.read_tree(request.into_inner()).await?;
        Ok(Response::new(batches))
    }
}
