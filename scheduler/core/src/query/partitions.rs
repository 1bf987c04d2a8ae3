//! Workspaces, clusters and nodes in the compact form that Slurm's commands need. Nodes are copied
//! only if the caller asks for them.

use std::collections::BTreeMap;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Cluster, ListPartitionsResponse, Node, NodeAvailability, NodeShape, NodeState, Partition,
    PartitionNode, ProvisioningState, Role, SlurmAccount, SlurmConfig,
};
use trainyard_shared::health;
use trainyard_shared::job::hardware::lacking_gpus;
use trainyard_shared::job::memory;
use trainyard_shared::names::last_segment;

use crate::model::{capacity, time};
use crate::rules::access::roles::Rights;
use crate::rules::node_tests::WORKSPACE_UID;
use crate::rules::{node_reservations, scaling, teams};
use crate::state::{State, nodes_of};

/// A [`NodeShape`] that borrows from its node.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Shape<'a> {
    cpus: u32,
    memory_bytes: u64,
    gpus: BTreeMap<&'a str, u32>,
    labels: &'a [String],
}

impl<'a> Shape<'a> {
    fn of(node: &'a Node) -> Self {
        let inventory = node.inventory.as_ref();
        let mut gpus = BTreeMap::new();
        let lacking = lacking_gpus(node).filter_map(|it| it.gpu.as_ref());
        for gpu in inventory.iter().flat_map(|it| &it.gpus).chain(lacking) {
            *gpus.entry(gpu.model.as_str()).or_default() += 1;
        }
        Self {
            cpus: capacity::size(node).cpus,
            memory_bytes: inventory.map_or(0, |it| it.memory_bytes),
            gpus,
            labels: inventory.map_or(&[], |it| &it.labels),
        }
    }

    fn to_message(&self) -> NodeShape {
        let gpus = self.gpus.iter();
        NodeShape {
            cpus: self.cpus,
            memory_bytes: self.memory_bytes,
            gpus: gpus
                .map(|(model, count)| ((*model).to_owned(), *count))
                .collect(),
            labels: self.labels.to_vec(),
        }
    }
}

/// Asks for the nodes of each partition.
#[derive(Clone, Copy)]
pub struct WithNodes<'a> {
    /// The current time.
    pub now: Timestamp,
    /// Adds what only the leader knows about a node.
    pub annotate: &'a dyn Fn(&mut Node),
}

impl std::fmt::Debug for WithNodes<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("WithNodes")
    }
}

impl State {
    /// The aliases and defaults of Slurm's commands.
    pub fn slurm_config(&self) -> SlurmConfig {
        self.slurm_config.as_deref().cloned().unwrap_or_default()
    }

    /// The workspaces and clusters that these rights allow to see, without those that are being
    /// deleted.
    pub fn partitions(
        &self,
        rights: Rights<'_>,
        with_nodes: Option<WithNodes<'_>>,
    ) -> ListPartitionsResponse {
        let reads = |workspace: &str| rights.include(Role::Reader, workspace);
        let accounts: Vec<SlurmAccount> = (self.workspaces.values())
            .filter(|it| {
                it.uid != WORKSPACE_UID
                    && it.provisioning_state() != ProvisioningState::Deleting
                    && reads(&it.name)
            })
            .map(|it| SlurmAccount {
                workspace: it.name.clone(),
                can_submit: rights.include(Role::Contributor, &it.name),
                weight: it.weight.unwrap_or(1),
                default_cluster: it.default_cluster().to_owned(),
            })
            .collect();
        let is_account = |name: &str| {
            accounts
                .binary_search_by(|it| it.workspace.as_str().cmp(name))
                .is_ok()
        };
        let partitions = (self.clusters.values())
            .filter(|cluster| !scaling::is_deleting(cluster) && teams::of(cluster).any(is_account))
            .map(|cluster| self.partition(cluster, rights, with_nodes))
            .collect();
        ListPartitionsResponse {
            user: String::new(),
            config: Some(self.slurm_config()),
            accepts_shapes: true,
            accounts,
            partitions,
        }
    }

    fn partition(
        &self,
        cluster: &Cluster,
        rights: Rights<'_>,
        with_nodes: Option<WithNodes<'_>>,
    ) -> Partition {
        let mut partition = Partition {
            cluster: cluster.name.clone(),
            shared_with: cluster.shared_with.clone(),
            shared_since: cluster.shared_since.clone(),
            node_class: cluster.node_class.clone(),
            job_limits: cluster.job_limits,
            max_nodes: scaling::ceiling(cluster),
            ..Partition::default()
        };
        let mut indexes = BTreeMap::new();
        let mut index_of = |node| {
            let next = indexes.len() as u32;
            *indexes.entry(Shape::of(node)).or_insert_with_key(|shape| {
                partition.shapes.push(shape.to_message());
                next
            })
        };
        let names = self.indexes.cluster_nodes.get(&cluster.name);
        for node in nodes_of(self, &cluster.name) {
            let shape = index_of(node);
            if let Some(WithNodes { now, annotate }) = with_nodes {
                let mut node = node.clone();
                annotate(&mut node);
                rights.limit_node(&mut node);
                partition
                    .nodes
                    .push(self.partition_node(&node, shape, &now));
            }
        }
        if names.map_or(0, |names| names.len()) < partition.max_nodes.max(1) as usize {
            for node in self
                .nodes
                .values()
                .filter(|node| self.fit(cluster, node).is_ok())
            {
                index_of(node);
            }
        }
        partition
    }

    fn partition_node(&self, node: &Node, shape: u32, now: &Timestamp) -> PartitionNode {
        let holdings = self.indexes.holdings.get(&node.name);
        let (size, free) = (capacity::size(node), capacity::free(node, holdings).left());
        let inventory = node.inventory.as_ref();
        let is_whole = holdings.is_some_and(|all| all.values().any(|it| it.part.whole_node));
        let reservation = health::drain(node, now).or_else(|| {
            let mut started = node
                .reservations
                .iter()
                .filter(|it| node_reservations::has_begun(it, now));
            started.find(|it| !it.end_time.is_some_and(|end| time::passed(&end, now)))
        });
        let availability = match (node.state(), reservation) {
            (NodeState::Lost, _) => NodeAvailability::Down,
            (_, Some(it)) if node_reservations::is_drain(it) => NodeAvailability::Drained,
            (_, Some(it)) if it.workspace.is_empty() => NodeAvailability::Maintenance,
            (NodeState::Unusable, _) => NodeAvailability::Drained,
            _ if node.leaving => NodeAvailability::Drained,
            (NodeState::Preparing | NodeState::Cleaning, _) => NodeAvailability::Preparing,
            (_, Some(_)) => NodeAvailability::Reserved,
            (NodeState::Ready | NodeState::Unspecified, None) => NodeAvailability::Available,
        };
        let reason = match reservation.filter(|it| !it.reason.is_empty()) {
            Some(reservation) => reservation.reason.clone(),
            None if health::takes_jobs(node, now) => String::new(),
            None if node.leaving && node.state() == NodeState::Ready => {
                "leaving its cluster".to_owned()
            }
            None => health::reason(node, now),
        };
        let since = reservation
            .and_then(|it| it.start_time)
            .or(node.silent_since);
        PartitionNode {
            name: last_segment(&node.name).to_owned(),
            shape,
            availability: availability.into(),
            not_responding: node.silent_since.is_some() || node.state() == NodeState::Lost,
            reason_time: since
                .or(node.state_transition_time)
                .filter(|_| !reason.is_empty()),
            reason,
            reason_user: reservation.map(|it| it.user.clone()).unwrap_or_default(),
            jobs: holdings.map_or(0, |all| all.len() as u32),
            allocated_cpus: size.cpus.saturating_sub(free.cpus),
            allocated_gpus: size.gpus.saturating_sub(free.gpus),
            allocated_memory_bytes: if is_whole || free.memory.bytes() == 0 {
                inventory.map_or(0, |it| it.memory_bytes)
            } else {
                let jobs = holdings.into_iter().flat_map(BTreeMap::keys);
                let requests =
                    jobs.filter_map(|job| self.jobs.model(job)?.spec.as_ref()?.resources_per_node);
                requests
                    .map(|request| memory::limit_bytes(&request))
                    .fold(0, u64::saturating_add)
            },
            address: inventory.map(|it| it.address.clone()).unwrap_or_default(),
        }
    }
}
