//! `StepService`: steps and allocations, relayed to the agent of the job's first node.
//!
//! The scheduler keeps nothing about a step, so its client can resume on any scheduler. The audit
//! trail has the job of each request, and never its command or environment.

use std::time::Duration;

use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};
use trainyard_grpc::node_step_service_client::NodeStepServiceClient;
use trainyard_grpc::step_service_server::StepService;
use trainyard_proto::v1::{
    HoldAllocationRequest, HoldAllocationResponse, ListRunningStepsRequest,
    NodeControlStepsRequest, NodeHoldAllocationRequest, NodeStepRequest, RunningSteps,
    SignalStepRequest, StepEvent, StepRequest, step_request,
};

use super::locate::{self, Target};
use super::{Inside, Relayed, explain, first, no_start};
use crate::auth::{self, audit};
use crate::router::client_name;

/// How long an agent may take to respond to a single request. It may have to start the attempt
/// first.
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);

#[tonic::async_trait]
impl StepService for Inside {
    type RunStepStream = Relayed<StepEvent>;

    async fn run_step(
        &self,
        request: Request<Streaming<StepRequest>>,
    ) -> Result<Response<Self::RunStepStream>, Status> {
        let user = client_name(&request);
        let (metadata, _, mut messages) = request.into_parts();
        let first = first(&mut messages).await?;
        let Some(step_request::Kind::Start(start)) = &first.kind else {
            return Err(no_start());
        };
        let (job, attempt) = (start.job.clone(), start.attempt);
        let place = self.first_node(&metadata, &job, attempt).await?;
        let wrap = |request| NodeStepRequest {
            target: None,
            request: Some(request),
        };
        let mut first = wrap(first);
        first.target = Some(place.target(user));
        let call = |channel, messages| async move {
            let mut agent = NodeStepServiceClient::new(channel);
            agent.run_step_here(messages).await
        };
        self.relay(place, first, messages, wrap, call).await
    }

    async fn hold_allocation(
        &self,
        request: Request<HoldAllocationRequest>,
    ) -> Result<Response<HoldAllocationResponse>, Status> {
        let user = client_name(&request);
        let (metadata, _, request) = request.into_parts();
        let place = self.first_node(&metadata, &request.job, 0).await?;
        let finishes = request.exit_code.is_some();
        let mut agent =
            NodeStepServiceClient::new(self.0.channels.agent(&place.node, &place.address)?);
        let call = agent.hold_allocation_here(NodeHoldAllocationRequest {
            target: Some(place.target(user)),
            request: Some(request),
        });
        let response = tokio::time::timeout(AGENT_TIMEOUT, call).await;
        let response = response
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")))
            .map_err(|error| explain(&self.0, &place, error))?;
        // The requests that only keep the job alive would fill the audit trail.
        if let Some(caller) = auth::caller().filter(|_| finishes) {
            let what = ("HoldAllocation", place.job.as_str());
            self.0
                .audit
                .succeeded(self.0.clock.now(), &caller, what, "finish");
        }
        Ok(Response::new(response.into_inner()))
    }

    async fn signal_step(
        &self,
        request: Request<SignalStepRequest>,
    ) -> Result<Response<RunningSteps>, Status> {
        let signal = request.get_ref();
        self.control_steps(&request, &signal.job, Some(signal.clone()))
            .await
    }

    async fn list_running_steps(
        &self,
        request: Request<ListRunningStepsRequest>,
    ) -> Result<Response<RunningSteps>, Status> {
        self.control_steps(&request, &request.get_ref().job, None)
            .await
    }
}

impl Inside {
    async fn control_steps<T>(
        &self,
        request: &Request<T>,
        job: &str,
        signal: Option<SignalStepRequest>,
    ) -> Result<Response<RunningSteps>, Status> {
        let place = self.first_node(request.metadata(), job, 0).await?;
        let mut agent =
            NodeStepServiceClient::new(self.0.channels.agent(&place.node, &place.address)?);
        let call = agent.control_steps_here(NodeControlStepsRequest {
            target: Some(place.target(client_name(request))),
            signal,
        });
        let response = tokio::time::timeout(AGENT_TIMEOUT, call).await;
        let response = response
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")))
            .map_err(|error| explain(&self.0, &place, error))?;
        Ok(Response::new(response.into_inner()))
    }

    async fn first_node(
        &self,
        metadata: &MetadataMap,
        job: &str,
        attempt: u32,
    ) -> Result<Target, Status> {
        audit::set_resource(job, "");
        self.require_entry(metadata, job).await?;
        locate::of_step(&self.0.state(), job, attempt)
    }
}
