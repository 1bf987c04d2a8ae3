//! Carries out automatic repairs: asks the agents, runs the node tests, and proposes the steps of
//! [`trainyard_core::repairs`].
//!
//! The loop polls, but calls only the agents of nodes with a fault. If repair is off, it ends when
//! no repair of an earlier leader is open.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use trainyard_core::repairs::{self, Findings, Order, Repairer};
use trainyard_grpc::node_maintenance_service_client::NodeMaintenanceServiceClient;
use trainyard_proto::v1::{
    NodeCheckOutcome, NodeRepairPhase, NodeTestResult, PlanRebootHereRequest,
    PlanRebootHereResponse, RepairHereResponse, TestNodesRequest,
};
use trainyard_runtime::daemon::spawn::boxed;
use trainyard_shared::health::repair;
use trainyard_store::v1::{AdvanceRepair, command::Kind};

use super::reboots::schedulers;
use super::retry::{NextStep, after};
use crate::config::is_loopback;
use crate::context::Context;
use crate::context::term::Leadership;
use crate::leader::node_test::Test;

/// Time between two rounds.
const PACE: Duration = Duration::from_secs(1);
/// How long an agent may take to respond.
const AGENT_WAIT: Duration = Duration::from_secs(10);
/// Pause after a node test that could not run.
const TEST_PAUSE: Duration = Duration::from_secs(10);

/// Runs until the leadership is lost.
pub(super) async fn run(context: Arc<Context>, leadership: Arc<Leadership>) {
    let policy = context.config.repair;
    let mut repairer = Repairer::new(policy);
    let mut tests = JoinSet::new();
    // By the revision of the repair.
    let mut results: BTreeMap<u64, Option<(NodeTestResult, String)>> = BTreeMap::new();
    loop {
        tokio::time::sleep(PACE).await;
        let is_idle = repairs::orders(&context.state(), &policy).is_empty();
        if is_idle && !policy.is_on() {
            return;
        }
        // A leader that was replaced must not deliver orders from an outdated state.
        if is_idle || context.log.read_barrier().await.is_err() {
            continue;
        }
        let orders = repairs::orders(&context.state(), &policy);
        results.extend(std::iter::from_fn(|| tests.try_join_next()).flatten());
        results.retain(|revision, _| orders.iter().any(|order| order.revision == *revision));
        let mut responses = ask_agents(&context, &orders).await;
        for order in orders {
            let findings = Findings {
                agent: responses.remove(&order.node),
                test: results.get(&order.revision).cloned().flatten(),
            };
            let (_, voters) = schedulers(&context);
            let time = (&context.clock.now(), leadership.now_ms() / 1_000);
            let step = repairer.next(&context.state(), (&order, &findings), &voters, time);
            if let Some(step) = step {
                match context.decide(Kind::AdvanceRepair(step.clone())).await {
                    Ok(Ok(_)) => log(&step),
                    // The state has changed meanwhile.
                    Ok(Err(_)) => {}
                    Err(error) if after("repair", &error) == NextStep::End => return,
                    Err(_) => break,
                }
            } else if order.is_test_due && findings.test.is_none() {
                results.insert(
                    order.revision,
                    Some((NodeTestResult::Pending, String::new())),
                );
                let context = Arc::clone(&context);
                tests.spawn(boxed(async move {
                    let result = test(context, order.node).await;
                    if result.is_none() {
                        tokio::time::sleep(TEST_PAUSE).await;
                    }
                    (order.revision, result)
                }));
            }
        }
    }
}

/// The responses by node, without the agents that gave none.
async fn ask_agents(
    context: &Context,
    orders: &[Order],
) -> BTreeMap<String, (RepairHereResponse, PlanRebootHereResponse)> {
    let (mut addresses, _) = schedulers(context);
    // With these addresses, all daemons are on one host anyway.
    addresses.retain(|_, address| !is_loopback(address));
    let mut calls = JoinSet::new();
    for order in orders {
        let channel = context.channels.agent(&order.node, &order.agent_address);
        let (order, known) = (order.clone(), addresses.clone());
        calls.spawn(tokio::time::timeout(AGENT_WAIT, async move {
            let mut agent = NodeMaintenanceServiceClient::new(channel.ok()?);
            let found = agent.repair_here(order.request).await.ok()?.into_inner();
            let request = PlanRebootHereRequest {
                schedulers: known.clone(),
            };
            let mut plan = agent.plan_reboot_here(request).await.ok()?.into_inner();
            plan.schedulers = known
                .into_keys()
                .filter(|id| plan.schedulers.contains(id))
                .collect();
            Some((order.node, (found, plan)))
        }));
    }
    calls
        .join_all()
        .await
        .into_iter()
        .flatten()
        .flatten()
        .collect()
}

/// Tests the node. Returns the result with its reason, or `None` if no job could run.
async fn test(context: Arc<Context>, node: String) -> Option<(NodeTestResult, String)> {
    let request = TestNodesRequest {
        nodes: vec![node],
        ..TestNodesRequest::default()
    };
    let test = Test::new(context, request, false);
    let report = test.run(&|_| {}).await;
    let report = report.inspect_err(|error| {
        tracing::warn!(error = error.message(), "the node test of a repair stopped")
    });
    let tested = report.ok()?.nodes.pop()?;
    test.record(&tested).await;
    let with = |outcome| {
        tested
            .checks
            .iter()
            .filter(move |check| check.outcome() == outcome)
    };
    if with(NodeCheckOutcome::Skipped).any(|check| check.name == "job") {
        return None;
    }
    let untested = with(NodeCheckOutcome::Skipped)
        .filter(|check| ["cuda", "gpus"].contains(&check.name.as_str()));
    let first = with(NodeCheckOutcome::Failed).chain(untested).next();
    let reason = first.map_or_else(
        || "see `trainyard node test`".to_owned(),
        |check| format!("{}: {}", check.name, check.message),
    );
    Some((tested.result(), reason))
}

fn log(step: &AdvanceRepair) {
    let (node, phase, message) = (&step.node, repair::word(step.phase()), &step.message);
    if step.phase() == NodeRepairPhase::Failed {
        tracing::warn!(node, phase, "automatic repair: {message}");
    } else {
        tracing::info!(node, phase, "automatic repair: {message}");
    }
}
