//! Requests about the running steps of a job.

use tonic::Status;
use trainyard_grpc::step_service_client::StepServiceClient;
use trainyard_proto::v1::{JobSummary, ListRunningStepsRequest, RunningSteps, SignalStepRequest};

use crate::site::Site;

/// Returns whether the step was running.
pub(crate) async fn signal(
    site: &Site,
    job: &JobSummary,
    number: u32,
    signal: i32,
) -> Result<bool, Status> {
    let call = site.client.unary(|channel| {
        let request = SignalStepRequest {
            job: job.name.clone(),
            number,
            signal,
        };
        async move { StepServiceClient::new(channel).signal_step(request).await }
    });
    Ok(!call.await?.steps.is_empty())
}

pub(crate) async fn running(site: &Site, job: &JobSummary) -> Result<RunningSteps, Status> {
    let call = site.client.unary(|channel| {
        let request = ListRunningStepsRequest {
            job: job.name.clone(),
        };
        async move {
            StepServiceClient::new(channel)
                .list_running_steps(request)
                .await
        }
    });
    call.await
}
