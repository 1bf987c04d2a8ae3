//! The computed fields of clusters and nodes: node counts by state, whether a cluster is steady,
//! why it is below its goal, and a node's attempts and free GPUs.
//!
//! They are computed on reading. Only the allocation state is stored, to record the time of its
//! last transition.

use std::collections::BTreeMap;

use trainyard_proto::v1::{
    AllocationState, BatchAiError, Cluster, Node, NodeState, NodeStateCounts,
};
use trainyard_shared::health;
use trainyard_shared::job::accessors::detail;
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::text::plural;

use crate::model::capacity;
use crate::rules::job_limits;
use crate::rules::node_class::{self, Mismatch};
use crate::rules::scaling;
use crate::state::{State, nodes_of};
use trainyard_shared::names::last_segment;

impl State {
    /// The cluster with everything that its nodes say of it.
    pub(crate) fn with_counts(&self, cluster: &Cluster) -> Cluster {
        let mut cluster = cluster.clone();
        let mut counts = NodeStateCounts::default();
        let mut nodes = Vec::new();
        let mut errors = Vec::new();
        for node in nodes_of(self, &cluster.name) {
            *self.count_of(node, &mut counts) += 1;
            if !scaling::is_usable(node) {
                errors.push(node_error(node));
            }
            nodes.push(node.name.clone());
        }
        cluster.current_node_count = u32::try_from(nodes.len()).unwrap_or(u32::MAX);
        cluster.nodes = nodes;
        cluster.node_state_counts = Some(counts);
        cluster.errors.extend(errors);
        cluster.target_node_count = scaling::goal(&cluster);
        cluster.set_allocation_state(self.allocation_state(&cluster));
        cluster.allocation_reason = self.allocation_reason(&cluster);
        cluster
    }

    /// The count that the node belongs to.
    fn count_of<'a>(&self, node: &Node, counts: &'a mut NodeStateCounts) -> &'a mut u32 {
        match node.state() {
            NodeState::Lost | NodeState::Unusable | NodeState::Unspecified => {
                &mut counts.unusable_node_count
            }
            _ if node.leaving => &mut counts.leaving_node_count,
            NodeState::Ready if self.is_busy(&node.name) => &mut counts.running_node_count,
            NodeState::Ready => &mut counts.idle_node_count,
            NodeState::Cleaning | NodeState::Preparing => &mut counts.preparing_node_count,
        }
    }

    /// Steady: it holds as many nodes as it wants, and none is leaving.
    pub(crate) fn allocation_state(&self, cluster: &Cluster) -> AllocationState {
        let (staying, leaving) = self.node_counts(&cluster.name);
        let is_met = u32::try_from(staying).is_ok_and(|held| held == scaling::goal(cluster));
        if leaving == 0 && is_met && !scaling::is_deleting(cluster) {
            AllocationState::Steady
        } else {
            AllocationState::Resizing
        }
    }

    /// Why the cluster has not the nodes that it wants: one sentence; empty when it is steady.
    fn allocation_reason(&self, cluster: &Cluster) -> String {
        if scaling::is_deleting(cluster) {
            return "the cluster is being deleted: its nodes return to the pool when nothing runs on them"
                .to_owned();
        }
        let goal = scaling::goal(cluster);
        let (staying, leaving) = self.node_counts(&cluster.name);
        let staying = u32::try_from(staying).unwrap_or(u32::MAX);
        if staying >= goal {
            return match leaving {
                0 => String::new(),
                1 => "1 node is leaving".to_owned(),
                n => format!("{n} nodes are leaving"),
            };
        }
        format!(
            "{staying} of {}; {}",
            plural::count(goal.into(), "node"),
            self.pool_shortage_reason(cluster)
        )
    }

    /// What keeps the nodes of the pool out of the cluster, with counts, and what would help.
    pub(crate) fn pool_shortage_reason(&self, cluster: &Cluster) -> String {
        let mut pool = 0_usize;
        let mut misfits: BTreeMap<Mismatch, usize> = BTreeMap::new();
        let mut unready = 0_usize;
        for node in self.pool_nodes() {
            pool += 1;
            match self.fit(cluster, node) {
                Ok(()) if node.state() == NodeState::Ready => {}
                Ok(()) => unready += 1,
                Err(misfit) => *misfits.entry(misfit).or_default() += 1,
            }
        }
        if pool == 0 {
            return "the pool is empty: connect more hosts, or shrink another cluster".to_owned();
        }
        let mut facts = Vec::new();
        for (misfit, count) in misfits {
            let (are, do_not) = if count == 1 {
                ("is", "does not")
            } else {
                ("are", "do not")
            };
            facts.push(match misfit {
                Mismatch::Class => {
                    format!(
                        "{count} {are} not of class {}",
                        node_class::wanted_class(cluster)
                    )
                }
                Mismatch::Image => format!(
                    "{count} {do_not} have the image {}",
                    node_class::image_of(cluster)
                        .map(node_class::image_text)
                        .unwrap_or_default()
                ),
                Mismatch::User => {
                    format!(
                        "{count} {do_not} allow the user {}",
                        node_class::user_of(cluster)
                    )
                }
            });
        }
        if unready > 0 {
            let are = if unready == 1 { "is" } else { "are" };
            facts.push(format!("{unready} {are} not ready"));
        }
        if facts.is_empty() {
            return "the cluster is taking nodes from the pool".to_owned();
        }
        let pool = plural::count(pool as u64, "node");
        format!("of {pool} in the pool, {}", facts.join(", "))
    }

    /// One cluster, with its counts.
    pub fn cluster(&self, name: &str) -> Option<Cluster> {
        self.clusters.get(name).map(|c| self.with_counts(c))
    }

    /// One node, with the attempts that hold a part of it.
    pub fn node(&self, name: &str) -> Option<Node> {
        self.nodes.get(name).map(|n| self.with_attempts(n))
    }

    pub(crate) fn with_attempts(&self, node: &Node) -> Node {
        let mut node = node.clone();
        let held = self.indexes.holdings.get(&node.name);
        node.attempts = held
            .into_iter()
            .flatten()
            .map(|(job, holding)| format!("{job}#{}", holding.attempt))
            .collect();
        let holders = held.into_iter().flatten();
        node.gpu_jobs = holders
            .flat_map(|(job, holding)| holding.gpus.iter().map(move |gpu| (*gpu, job.to_string())))
            .collect();
        let free = capacity::count(capacity::free(&node, held).gpus.len());
        if let Some((cluster, held)) = self.clusters.get(&node.cluster).zip(held) {
            node.blocked_gpus = job_limits::blocked_gpus(cluster, &node, held);
        }
        node.free_gpus = Some(free - node.blocked_gpus);
        let holder = format!("node/{}", last_segment(&node.name));
        let certificate = self.certificates.issued.get(&holder);
        node.certificate_expire_time = certificate.and_then(|newest| newest.expire_time);
        if node.state_reason.is_empty() {
            // It takes work, but not all is well.
            let worst = health::of_conditions(&node.conditions).into_iter().next();
            node.state_reason = worst.map_or_else(String::new, |problem| problem.message);
        }
        node
    }
}

/// What is wrong with an unusable node, as an error of its cluster.
fn node_error(node: &Node) -> BatchAiError {
    let setup = node.setup.as_ref().and_then(|s| s.errors.first());
    let mut error = match (node.state(), setup) {
        (NodeState::Unusable, Some(error)) => error.clone(),
        (NodeState::Lost, _) => ErrorCode::NodeLost.error("", []),
        _ => ErrorCode::NodeUnusable.error("", []),
    };
    error.message = format!("{}: {}", node.name, node.state_reason);
    error.details.push(detail("node", &node.name));
    error
}
