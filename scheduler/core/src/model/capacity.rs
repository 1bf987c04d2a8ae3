//! The free resources of a node. Placement and `apply` share this single definition of whether a
//! job fits.

use std::collections::{BTreeMap, BTreeSet};

use trainyard_proto::v1::{
    Attempt, AttemptNode, AttemptNodePhase, JobSpec, Node, NodeState, ResourcesPerNode,
};
use trainyard_shared::job::gpu_sharing::{self, WantedGpus};
use trainyard_shared::job::memory::GB;
use trainyard_store::v1::StartNode;

use crate::model::gpu_choice;
use crate::model::job::{charged_on, node_is_involved};
use crate::model::memory::Memory;
use crate::model::run_time::Run;

/// What one attempt holds of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Holding {
    /// Number of the attempt.
    pub(crate) attempt: u32,
    /// Indexes of GPUs.
    pub(crate) gpus: Vec<u32>,
    /// As the job asked for it.
    pub(crate) part: Part,
    /// Its GPUs and those that it blocks.
    pub(crate) charged_gpus: u32,
    /// Until when.
    pub(crate) run: Run,
}

impl Holding {
    /// What `attempt` of a job holds of this node; `None` once the node is done with it.
    pub(crate) fn of(
        spec: &JobSpec,
        attempt: &Attempt,
        node: &AttemptNode,
        run: &Run,
    ) -> Option<Self> {
        let phase = node
            .status
            .as_ref()
            .map_or(AttemptNodePhase::Unspecified, |s| s.phase());
        let part = Part::of(spec);
        node_is_involved(attempt, phase).then(|| Self {
            attempt: attempt.number,
            gpus: node.gpus.clone(),
            part: Part {
                whole_node: node.whole_node,
                gpus: u32::try_from(node.gpus.len()).unwrap_or(u32::MAX),
                ..part
            },
            charged_gpus: charged_on(spec, &node.gpus),
            run: run.clone(),
        })
    }
}

/// What is left of a node under its holdings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Free {
    /// No one holds any part.
    pub(crate) whole_node: bool,
    /// GPUs that no one holds.
    pub(crate) gpus: Vec<u32>,
    /// CPUs. Only jobs that ask for some, or take no GPU, are counted.
    pub(crate) cpus: u32,
    /// Only jobs that ask for some are counted.
    pub(crate) memory: Memory,
}

/// What is left of `node`.
pub(crate) fn free(node: &Node, holdings: Option<&BTreeMap<String, Holding>>) -> Free {
    let all = size(node);
    let mut free = Free {
        whole_node: true,
        gpus: gpu_indexes(node),
        cpus: all.cpus,
        memory: all.memory,
    };
    for held in holdings.into_iter().flat_map(|holdings| holdings.values()) {
        free.remove(&held.gpus, held.part);
    }
    free
}

impl Free {
    /// In numbers.
    pub(crate) fn left(&self) -> Part {
        Part {
            whole_node: self.whole_node,
            gpus: u32::try_from(self.gpus.len()).unwrap_or(u32::MAX),
            cpus: self.cpus,
            memory: self.memory,
            ..Part::default()
        }
    }

    /// Takes a part with these GPUs away.
    pub(crate) fn remove(&mut self, gpus: &[u32], part: Part) {
        self.gpus.retain(|gpu| !gpus.contains(gpu));
        self.whole_node = false;
        if part.whole_node {
            self.gpus.clear();
            (self.cpus, self.memory) = (0, Memory::default());
        } else {
            self.cpus = self.cpus.saturating_sub(part.cpus);
            self.memory = self.memory.without(part.memory);
        }
    }
}

/// All that a node has.
pub(crate) fn size(node: &Node) -> Part {
    let inventory = node.inventory.as_ref();
    Part {
        whole_node: false,
        gpus: gpu_count(node),
        cpus: inventory.map_or(1, |inventory| inventory.cpus.max(1)),
        memory: Memory::of_node(inventory.map_or(0, |inventory| inventory.memory_bytes)),
        ..Part::default()
    }
}

/// Whether there is such a part in what is free.
pub(crate) fn has(part: Part, free: &Free) -> bool {
    part.is_in(free.left())
}

/// Takes such a part, which there must be, out of what is free of the node.
pub(crate) fn take(part: Part, wanted: WantedGpus<'_>, node: &Node, free: &mut Free) -> StartNode {
    let gpus = if let Some(all) = gpu_sharing::divided(node) {
        gpu_choice::choose_divided(all, &free.gpus, wanted)
    } else if part.whole_node {
        std::mem::take(&mut free.gpus)
    } else {
        let all = node.inventory.as_ref().map_or(&[][..], |i| &i.gpus);
        gpu_choice::choose(all, &free.gpus, place(part.gpus))
    };
    free.remove(&gpus, part);
    StartNode {
        node: node.name.clone(),
        gpus,
        whole_node: part.whole_node,
    }
}

/// Whether exactly this part of the node is free and is what the job asked for.
pub(crate) fn fits(spec: &JobSpec, node: &Node, free: &Free, part: &StartNode) -> bool {
    let wanted = Part::of(spec);
    let (divided, gpus) = (gpu_sharing::divided(node), WantedGpus::of(spec));
    if wanted.whole_node {
        let mut all = gpu_indexes(node);
        if let Some(divided) = divided {
            all = gpu_choice::choose_divided(divided, &all, gpus);
        }
        return part.whole_node && free.whole_node && part.gpus == all;
    }
    if divided.is_some_and(|all| !gpu_choice::is_usable(all, &part.gpus, gpus)) {
        return false;
    }
    let distinct: BTreeSet<u32> = part.gpus.iter().copied().collect();
    !part.whole_node
        && has(wanted, free)
        && distinct.len() == part.gpus.len()
        && u32::try_from(part.gpus.len()).is_ok_and(|n| n == wanted.gpus)
        && part.gpus.iter().all(|g| free.gpus.contains(g))
}

/// What a job asks of each node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Part {
    /// All of it, for itself.
    pub(crate) whole_node: bool,
    /// GPUs.
    pub(crate) gpus: u32,
    /// CPUs; one at least for a job without a GPU, since nothing else bounds how many of them a
    /// node takes.
    pub(crate) cpus: u32,
    pub(crate) memory: Memory,
    /// CPUs that it leaves for each free GPU of the node. This field and the next are narrow so
    /// that a part stays 16 bytes.
    pub(crate) leaves_cpus: u8,
    /// Gigabytes of memory that it leaves for each free GPU.
    pub(crate) leaves_memory_gb: u16,
}

impl Part {
    /// All of a node.
    pub(crate) fn whole() -> Self {
        Self {
            whole_node: true,
            ..Self::default()
        }
    }

    /// Of this job.
    pub(crate) fn of(spec: &JobSpec) -> Self {
        Self::requested(spec.resources_per_node.unwrap_or_default())
    }

    fn requested(part: ResourcesPerNode) -> Self {
        match part.gpus {
            None => Self::whole(),
            Some(gpus) => Self {
                whole_node: false,
                gpus,
                cpus: part.cpus.max(u32::from(gpus == 0)),
                memory: Memory::of_request(&part),
                leaves_cpus: u8::try_from(part.cpus_left_per_gpu).unwrap_or(u8::MAX),
                leaves_memory_gb: u16::try_from(part.memory_gb_left_per_gpu).unwrap_or(u16::MAX),
            },
        }
    }

    /// What this part may use of `room`: everything except the CPUs and memory that it leaves for
    /// free GPUs.
    pub(crate) fn usable(self, room: Self) -> Self {
        if self.leaves_cpus == 0 && self.leaves_memory_gb == 0 {
            return room;
        }
        let free = room.gpus.saturating_sub(self.gpus);
        let left_gb = free.saturating_mul(self.leaves_memory_gb.into());
        Self {
            cpus: room
                .cpus
                .saturating_sub(free.saturating_mul(self.leaves_cpus.into())),
            memory: room
                .memory
                .without(Memory::from_bytes(u64::from(left_gb) * GB)),
            ..room
        }
    }

    /// Whether there is as much of everything.
    pub(crate) fn is_within(self, room: Self) -> bool {
        let room = self.usable(room);
        self.gpus <= room.gpus && self.cpus <= room.cpus && self.memory.is_within(room.memory)
    }

    /// Whether there is such a part in what is left of a node.
    pub(crate) fn is_in(self, left: Self) -> bool {
        if self.whole_node {
            left.whole_node
        } else {
            self.is_within(left)
        }
    }

    /// The most of either.
    pub(crate) fn greatest(self, other: Self) -> Self {
        Self {
            whole_node: false,
            gpus: self.gpus.max(other.gpus),
            cpus: self.cpus.max(other.cpus),
            memory: self.memory.greatest(other.memory),
            ..Self::default()
        }
    }

    /// Both together, leaving for free GPUs what the first one leaves.
    pub(crate) fn and(self, other: Self) -> Self {
        Self {
            whole_node: self.whole_node || other.whole_node,
            gpus: self.gpus.saturating_add(other.gpus),
            cpus: self.cpus.saturating_add(other.cpus),
            memory: self.memory.and(other.memory),
            ..self
        }
    }

    /// How many such parts there are in a node.
    pub(crate) fn count_in(self, node: Self) -> u32 {
        let node = self.usable(node);
        let each = [(self.gpus, node.gpus), (self.cpus, node.cpus)];
        each.iter()
            .filter_map(|(part, all)| all.checked_div(*part))
            .chain(self.memory.count_in(node.memory))
            .min()
            .unwrap_or(1)
    }
}

/// Fewest nodes with which the job can start.
pub(crate) fn fewest_nodes(spec: &JobSpec) -> u32 {
    let torchrun = spec.torchrun_settings.as_ref();
    match torchrun.map_or(0, |settings| settings.min_nodes) {
        0 => spec.node_count,
        fewest => fewest.min(spec.node_count),
    }
}

/// GPUs that the job needs to start on nodes of this size.
pub(crate) fn gpus_of(spec: &JobSpec, gpus_of_a_node: u32) -> u32 {
    Shape::of(spec).fewest_gpus(gpus_of_a_node)
}

/// Whether the node takes work.
pub(crate) fn is_ready(node: &Node) -> bool {
    node.state() == NodeState::Ready && !node.leaving
}

/// Number of GPUs.
pub(crate) fn gpu_count(node: &Node) -> u32 {
    u32::try_from(gpu_indexes(node).len()).unwrap_or(u32::MAX)
}

fn gpu_indexes(node: &Node) -> Vec<u32> {
    node.inventory
        .as_ref()
        .map(|i| i.gpus.iter().map(|g| g.index).collect())
        .unwrap_or_default()
}

/// What a job asks for at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Shape {
    /// Of each node.
    pub(crate) part: Part,
    /// See `ResourcesPerNode.charged_gpus`.
    pub(crate) charged_gpus: u32,
    /// All of its nodes.
    pub(crate) nodes: u32,
    /// Nodes with which it can start.
    pub(crate) fewest: u32,
    /// Consecutive nodes that share a topology domain; at least 1.
    pub(crate) segment: u32,
}

impl Shape {
    /// Of this job.
    pub(crate) fn of(spec: &JobSpec) -> Self {
        Self {
            part: Part::of(spec),
            charged_gpus: charged_on(spec, &[]),
            nodes: spec.node_count,
            fewest: fewest_nodes(spec),
            segment: spec.segment.max(1),
        }
    }

    /// `JobSpec.shapes`, in order of preference.
    pub(crate) fn choices(spec: &JobSpec) -> impl Iterator<Item = Self> {
        spec.shapes.iter().map(|shape| {
            let resources = shape.resources_per_node.or(spec.resources_per_node);
            let resources = resources.unwrap_or_default();
            Self {
                part: Part::requested(resources),
                charged_gpus: resources.charged_gpus,
                ..Self::of(spec).with_nodes(shape.node_count)
            }
        })
    }

    /// A gang that starts with all of its nodes.
    pub(crate) fn new(part: Part, nodes: u32) -> Self {
        Self {
            part,
            charged_gpus: 0,
            nodes,
            fewest: nodes,
            segment: 1,
        }
    }

    /// The same with exactly so many nodes.
    pub(crate) fn with_nodes(self, nodes: u32) -> Self {
        Self {
            nodes,
            fewest: nodes,
            ..self
        }
    }

    /// The GPUs that quotas must allow for a start: an elastic job can start with fewer nodes.
    pub(crate) fn fewest_gpus(self, gpus_of_a_node: u32) -> u32 {
        self.with_nodes(self.fewest).gpus(gpus_of_a_node)
    }

    /// GPUs that the job is charged for on nodes of this size.
    pub(crate) fn gpus(self, gpus_of_a_node: u32) -> u32 {
        let each = match self.part {
            part if part.whole_node => gpus_of_a_node,
            part => part.gpus.max(self.charged_gpus),
        };
        each.saturating_mul(self.nodes)
    }
}

pub(crate) fn count(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

pub(crate) fn place(n: u32) -> usize {
    usize::try_from(n).unwrap_or(usize::MAX)
}
