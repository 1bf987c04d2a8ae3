//! Decides which nodes the leader tests automatically, and which test jobs it deletes.

use std::collections::BTreeSet;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Node, NodeConditionSeverity, NodeState, NodeTestResult, ProvisioningState,
};
use trainyard_shared::health;

use crate::apply::nodes::health::JOBS_FAIL_IN_A_ROW;
use crate::model::job::{NODE_TEST_CLUSTER, is_automatic_test, is_node_test};
use crate::rules::node_tests::{is_held, is_newly_quarantined};
use crate::state::State;

pub use crate::rules::node_tests::{EXPERIMENT, NODE_TEST_FAILS, Obstacle, WORKSPACE};

/// Most nodes that are due in one automatic test.
const BATCH: usize = 16;
/// It takes three nodes to tell which node of a slow pair is at fault.
const COMPARED: usize = 3;
/// Shortest and longest pause before a node that failed is tested again, in seconds. In between,
/// the pause doubles.
const RETEST_S: (i64, i64) = (15, 900);

/// When nodes are tested automatically.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Policy {
    /// Seconds between two tests of an idle node.
    pub interval_s: Option<i64>,
    /// Whether a quarantined node must pass a test before it returns.
    pub after_quarantine: bool,
}

/// What the leader does now.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Orders {
    /// Quarantined nodes that must be kept out of service until they are tested.
    pub hold: Vec<String>,
    /// Idle nodes to test.
    pub due: Vec<String>,
    /// Other idle nodes to compare them with. Their results are not recorded.
    pub partners: Vec<String>,
    /// Seconds until the next idle node is due.
    pub next_s: Option<i64>,
}

/// The automatic tests that are due.
pub fn orders(
    state: &State,
    policy: Policy,
    is_silent: impl Fn(&str) -> bool,
    now: &Timestamp,
) -> Orders {
    let mut orders = Orders::default();
    if policy == Policy::default() {
        return orders;
    }
    let is_testable = |node: &&Node| {
        state.test_obstacle(&node.name, true, now).is_none()
            && !is_silent(&node.name)
            && health::drain(node, now).is_none()
            && !has_other_fault(node)
    };
    let holds =
        |node: &&Node| policy.after_quarantine && is_newly_quarantined(node) && !is_held(node);
    orders.hold = state
        .nodes
        .values()
        .filter(holds)
        .map(|it| it.name.clone())
        .collect();
    if state.pause().is_some() {
        return orders;
    }
    let mut due: Vec<&Node> = Vec::new();
    for node in state.nodes.values().filter(is_testable) {
        match due_time(node, policy, now).map(|at| at.saturating_sub(now.seconds)) {
            Some(left @ 1..) => orders.next_s = Some(orders.next_s.map_or(left, |it| it.min(left))),
            Some(_) => due.push(node),
            None => {}
        }
    }
    due.sort_by_key(|node| (!is_held(node), &node.cluster));
    due.truncate(BATCH);
    orders.due = due.iter().map(|it| it.name.clone()).collect();
    let groups: BTreeSet<_> = due.iter().map(|it| (&it.cluster, &it.node_class)).collect();
    for (cluster, class) in groups {
        let is_alike = |node: &&Node| (&node.cluster, &node.node_class) == (cluster, class);
        let lacking = COMPARED.saturating_sub(due.iter().copied().filter(is_alike).count());
        let others = state.nodes.values().filter(is_alike).filter(is_testable);
        let others =
            others.filter(|it| it.state() == NodeState::Ready && !orders.due.contains(&it.name));
        orders
            .partners
            .extend(others.take(lacking).map(|it| it.name.clone()));
    }
    orders
}

/// Whether the node is out of service for a reason that a test cannot clear.
fn has_other_fault(node: &Node) -> bool {
    let errors = node.conditions.iter();
    let mut errors = errors.filter(|it| it.severity() == NodeConditionSeverity::Error);
    let setup_failed = node.setup.as_ref().is_some_and(|it| !it.errors.is_empty());
    setup_failed || errors.any(|it| it.name != NODE_TEST_FAILS && it.name != "JobsFail")
}

/// When the node's next test is due, in seconds.
fn due_time(node: &Node, policy: Policy, now: &Timestamp) -> Option<i64> {
    let last = node.last_test.as_ref();
    // A time in the future comes from a wrong clock.
    let tested = last
        .and_then(|it| it.time)
        .map(|it| it.seconds)
        .filter(|at| *at <= now.seconds);
    let condition = node.conditions.iter().find(|it| it.name == NODE_TEST_FAILS);
    let warned = node
        .conditions
        .iter()
        .find(|it| it.name == JOBS_FAIL_IN_A_ROW)
        .and_then(|it| it.time);
    let pause = match condition {
        None if warned.map(|at| at.seconds) > tested => 0,
        None => policy.interval_s?,
        Some(_) if last.is_some_and(|it| it.result() == NodeTestResult::Pending) => 0,
        Some(condition) => {
            let since = condition.time.unwrap_or_default().seconds;
            let failing = tested.unwrap_or(since).saturating_sub(since);
            failing
                .clamp(RETEST_S.0, RETEST_S.1)
                .min(policy.interval_s.unwrap_or(i64::MAX))
        }
    };
    Some(tested.map_or(now.seconds, |at| at.saturating_add(pause)))
}

/// The test jobs to delete: those whose test is no longer running, and automatic ones on nodes for
/// which users' jobs are waiting.
pub fn surplus_jobs(
    state: &State,
    is_in_use: impl Fn(&str) -> bool,
    now: &Timestamp,
) -> Vec<String> {
    let unfinished = state
        .indexes
        .unfinished
        .get(NODE_TEST_CLUSTER)
        .into_iter()
        .flatten();
    let finished = state
        .indexes
        .finished
        .get(WORKSPACE)
        .into_iter()
        .flat_map(|it| it.values());
    let is_surplus = |name: &&str| {
        state.jobs.lean(name).is_some_and(|job| {
            let parts = job.attempts.iter().flat_map(|it| &it.nodes);
            let mut nodes = parts.filter_map(|part| state.nodes.get(&part.node));
            let is_in_the_way = is_automatic_test(&job)
                && state.indexes.runs.contains(name)
                && nodes.any(|node| state.is_wanted(node, now));
            is_node_test(&job)
                && job.provisioning_state() != ProvisioningState::Deleting
                && (is_in_the_way || !is_in_use(name))
        })
    };
    let names = unfinished.chain(finished).map(|name| &**name);
    names.filter(is_surplus).map(str::to_owned).collect()
}
