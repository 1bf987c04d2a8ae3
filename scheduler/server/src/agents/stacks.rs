//! Collects the stacks of a running attempt from its agents, and stores the report with the
//! attempt's logs.

use std::time::Duration;

use tonic::Status;
use trainyard_core::stacks::combine;
use trainyard_core::stalls::RunningAttempt;
use trainyard_grpc::node_inside_service_client::NodeInsideServiceClient;
use trainyard_proto::v1::{JobStacks, SaveStacksHereRequest};
use trainyard_shared::job::stall::report;
use trainyard_shared::text::shorten;

use super::fanout::{ask_all, ask_all_within};
use crate::context::Context;

/// How long one node may take. Agents return what they have after 20 seconds.
const NODE_WAIT: Duration = Duration::from_secs(25);
/// Nodes asked at the same time.
const AT_ONCE: usize = 1_024;
/// Most bytes of a stored report.
const REPORT_MAX: usize = 2 << 20;
/// Nodes that are tried for storing it.
const STORING_NODES: usize = 3;

/// The grouped stacks. Nodes that do not respond are named in the result.
pub async fn collect(context: &Context, attempt: &RunningAttempt) -> JobStacks {
    let nodes = attempt.nodes.clone();
    let answers = ask_all_within(context, nodes, (AT_ONCE, NODE_WAIT), |channel| {
        let target = attempt.target.clone();
        async move {
            let mut agent = NodeInsideServiceClient::new(channel);
            Ok(agent.get_stacks_here(target).await?.into_inner())
        }
    });
    let reason = |status: Status| status.message().to_owned();
    let answers = answers.await.into_iter();
    let answers = answers.map(|(node, answer)| (node, answer.map_err(reason)));
    combine(attempt.target.attempt, answers.collect())
}

/// Returns whether a node has stored the report.
pub async fn save(context: &Context, attempt: &RunningAttempt, stacks: &JobStacks) -> bool {
    let request = SaveStacksHereRequest {
        target: Some(attempt.target.clone()),
        text: shorten::cut(&report(stacks), REPORT_MAX).into_owned(),
    };
    for node in attempt.nodes.iter().take(STORING_NODES) {
        let answers = ask_all(context, vec![node.clone()], |channel| {
            let request = request.clone();
            async move {
                let mut agent = NodeInsideServiceClient::new(channel);
                agent.save_stacks_here(request).await
            }
        });
        if answers.await.iter().any(|(_, answer)| answer.is_ok()) {
            return true;
        }
    }
    false
}
