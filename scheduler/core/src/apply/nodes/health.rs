//! Applies the health conditions that agents report for their nodes.
//!
//! A node's state depends on both its health and its [setup](super::setup), and is recomputed when
//! either changes.
//!
//! Condition `JobsFail` (error): The node is [quarantined](docs/admin/faults.md#quarantine) because
//! jobs fail on it. The message describes the last failure. Fix: Fix the cause. The node returns
//! automatically, or immediately with `trainyard node retry`.
//!
//! Condition `JobsFail` (warning): The node is on probation, or is quarantined only for one user.
//! Fix: See [Quarantine](docs/admin/faults.md#quarantine).
//!
//! Condition `JobsFailInARow` (warning): [Jobs keep failing](docs/reference/quarantine-rules.md) on
//! the node or some of its GPUs. Ends at the latest an hour after the last failure, or with the
//! backlog. The node or the jobs may be at fault. Fix: Read the error of the job that the message
//! names. If the node is healthy, run `trainyard node retry`.

use std::collections::BTreeSet;

use trainyard_proto::v1::{
    AvoidedNode, Job, Node, NodeCondition, NodeConditionSeverity, NodeState,
};
use trainyard_shared::health::{JOBS_FAIL_ON_GPU, outage};

use crate::apply::context::Context;
use crate::apply::replay::quarantine::end_with_storage;
use crate::model::levels::Feature;
use crate::model::outcome::Change;
use crate::rules::node_tests::NODE_TEST_FAILS;
use crate::state::State;
use crate::state::index::failed_checks::is_doubtful;

/// The condition of a node that is quarantined or on probation.
pub(crate) const JOBS_FAIL: &str = "JobsFail";
/// The warning of a node on which jobs keep failing.
pub(crate) const JOBS_FAIL_IN_A_ROW: &str = "JobsFailInARow";
/// Nodes that a job remembers.
const MAX_AVOIDED: usize = 16;

/// State of a node on which nothing new may start, and why.
pub(in crate::apply) fn state(node: &Node) -> Option<(NodeState, String)> {
    let conditions = node.conditions.iter();
    let mut errors =
        conditions.filter(|c| c.severity() == NodeConditionSeverity::Error && !c.tolerated);
    errors
        .next()
        .map(|condition| (NodeState::Unusable, condition.message.clone()))
}

/// Whether an agent finds such a condition, and not the schedulers.
fn is_agents(condition: &NodeCondition) -> bool {
    !is_of_failures(condition) && condition.name != NODE_TEST_FAILS
}

/// Whether failing jobs cause such a condition.
pub(crate) fn is_of_failures(condition: &NodeCondition) -> bool {
    [JOBS_FAIL, JOBS_FAIL_IN_A_ROW, JOBS_FAIL_ON_GPU].contains(&&*condition.name)
}

/// Whether the node's agent reports an error that keeps jobs away. Such an error explains failures,
/// and clears automatically.
pub(crate) fn reports_error(node: &Node) -> bool {
    let mut reported = node.conditions.iter().filter(|c| is_agents(c));
    reported.any(|c| c.severity() == NodeConditionSeverity::Error && !c.tolerated)
}

pub(crate) fn avoid(job: &mut Job, found: AvoidedNode) {
    job.avoided_nodes.push(found);
    if job.avoided_nodes.len() > MAX_AVOIDED {
        job.avoided_nodes.remove(0);
    }
}

impl State {
    /// Takes over what an agent says of its host's health.
    pub(in crate::apply) fn merge_conditions(
        &mut self,
        context: &mut Context,
        name: &str,
        observed: &[NodeCondition],
    ) {
        if !self.conditions_differ(name, observed) {
            return;
        }
        let Some(node) = self.nodes.get_mut(name) else {
            return;
        };
        self.indexes.failed_checks.remove(node, self.level);
        let known = std::mem::take(&mut node.conditions);
        let tolerated = known.iter().any(|condition| condition.tolerated);
        node.conditions = observed.iter().filter(|c| is_agents(c)).cloned().collect();
        for condition in &mut node.conditions {
            let before = known.iter().find(|other| other.name == condition.name);
            condition.time = before.map_or(Some(context.now), |before| before.time);
            condition.tolerated = tolerated && is_doubtful(condition, self.level);
        }
        end_with_storage(node, &known, self.level, &context.now);
        let had_outage = outage::among(&known).is_some();
        let has_outage = outage::among(&node.conditions).is_some();
        let own = known.into_iter().filter(|other| !is_agents(other));
        node.conditions.extend(own);
        self.indexes.failed_checks.insert(node, self.level);
        let cluster = node.cluster.clone();
        // First of all, so that a node does not go only to come back.
        self.weigh_checks(context, &cluster);
        self.conditions_changed(context, name);
        if had_outage != has_outage {
            self.outage_changed(context, name, had_outage);
        }
    }

    /// To be called when checks of a cluster's nodes fail or succeed, and when it gets or loses
    /// nodes: see [`crate::state::index::failed_checks`].
    pub(in crate::apply) fn weigh_checks(&mut self, context: &mut Context, cluster: &str) {
        if !self.level.has(Feature::DOUBTFUL_CHECKS) {
            return;
        }
        let nodes = match cluster {
            "" => Some(&self.indexes.pool),
            cluster => self.indexes.cluster_nodes.get(cluster),
        };
        let count = nodes.map_or(0, BTreeSet::len);
        for (name, tolerated) in self.indexes.failed_checks.misjudged(cluster, count) {
            let Some(node) = self.nodes.get_mut(&name) else {
                continue;
            };
            self.indexes.failed_checks.remove(node, self.level);
            let doubtful = node
                .conditions
                .iter_mut()
                .filter(|c| is_doubtful(c, self.level));
            doubtful.for_each(|condition| condition.tolerated = tolerated);
            self.indexes.failed_checks.insert(node, self.level);
            self.conditions_changed(context, &name);
        }
    }

    /// Whether an agent says anything new of its host's health.
    pub(crate) fn conditions_differ(&self, name: &str, observed: &[NodeCondition]) -> bool {
        let Some(node) = self.nodes.get(name) else {
            return false;
        };
        let known = node.conditions.iter().filter(|c| is_agents(c));
        let observed = observed.iter().filter(|c| is_agents(c));
        let said = |c: &NodeCondition| (c.name.clone(), c.severity, c.message.clone());
        self.level.has(Feature::NODE_CONDITIONS) && !known.map(said).eq(observed.map(said))
    }

    pub(in crate::apply) fn conditions_changed(&mut self, context: &mut Context, name: &str) {
        context.changed(Change::Node(name.to_owned()));
        let Some(node) = self.nodes.get(name) else {
            return;
        };
        if matches!(
            node.state(),
            NodeState::Ready | NodeState::Preparing | NodeState::Unusable
        ) {
            let (state, reason) = super::setup::state(node);
            self.set_node_state(context, name, state, reason);
        }
    }
}
