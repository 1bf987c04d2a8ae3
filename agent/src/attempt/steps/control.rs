//! Signals and measures running steps for a caller other than their client, as `scancel` and
//! `sstat` do.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tonic::Status;
use trainyard_grpc::node_step_service_client::NodeStepServiceClient;
use trainyard_proto::v1::{NodeControlStepsRequest, RunningSteps, SignalStepRequest};
use trainyard_shared::job::steps::total_usage;

use super::lifetime::Coordinator;
use super::parts::Parts;

/// Shorter than the time for which a scheduler waits.
const NODE_WAIT: Duration = Duration::from_secs(7);

/// On the first node. Without a signal, measures all steps.
pub(super) async fn on_all_nodes(
    coordinator: &Arc<Coordinator>,
    signal: Option<SignalStepRequest>,
) -> Result<RunningSteps, Status> {
    let mut steps = coordinator.running();
    steps.sort_by_key(|step| step.number);
    if let Some(signal) = &signal {
        if !(1..=31).contains(&signal.signal) {
            return Err(Status::invalid_argument("signal: must be from 1 to 31"));
        }
        steps.retain(|step| step.number == signal.number);
    }
    let mut nodes: BTreeSet<u32> = steps.iter().flat_map(|step| &step.nodes).copied().collect();
    nodes.extend(signal.is_none().then_some(0));
    let calls = nodes
        .into_iter()
        .map(|node| on_node(Arc::clone(coordinator), node, signal.clone()));
    let mut script_usage = None;
    for found in calls.collect::<JoinSet<_>>().join_all().await {
        let found = found?;
        script_usage = script_usage.or(found.script_usage);
        for part in found.steps {
            if let Some(step) = steps.iter_mut().find(|step| step.number == part.number) {
                step.usage = total_usage([step.usage, part.usage]);
            }
        }
    }
    Ok(RunningSteps {
        steps,
        script_usage,
    })
}

/// Clients do not retry this error, which would send the signal to the other nodes twice.
async fn on_node(
    coordinator: Arc<Coordinator>,
    node: u32,
    signal: Option<SignalStepRequest>,
) -> Result<RunningSteps, Status> {
    let context = &coordinator.context;
    if node == context.assignment().node_index {
        return Ok(on_this_node(&coordinator.parts, signal).await);
    }
    let request = NodeControlStepsRequest {
        target: Some(context.target()),
        signal,
    };
    let call = |channel| async {
        NodeStepServiceClient::new(channel)
            .control_steps_here(request)
            .await
    };
    if let Ok(Ok(found)) = tokio::time::timeout(NODE_WAIT, context.call(node, call)).await {
        return Ok(found.into_inner());
    }
    let name = context.node_name(node);
    Err(Status::failed_precondition(format!(
        "the tasks on {name} were not reached, because its agent does not respond; try again later"
    )))
}

pub(super) async fn on_this_node(parts: &Parts, signal: Option<SignalStepRequest>) -> RunningSteps {
    let Some(signal) = signal else {
        return parts.measure().await;
    };
    parts.signal_once(signal.number, signal.signal);
    RunningSteps::default()
}
