//! A node as `sinfo` and `scontrol` describe it: its state in Slurm's words, and its resources.
//! Pure.

use trainyard_proto::v1::{NodeAvailability, NodeShape, Partition, PartitionNode};

use crate::columns::memory;
use crate::partitions::features;

/// Long and short names of the states that a node can show.
const STATES: [(&str, &str); 8] = [
    ("idle", "idle"),
    ("mixed", "mix"),
    ("allocated", "alloc"),
    ("drained", "drain"),
    ("draining", "drng"),
    ("maint", "maint"),
    ("reserved", "resv"),
    ("down", "down"),
];
/// Other names that `--states` accepts. No node is ever in most of these states.
const FILTERS: &str = "all no_respond powering_up comp completing fail failing future futr planned plnd power_down powered_down powering_down \
    cloud blocked npc perfctrs reboot_issued reboot_requested unknown unk";

#[derive(Debug, Clone, Copy)]
pub(crate) struct Node<'a> {
    pub(crate) status: &'a PartitionNode,
    pub(crate) shape: &'a NodeShape,
}

impl<'a> Node<'a> {
    pub(crate) fn all(partition: &'a Partition) -> impl Iterator<Item = Node<'a>> {
        let nodes = partition.nodes.iter();
        nodes.filter_map(|status| {
            Some(Node {
                status,
                shape: partition.shapes.get(status.shape as usize)?,
            })
        })
    }

    /// Sorts `gpu9` before `gpu10`.
    pub(crate) fn order(self) -> (&'a str, usize, &'a str) {
        let name = self.status.name.as_str();
        (
            name.trim_end_matches(|c: char| c.is_ascii_digit()),
            name.len(),
            name,
        )
    }

    /// The state without its flags.
    fn base_state(self) -> &'static str {
        match self.status.jobs {
            _ if self.status.availability() == NodeAvailability::Down => "down",
            0 => "idle",
            _ if self.status.allocated_cpus >= self.shape.cpus => "allocated",
            _ => "mixed",
        }
    }

    fn flags(self) -> impl Iterator<Item = &'static str> {
        let availability = match self.status.availability() {
            NodeAvailability::Drained => Some("drain"),
            NodeAvailability::Maintenance => Some("maintenance"),
            NodeAvailability::Reserved => Some("reserved"),
            NodeAvailability::Preparing => Some("powering_up"),
            NodeAvailability::Available
            | NodeAvailability::Down
            | NodeAvailability::Unspecified => None,
        };
        availability
            .into_iter()
            .chain(self.status.not_responding.then_some("not_responding"))
    }

    fn state_names(self) -> (&'static str, &'static str) {
        let long = match (self.status.availability(), self.status.jobs) {
            (NodeAvailability::Drained, 0) => "drained",
            (NodeAvailability::Drained, _) => "draining",
            (NodeAvailability::Maintenance, 0) => "maint",
            (NodeAvailability::Reserved, 0) => "reserved",
            _ => self.base_state(),
        };
        STATES
            .into_iter()
            .find(|names| names.0 == long)
            .unwrap_or((long, long))
    }

    /// Such as `mixed`, `down*` or, if `short`, `mix`.
    pub(crate) fn state(self, short: bool) -> String {
        let mark = match self.status.availability() {
            _ if self.status.not_responding => "*",
            NodeAvailability::Preparing => "#",
            NodeAvailability::Maintenance if self.status.jobs > 0 => "$",
            _ => "",
        };
        let names = self.state_names();
        format!("{}{mark}", if short { names.1 } else { names.0 })
    }

    /// Such as `idle+drain`.
    pub(crate) fn complete_state(self) -> String {
        [self.base_state()]
            .into_iter()
            .chain(self.flags())
            .collect::<Vec<_>>()
            .join("+")
    }

    /// Whether `--states` with this name selects the node. As in Slurm, a drained node without jobs
    /// is also idle.
    pub(crate) fn is_in(self, name: &str) -> bool {
        let long = STATES
            .iter()
            .find(|names| names.1 == name)
            .map_or(name, |names| names.0);
        match name {
            "all" => true,
            "no_respond" => self.status.not_responding,
            "maint" => self.status.availability() == NodeAvailability::Maintenance,
            _ => {
                long == self.base_state()
                    || long == self.state_names().0
                    || self.flags().any(|flag| flag == name || flag == long)
            }
        }
    }

    /// Whether jobs can start here, now or when others have finished.
    pub(crate) fn is_in_service(self) -> bool {
        matches!(
            self.status.availability(),
            NodeAvailability::Available | NodeAvailability::Reserved | NodeAvailability::Preparing
        )
    }

    pub(crate) fn memory_mib(self) -> u64 {
        self.shape.memory_bytes >> 20
    }

    pub(crate) fn allocated_memory_mib(self) -> u64 {
        self.status.allocated_memory_bytes >> 20
    }

    pub(crate) fn gpus(self) -> u32 {
        self.shape.gpus.values().sum()
    }

    pub(crate) fn allocated_tres(self) -> String {
        tres(
            self.status.allocated_cpus.into(),
            self.allocated_memory_mib(),
            self.status.allocated_gpus.into(),
        )
    }

    pub(crate) fn features(self) -> String {
        features::of_shape(self.shape).join(",")
    }

    /// Such as `gpu:a100:4`.
    pub(crate) fn gres(self) -> String {
        let each = self
            .shape
            .gpus
            .iter()
            .map(|(model, count)| gres(model, *count));
        each.collect::<Vec<_>>().join(",")
    }

    pub(crate) fn used_gres(self) -> String {
        match self.shape.gpus.keys().collect::<Vec<_>>()[..] {
            [] => String::new(),
            [model] => gres(model, self.status.allocated_gpus),
            _ => gres("", self.status.allocated_gpus),
        }
    }
}

/// Allocated, idle, other and total. `amounts` returns the allocated and the total amount of a
/// node.
fn counts(nodes: &[Node<'_>], amounts: fn(Node<'_>) -> (u32, u32)) -> [u64; 4] {
    let mut sums = [0; 4];
    for &node in nodes {
        let (allocated, total) = amounts(node);
        sums[0] += u64::from(allocated);
        sums[if node.is_in_service() { 1 } else { 2 }] +=
            u64::from(total.saturating_sub(allocated));
        sums[3] += u64::from(total);
    }
    sums
}

pub(crate) fn node_counts(nodes: &[Node<'_>]) -> [u64; 4] {
    counts(nodes, |node| (node.status.jobs.min(1), 1))
}

pub(crate) fn cpu_counts(nodes: &[Node<'_>]) -> [u64; 4] {
    counts(nodes, |node| (node.status.allocated_cpus, node.shape.cpus))
}

/// Such as `cpu=8,mem=64G,gres/gpu=4`.
pub(crate) fn total_tres(nodes: &[Node<'_>]) -> String {
    let sum = |amount: fn(Node<'_>) -> u64| nodes.iter().copied().map(amount).sum();
    tres(
        sum(|node| node.shape.cpus.into()),
        sum(|node| node.memory_mib()),
        sum(|node| node.gpus().into()),
    )
}

fn tres(cpus: u64, memory_mib: u64, gpus: u64) -> String {
    let parts = [
        (cpus, format!("cpu={cpus}")),
        (memory_mib, format!("mem={}", memory(memory_mib, true))),
        (gpus, format!("gres/gpu={gpus}")),
    ];
    parts
        .into_iter()
        .filter(|part| part.0 > 0)
        .map(|part| part.1)
        .collect::<Vec<_>>()
        .join(",")
}

fn gres(model: &str, count: u32) -> String {
    match features::gpu_type(model).as_str() {
        "" => format!("gpu:{count}"),
        name => format!("gpu:{name}:{count}"),
    }
}

/// Whether `--states` accepts this lower-case name.
pub(crate) fn is_state(name: &str) -> bool {
    STATES
        .iter()
        .any(|names| names.0 == name || names.1 == name)
        || FILTERS.split(' ').any(|it| it == name)
}
