//! The methods of `UsageService` that add the leader's latest samples to the state: the usage of a
//! job, the history, and who holds GPUs.

use std::sync::Arc;
use std::time::Duration;

use tonic::Status;
use trainyard_core::access::Need;
use trainyard_core::{History, Samples};
use trainyard_grpc::node_metrics_service_client::NodeMetricsServiceClient;
use trainyard_proto::v1::{
    AttemptNodePhase, AttemptSample, GetNodeMetricsRequest, GetUsageHistoryRequest, Job, JobUsage,
    ListGpuAllocationsRequest, ListGpuAllocationsResponse, NodeUsage, Role, UsageHistory,
};
use trainyard_shared::names::{ClusterName, JobName, WorkspaceName};

use super::fields::name;
use crate::agents::fanout::ask_all;
use crate::auth::{self, Reader};
use crate::context::Context;
use crate::rpc::status;

/// Most nodes that are asked for their curves. A larger job has those of its nodes' last reports.
const MAX_ASKED: usize = 32;
/// How long they may take.
const NODE_WAIT: Duration = Duration::from_secs(1);
/// Most series in one response.
const MAX_SERIES: usize = 100;
const DAY_S: i64 = 86_400;

/// The nodes' latest samples. Only the leader has any.
pub(crate) fn samples(context: &Context) -> Samples {
    let leadership = context.leading();
    leadership.map_or_else(|_| Samples::default(), |it| it.usage.samples())
}

/// `GetJobUsage`.
pub(super) async fn of_job(context: &Context, job: &str) -> Result<JobUsage, Status> {
    let _: JobName = name("name", job)?;
    let found = context.job(job).ok_or_else(|| status::not_found(job))?;
    let samples = curves(context, &found).await;
    let usage = context
        .state()
        .job_usage(job, &samples, &context.clock.now());
    usage.ok_or_else(|| status::not_found(job))
}

/// The curves of a running job, from those of its nodes that respond.
async fn curves(context: &Context, job: &Job) -> Samples {
    let parts = job.attempts.last().into_iter().flat_map(|it| &it.nodes);
    let running = parts.filter(|part| {
        let status = part.status.as_ref();
        status.is_some_and(|it| it.phase() == AttemptNodePhase::Running)
    });
    let nodes: Vec<(String, String)> = running
        .filter_map(|part| context.state().node(&part.node))
        .map(|node| (node.name, node.agent_address))
        .take(MAX_ASKED + 1)
        .collect();
    if nodes.len() > MAX_ASKED {
        return samples(context);
    }
    let responses = ask_all(context, nodes, |channel| {
        let request = GetNodeMetricsRequest {
            usage_of_job: job.name.clone(),
        };
        async move {
            let mut agent = NodeMetricsServiceClient::new(channel);
            let response = tokio::time::timeout(NODE_WAIT, agent.get_node_metrics(request)).await;
            response.map_err(|_| Status::deadline_exceeded("no response"))?
        }
    });
    let responses = responses.await.into_iter();
    let samples = responses.filter_map(|(node, response)| {
        let attempts = response.ok()?.into_inner().attempts.into_iter();
        let attempts = attempts.filter(|it| it.job == job.name);
        let attempts = attempts.map(|it| AttemptSample {
            uid: job.uid.clone(),
            attempt: it.attempt,
            gpus: Vec::new(),
            usage: it.usage,
        });
        let attempts = attempts.collect();
        Some((node, Arc::new(NodeUsage { attempts })))
    });
    Samples(samples.collect())
}

/// `GetUsageHistory`.
pub(super) fn history(
    context: &Context,
    request: &GetUsageHistoryRequest,
) -> Result<UsageHistory, Status> {
    let wanted = request.name.as_str();
    if !wanted.is_empty() {
        if wanted.parse::<ClusterName>().is_err() {
            let _: WorkspaceName = name("name", wanted)?;
        }
        auth::require(context, Need::Role(Role::Reader), wanted)?;
    }
    let now = context.clock.now();
    let to = request.end_time.map_or(now.seconds + 1, |it| it.seconds);
    let from = (request.start_time).map_or(to.saturating_sub(DAY_S), |it| it.seconds);
    let (leadership, reader, state) = (context.leading(), Reader::current(), context.state());
    let names = if wanted.is_empty() && !reader.sees_all(context, &state) {
        let names = state
            .workspaces("", usize::MAX)
            .into_iter()
            .map(|it| it.name);
        let own = names.filter(|name| reader.sees(context, &state, name));
        own.take(MAX_SERIES).collect()
    } else {
        vec![wanted.to_owned()]
    };
    let pending = leadership.map_or_else(|_| History::default(), |it| it.usage.pending().clone());
    let history = state.usage_history(&names, &pending, (from, to), &now);
    if history.series.is_empty() && !wanted.is_empty() {
        return Err(status::not_found(wanted));
    }
    Ok(history)
}

/// `ListGpuAllocations`.
pub(super) fn allocations(
    context: &Context,
    request: &ListGpuAllocationsRequest,
) -> Result<ListGpuAllocationsResponse, Status> {
    let parent = Some(request.parent.as_str()).filter(|it| !matches!(*it, "" | "workspaces/-"));
    if !request.page_token.is_empty() {
        let _: JobName = name("page_token", &request.page_token)?;
    }
    let (samples, reader, state) = (samples(context), Reader::current(), context.state());
    if let Some(parent) = parent {
        let _: WorkspaceName = name("parent", parent)?;
        state
            .workspace(parent)
            .ok_or_else(|| status::not_found(parent))?;
    }
    let rights = reader.rights(context, &state);
    let includes = |workspace: &str| {
        parent.is_none_or(|it| it == workspace) && rights.include(Role::Reader, workspace)
    };
    Ok(state.gpu_allocations(includes, &request.page_token, &samples))
}
