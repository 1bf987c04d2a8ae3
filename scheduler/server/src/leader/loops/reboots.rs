//! Carries out rolling reboots: delivers the orders to agents, and proposes the steps of
//! [`trainyard_core::reboots`].
//!
//! While a reboot is unfinished the loop polls, because a host that reboots has no session.
//! Otherwise it sleeps.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use trainyard_core::reboots::{self, Order, Rebooter, Schedulers};
use trainyard_grpc::node_maintenance_service_client::NodeMaintenanceServiceClient;
use trainyard_proto::v1::{NodeRebootPhase, RebootHereResponse};
use trainyard_replication::VotingStatus;
use trainyard_store::v1::{AdvanceReboot, command::Kind};

use super::retry::{NextStep, after};
use crate::context::Context;
use crate::context::term::Leadership;

/// Time between two rounds.
const PACE: Duration = Duration::from_millis(500);
/// How long an agent may take to respond.
const AGENT_WAIT: Duration = Duration::from_secs(10);

/// The addresses of the voting schedulers, and which of them respond. Only the leader knows the
/// latter.
pub(crate) fn schedulers(context: &Context) -> (BTreeMap<u64, String>, Schedulers) {
    let log = context.log.status();
    let log = log.borrow();
    let voters = || {
        log.members
            .iter()
            .filter(|it| it.part == VotingStatus::Voter)
    };
    let away = voters().filter(|it| !it.recent_active && it.id != log.member_id);
    let schedulers = Schedulers {
        voters: voters().count(),
        away: away.map(|it| it.id).collect(),
    };
    let addresses = voters().map(|it| (it.id, it.address.clone())).collect();
    (addresses, schedulers)
}

/// Runs until the leadership is lost.
pub(super) async fn run(context: Arc<Context>, leadership: Arc<Leadership>) {
    let mut rebooter = Rebooter::default();
    loop {
        if !reboots::any_pending(&context.state()) {
            context.changes.reboots.notified().await;
            continue;
        }
        // A leader that was replaced must not deliver orders from an outdated state.
        if context.log.read_barrier().await.is_ok() {
            let orders = reboots::orders(&context.state());
            let results = deliver(&context, orders).await;
            rebooter.take(results, leadership.now_ms() / 1_000);
        }
        loop {
            let (_, schedulers) = schedulers(&context);
            let step = rebooter.next(&context.state(), &schedulers, leadership.now_ms() / 1_000);
            let Some(step) = step else { break };
            match context.decide(Kind::AdvanceReboot(step.clone())).await {
                Ok(Ok(_)) => log(&step),
                // The state has changed meanwhile.
                Ok(Err(_)) => break,
                Err(error) if after("reboot", &error) == NextStep::End => return,
                Err(_) => break,
            }
        }
        tokio::time::sleep(PACE).await;
    }
}

async fn deliver(
    context: &Context,
    orders: Vec<Order>,
) -> Vec<(Order, Option<RebootHereResponse>)> {
    let mut calls = JoinSet::new();
    for order in orders {
        let channel = context.channels.agent(&order.node, &order.agent_address);
        calls.spawn(async move {
            let call = async {
                let mut agent = NodeMaintenanceServiceClient::new(channel.ok()?);
                agent.reboot_here(order.request.clone()).await.ok()
            };
            let response = tokio::time::timeout(AGENT_WAIT, call).await.ok().flatten();
            (order, response.map(tonic::Response::into_inner))
        });
    }
    calls.join_all().await
}

fn log(step: &AdvanceReboot) {
    let (node, id, message) = (&step.node, step.id, &step.message);
    let phase = step.phase().as_str_name().rsplit('_').next();
    match step.phase() {
        NodeRebootPhase::Failed => {
            tracing::warn!(
                node,
                id,
                "a reboot failed, and the node stays drained: {message}"
            );
        }
        _ => tracing::info!(node, id, phase, detail = message, "rolling reboot"),
    }
}
