//! When a job of a node test may start on a node, and when it must leave the node to users' jobs.
//!
//! Test jobs have no queue. They start at once on idle nodes, whether these are in the pool, in a
//! cluster, drained or quarantined.

use prost_types::Timestamp;
use trainyard_proto::v1::{Job, Node, NodeRepairPhase, NodeSetupPhase, NodeState};
use trainyard_shared::health;
pub use trainyard_shared::health::NODE_TEST_FAILS;

use crate::model::job::{cluster_of, is_node_test};
use crate::rules::scaling;
use crate::state::State;
use crate::state::nodes::is_live;

/// The workspace of all test jobs. It is created by the first test, and is left out of lists.
pub const WORKSPACE: &str = "workspaces/trainyard-node-test";
/// The experiment of all test jobs.
pub const EXPERIMENT: &str = "workspaces/trainyard-node-test/experiments/checks";
/// The UUID of that workspace. No workspace that a user creates has it.
pub(crate) const WORKSPACE_UID: &str = "00000000-0000-8000-8000-000000000001";

/// Why a test job cannot start on a node now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// The node is lost, switched off or deleted.
    Offline,
    /// Its agent does not respond. Only the leader knows this.
    Silent,
    /// It is joining or leaving a cluster, or cleaning up.
    InTransit,
    /// A rolling reboot has taken it out of service.
    Rebooting,
    /// A repair is resetting its GPUs.
    Resetting,
    /// A job runs on it.
    Busy,
    /// Users' jobs are waiting for it. This stops only automatic tests.
    Wanted,
}

impl Obstacle {
    /// Completes a sentence that starts with the node.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Offline => "is lost, switched off or deleted",
            Self::Silent => "does not respond",
            Self::InTransit => "is joining or leaving a cluster",
            Self::Rebooting => "is being rebooted",
            Self::Resetting => "is resetting its GPUs",
            Self::Busy => "is running a job",
            Self::Wanted => "is needed for queued jobs",
        }
    }
}

impl State {
    /// What keeps a test job from starting on the node.
    pub fn test_obstacle(&self, name: &str, automatic: bool, now: &Timestamp) -> Option<Obstacle> {
        let node = self.nodes.get(name);
        let Some(node) = node.filter(|it| is_live(it) && it.deletion_time.is_none()) else {
            return Some(Obstacle::Offline);
        };
        if health::reboot::is_active(node) {
            Some(Obstacle::Rebooting)
        } else if health::repair::phase(node) == NodeRepairPhase::Resetting {
            Some(Obstacle::Resetting)
        } else if self.is_busy(name) {
            Some(Obstacle::Busy)
        } else if node.leaving || matches!(node.state(), NodeState::Preparing | NodeState::Cleaning)
        {
            Some(Obstacle::InTransit)
        } else {
            (automatic && self.is_wanted(node, now)).then_some(Obstacle::Wanted)
        }
    }

    /// Whether a job is waiting that might use the node.
    pub(crate) fn is_wanted(&self, node: &Node, now: &Timestamp) -> bool {
        let Some(cluster) = self.clusters.get(&node.cluster) else {
            // A cluster takes a pool node even while a test runs on it.
            return false;
        };
        let queues = &self.indexes.queues;
        let mut elastic = (self.indexes.short.iter()).filter_map(|job| self.jobs.open(job));
        node.state() != NodeState::Unusable
            && health::drain(node, now).is_none()
            && (queues.contains_key(&cluster.name)
                // An auto-scaling cluster passes only idle nodes to other clusters.
                || scaling::auto(cluster).is_some() && !queues.is_empty()
                || elastic.any(|job| cluster_of(job) == cluster.name))
    }

    /// The cluster whose volumes, user and network a job has on this node. A test job has those of
    /// the node's own cluster.
    pub(crate) fn cluster_on<'a>(&'a self, node: &str, job: &'a Job) -> &'a str {
        let is_set_up = |node: &&Node| {
            let setup = node.setup.as_ref();
            !node.cluster.is_empty() && setup.is_none_or(|it| it.phase() == NodeSetupPhase::Ready)
        };
        let node = is_node_test(job).then(|| self.nodes.get(node)).flatten();
        node.filter(is_set_up)
            .map_or(cluster_of(job), |node| &node.cluster)
    }
}

/// Whether the node is waiting for a test, or has failed an automatic test.
pub(crate) fn is_held(node: &Node) -> bool {
    node.conditions.iter().any(|it| it.name == NODE_TEST_FAILS)
}

/// Whether the node is closed to all jobs by a quarantine that started after its last test.
pub(crate) fn is_newly_quarantined(node: &Node) -> bool {
    let tested = node.last_test.as_ref().and_then(|it| it.time);
    let quarantine = node.quarantine.as_ref();
    let started = quarantine
        .filter(|it| !it.on_probation && !it.partial)
        .and_then(|it| it.start_time);
    started.is_some_and(|start| tested.is_none_or(|at| !crate::model::time::passed(&start, &at)))
}
