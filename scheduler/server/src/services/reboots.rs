//! `RebootNodes` and `CancelReboots`. The agents are asked first, so that a rolling reboot starts
//! only if every node can take part.

use std::collections::BTreeMap;

use prost_types::Duration;
use tonic::Status;
use trainyard_core::Refusal;
use trainyard_core::lease::is_live;
use trainyard_grpc::node_maintenance_service_client::NodeMaintenanceServiceClient;
use trainyard_proto::v1::{
    CancelRebootsRequest, CancelRebootsResponse, PlanRebootHereRequest, RebootNodesRequest,
    RebootNodesResponse,
};
use trainyard_shared::names::host_list::{MAX_HOSTS, compress};
use trainyard_shared::names::{NodeName, last_segment};
use trainyard_store::v1::{RebootNodes, command::Kind};

use super::fields::name;
use super::reply::FromReply;
use crate::agents::fanout;
use crate::config::is_loopback;
use crate::context::Context;
use crate::leader::loops::reboots::schedulers;
use crate::rpc::status;

/// Default and maximum of `timeout`.
const TIMEOUT_S: i64 = 900;
const MAX_TIMEOUT_S: i64 = 86_400;
/// Longest reason and request ID. Each node stores them.
const MAX_TEXT_BYTES: usize = 200;

pub(super) async fn start(
    context: &Context,
    mut request: RebootNodesRequest,
) -> Result<RebootNodesResponse, Status> {
    check_nodes(&mut request.nodes)?;
    request.max_at_once = request.max_at_once.max(1);
    let seconds = request.timeout.map_or(TIMEOUT_S, |it| it.seconds);
    if !(1..=MAX_TIMEOUT_S).contains(&seconds) {
        let text = "must be between one second and one day";
        return Err(status::invalid_field("timeout", text));
    }
    request.timeout = Some(Duration { seconds, nanos: 0 });
    for (field, text) in [
        ("reason", &request.reason),
        ("request_id", &request.request_id),
    ] {
        if text.len() > MAX_TEXT_BYTES {
            let text = format!("must be at most {MAX_TEXT_BYTES} bytes");
            return Err(status::invalid_field(field, text));
        }
    }
    context.leading()?;
    // No job runs elsewhere if the installation has one node.
    request.allow_outage |= context.state().node_count() == 1;
    let command = RebootNodes {
        request: Some(request.clone()),
        scheduler_hosts: ask_agents(context, &request).await?,
    };
    let id = u64::from_reply(context.propose(Kind::RebootNodes(command)).await?)?;
    let nodes = compress(request.nodes.iter().map(|it| last_segment(it)));
    tracing::info!(id, nodes, "a rolling reboot was requested");
    Ok(RebootNodesResponse { id })
}

pub(super) async fn cancel(
    context: &Context,
    mut request: CancelRebootsRequest,
) -> Result<CancelRebootsResponse, Status> {
    check_nodes(&mut request.nodes)?;
    let cancelled = u64::from_reply(context.propose(Kind::CancelReboots(request)).await?)?;
    Ok(CancelRebootsResponse {
        cancelled: u32::try_from(cancelled).unwrap_or(u32::MAX),
    })
}

fn check_nodes(nodes: &mut Vec<String>) -> Result<(), Status> {
    if !(1..=MAX_HOSTS).contains(&nodes.len()) {
        let text = format!("must name 1 to {MAX_HOSTS} nodes");
        return Err(status::invalid_field("nodes", text));
    }
    for node in nodes.iter() {
        let _: NodeName = name("nodes", node)?;
    }
    nodes.sort();
    nodes.dedup();
    Ok(())
}

/// Checks that every connected node can be rebooted. Returns the nodes on which schedulers run.
async fn ask_agents(
    context: &Context,
    request: &RebootNodesRequest,
) -> Result<BTreeMap<u64, String>, Status> {
    let mut agents = Vec::new();
    for name in &request.nodes {
        let node = context.state().node(name);
        let node = node.ok_or_else(|| status::not_found(name))?;
        let is_repeat = (node.reboot.iter())
            .any(|it| !it.request_id.is_empty() && it.request_id == request.request_id);
        if is_repeat {
            return Ok(BTreeMap::new());
        }
        if is_live(&node) {
            agents.push((node.name, node.agent_address));
        }
    }
    let (mut addresses, voters) = schedulers(context);
    // With these addresses, all daemons are on one host anyway.
    addresses.retain(|_, address| !is_loopback(address));
    let ask = |channel| {
        let request = PlanRebootHereRequest {
            schedulers: addresses.clone(),
        };
        let mut agent = NodeMaintenanceServiceClient::new(channel);
        async move { Ok::<_, Status>(agent.plan_reboot_here(request).await?.into_inner()) }
    };
    let mut hosts = BTreeMap::new();
    let mut problems: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (node, answer) in fanout::ask_all(context, agents, ask).await {
        let problem = match answer {
            Err(_) => "the agent does not respond; check it, or leave the node out",
            Ok(plan) if !plan.has_command => {
                "agent.toml has no reboot_command; add reboot_command = [\"/usr/bin/systemctl\", \"reboot\"] and reload the agent"
            }
            Ok(plan) if voters.depend_on(&plan.schedulers) && !request.allow_outage => {
                "the host runs a scheduler that the installation cannot do without, so a reboot that outlasts the lease would stop the jobs \
                 on all nodes; leave the node out, or pass --allow-outage"
            }
            Ok(plan) => {
                let known = plan
                    .schedulers
                    .into_iter()
                    .filter(|id| addresses.contains_key(id));
                hosts.extend(known.map(|id| (id, node.clone())));
                continue;
            }
        };
        problems.entry(problem).or_default().push(node);
    }
    let Some((problem, nodes)) = problems.pop_first() else {
        return Ok(hosts);
    };
    let list = compress(nodes.iter().map(|it| last_segment(it)));
    let text = format!("no node was rebooted, because on {list} {problem}");
    let first = nodes.first().map_or("", String::as_str);
    Err(status::refusal(&Refusal::precondition(first, text)))
}
