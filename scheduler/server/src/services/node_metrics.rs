//! `ListNodeMetrics`: queries the agents for the resource usage of their nodes and jobs, and adds
//! information from the state.

use std::collections::BTreeMap;

use prost_types::Timestamp;
use tonic::Status;
use trainyard_core::filter::Kind as FilterKind;
use trainyard_core::{ListCursor, NodesQuery, State};
use trainyard_grpc::node_metrics_service_client::NodeMetricsServiceClient;
use trainyard_proto::v1::{
    GetNodeMetricsRequest, ListNodeMetricsRequest, ListNodeMetricsResponse, Node, NodeMetrics,
    NodeState,
};
use trainyard_shared::names::JobName;
use trainyard_shared::text::time::seconds_between;

use super::fields::name;
use super::resource;
use crate::agents::fanout::ask_all;
use crate::context::Context;
use crate::rpc::status;

/// Most nodes that one call asks.
const MAX_NODES: usize = 1_000;

/// Lists them. The state is up to date.
pub(super) async fn list(
    context: &Context,
    request: &ListNodeMetricsRequest,
) -> Result<ListNodeMetricsResponse, Status> {
    let query = NodesQuery {
        filter: resource::filter(FilterKind::Node, &request.filter)?,
        order: resource::order(FilterKind::Node, "")?,
    };
    let now = context.clock.now();
    let mut nodes = {
        let state = context.state();
        let found = match request.job.as_str() {
            "" => all(&state, &query),
            job => {
                let _: JobName = name("job", job)?;
                of_job(&state, job)?
            }
        };
        if found.len() > MAX_NODES {
            let text = format!(
                "matches {} nodes, but at most {MAX_NODES} can be queried at a time; filter by a cluster, such as cluster = \
                 \"workspaces/w/clusters/c\"",
                found.len()
            );
            return Err(status::invalid_field("filter", text));
        }
        let known = found.into_iter().map(|node| {
            let holders = holders(&state, &node, &now);
            (node.name.clone(), (node, holders))
        });
        known.collect::<BTreeMap<_, _>>()
    };
    let connected =
        |(node, _): &&(Node, _)| !matches!(node.state(), NodeState::Lost | NodeState::Unspecified);
    let asked = nodes.values().filter(connected);
    let asked = asked.map(|(node, _)| (node.name.clone(), node.agent_address.clone()));
    let answers = ask_all(context, asked.collect(), |channel| async move {
        let mut agent = NodeMetricsServiceClient::new(channel);
        let answer = agent
            .get_node_metrics(GetNodeMetricsRequest::default())
            .await?;
        Ok(answer.into_inner())
    });
    let complete = |(name, answer): (String, Result<NodeMetrics, Status>)| {
        let (node, holders) = nodes.remove(&name)?;
        Some(complete(&node, &holders, answer, &request.job))
    };
    let nodes = answers.await.into_iter().filter_map(complete).collect();
    Ok(ListNodeMetricsResponse { nodes })
}

fn all(state: &State, query: &NodesQuery) -> Vec<Node> {
    let page = state.list_nodes(query, &ListCursor::default(), MAX_NODES + 1, usize::MAX);
    page.items
}

/// The nodes of a job's latest attempt.
fn of_job(state: &State, name: &str) -> Result<Vec<Node>, Status> {
    let job = state.job(name).ok_or_else(|| status::not_found(name))?;
    let attempt = job.attempts.last();
    let parts = attempt.iter().flat_map(|attempt| &attempt.nodes);
    Ok(parts.filter_map(|part| state.node(&part.node)).collect())
}

/// By the index of a GPU: the job that holds it, and for how many seconds.
type Holders = BTreeMap<u32, (String, u64)>;

fn holders(state: &State, node: &Node, now: &Timestamp) -> Holders {
    let mut holders = BTreeMap::new();
    // `JOB#ATTEMPT`
    let jobs = node.attempts.iter();
    for name in jobs.filter_map(|attempt| attempt.rsplit_once('#').map(|(job, _)| job)) {
        let job = state.job(name);
        let attempt = job.as_ref().and_then(|job| job.attempts.last());
        let parts = attempt.iter().flat_map(|attempt| &attempt.nodes);
        let start = attempt.and_then(|attempt| attempt.start_time);
        for part in parts.filter(|part| part.node == node.name) {
            // A node can join an elastic attempt later.
            let usage = part
                .status
                .as_ref()
                .and_then(|status| status.usage.as_ref());
            let joined = usage
                .and_then(|usage| usage.start_time)
                .filter(|_| part.epoch != 0);
            let held = joined
                .or(start)
                .map_or(0, |since| seconds_between(&since, now));
            holders.extend(part.gpus.iter().map(|gpu| (*gpu, (name.to_owned(), held))));
        }
    }
    holders
}

fn complete(
    node: &Node,
    holders: &Holders,
    answer: Result<NodeMetrics, Status>,
    job: &str,
) -> NodeMetrics {
    let mut metrics = answer.unwrap_or_else(|status| NodeMetrics {
        error: status.message().to_owned(),
        ..NodeMetrics::default()
    });
    let inventory = node.inventory.as_ref();
    metrics.node.clone_from(&node.name);
    metrics.total_cpus = inventory.map_or(0, |inventory| inventory.cpus);
    metrics.total_memory_bytes = inventory.map_or(0, |inventory| inventory.memory_bytes);
    for gpu in &mut metrics.gpus {
        let (holder, held) = holders.get(&gpu.index).cloned().unzip();
        gpu.job = holder.unwrap_or_default();
        // The agent reports the idle time of the device, which may be from before the job.
        gpu.idle_seconds = gpu.idle_seconds.min(held.unwrap_or(u64::MAX));
    }
    if !job.is_empty() {
        metrics.gpus.retain(|gpu| gpu.job == job);
        metrics.attempts.retain(|attempt| attempt.job == job);
    }
    metrics
}

#[cfg(test)]
mod tests {
    use super::*;
    use trainyard_proto::v1::{AttemptMetrics, GpuMetrics};

    #[test]
    fn a_job_sees_its_own_part_of_a_node() {
        let node = Node {
            name: "nodes/n".into(),
            ..Node::default()
        };
        let holders = [(0, ("j".to_owned(), 46)), (1, ("k".to_owned(), 900))].into();
        let answer = NodeMetrics {
            gpus: (0..3)
                .map(|index| GpuMetrics {
                    index,
                    idle_seconds: 850,
                    ..GpuMetrics::default()
                })
                .collect(),
            attempts: vec![
                AttemptMetrics {
                    job: "j".into(),
                    ..AttemptMetrics::default()
                },
                AttemptMetrics {
                    job: "k".into(),
                    ..AttemptMetrics::default()
                },
            ],
            ..NodeMetrics::default()
        };
        let all = complete(&node, &holders, Ok(answer.clone()), "");
        assert_eq!((all.gpus.len(), all.attempts.len()), (3, 2));
        assert_eq!(all.gpus[1].job, "k");
        let idle: Vec<u64> = all.gpus.iter().map(|gpu| gpu.idle_seconds).collect();
        assert_eq!(
            idle,
            [46, 850, 850],
            "no job is idle for longer than it has run"
        );
        let own = complete(&node, &holders, Ok(answer), "j");
        assert_eq!((own.gpus.len(), own.attempts.len()), (1, 1));
        let away = complete(&node, &holders, Err(Status::unavailable("no route")), "");
        assert_eq!(away.error, "no route");
    }
}
