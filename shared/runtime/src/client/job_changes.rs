//! Changes jobs by name, such that a retry after a lost response cannot change a new job with one
//! of the names.

use tonic::{Code, Status};
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_proto::v1::{ChangeJobsRequest, ChangeJobsResponse, ListJobsRequest};

use super::{Client, MAX_MESSAGE_BYTES};

impl Client {
    /// Makes a change that has no further effect on a job when it is repeated, such as a
    /// cancellation.
    pub async fn change_named_jobs(
        &self,
        mut request: ChangeJobsRequest,
    ) -> Result<ChangeJobsResponse, Status> {
        let revision = self.revision_for(&request.names).await?;
        request.revision = revision.unwrap_or_default();
        let call = |channel| {
            let request = request.clone();
            let mut jobs =
                JobServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
            async move { jobs.change_jobs(request).await }
        };
        let is_repeatable = revision.is_some();
        self.repeat(call, is_repeatable, self.inner.timeout).await.0
    }

    /// The current revision. `None` if the experiment of the first job cannot be listed; the change
    /// then reports why.
    async fn revision_for(&self, names: &[String]) -> Result<Option<u64>, Status> {
        let Some((parent, _)) = names.first().and_then(|name| name.rsplit_once("/jobs/")) else {
            return Ok(None);
        };
        let list = |channel| {
            let request = ListJobsRequest {
                parent: parent.to_owned(),
                page_size: 1,
                ..ListJobsRequest::default()
            };
            let mut jobs =
                JobServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
            async move { jobs.list_jobs(request).await }
        };
        match self.unary(list).await {
            Ok(page) => Ok(Some(page.revision)),
            Err(status) => match status.code() {
                Code::NotFound | Code::PermissionDenied | Code::InvalidArgument => Ok(None),
                _ => Err(status),
            },
        }
    }
}
