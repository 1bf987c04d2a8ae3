//! What the driver says about the GPUs: their identity, health, links and load.

use serde::{Deserialize, Serialize};

use super::faults::{Cause, WithheldGpu, title};
use crate::node::inventory::card::Kind;
use crate::node::inventory::links::reading::Reading;

/// What the driver says.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// GPUs that work.
    pub gpus: Vec<FoundGpu>,
    /// GPUs that do not, or that no job can use as a whole.
    pub withheld: Vec<WithheldGpu>,
    /// Why the driver cannot be asked at all; empty: it can.
    pub fault: String,
    /// How busy those are that work, as far as it tells.
    #[serde(default)]
    pub loads: Vec<GpuLoad>,
    /// What is in the memory of those that work.
    #[serde(default)]
    pub occupancies: Vec<Occupancy>,
    /// The state of their links. It changes with the load, so it is not part of the offer.
    #[serde(default)]
    pub links: Vec<Reading>,
    /// Version of the driver; empty: unknown.
    #[serde(default)]
    pub driver_version: String,
}

impl Answer {
    pub(crate) fn fault(why: impl Into<String>) -> Self {
        Self {
            fault: why.into(),
            ..Self::default()
        }
    }
}

/// A GPU as the driver describes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundGpu {
    /// Index on the node. In an answer of the driver its own count.
    pub index: u32,
    /// The driver's own count; `None`: the same as the index.
    #[serde(default)]
    pub number: Option<u32>,
    /// Minor number of its device, the N of `/dev/nvidiaN`; `None`: unknown.
    #[serde(default)]
    pub minor: Option<u32>,
    /// The driver's.
    pub uuid: String,
    /// Model.
    pub model: String,
    /// 0: unknown.
    pub memory_bytes: u64,
    /// PCI address without the function, such as `0000:3b:00`; empty: unknown.
    #[serde(default)]
    pub address: String,
    /// Why it runs slower than it could, in words; empty: it does not.
    #[serde(default)]
    pub slowed: String,
    /// How it reaches the others.
    #[serde(default)]
    pub links: Links,
    /// What the driver says about its health.
    #[serde(default)]
    pub health: Health,
    /// Its vendor, and its MIG instances.
    #[serde(default)]
    pub kind: Kind,
}

/// What the driver says about the health of a GPU. The default is that of a driver that says
/// nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// `None`: the driver is too old to tell.
    pub recovery: Option<Recovery>,
    /// A faulty memory row could not be replaced. This outlasts reboots.
    pub remapping_failed: bool,
    /// Uncorrectable memory errors since the last reset.
    pub memory_errors: u64,
    /// Its registration with the fabric manager.
    pub fabric: Fabric,
    /// The driver unloads whenever the GPU's last program exits.
    #[serde(default)]
    pub lacks_persistence: bool,
}

/// What a GPU needs before it can be used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recovery {
    /// It works.
    NotNeeded,
    /// A reset.
    Reset,
    /// A reset of its PCIe bus.
    BusReset,
    /// A reboot of the host.
    Reboot,
    /// A reset after its running programs have finished.
    Drain,
    /// A recovery of the IMEX domain, through which hosts share GPU memory. The GPU itself works.
    Imex,
    /// An action that a later driver has added.
    Unknown(u64),
}

/// The registration of a GPU with the fabric manager of an NVSwitch system.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fabric {
    /// The GPU has no fabric, or does not tell.
    #[default]
    Unknown,
    /// Not started, or in progress.
    Waiting,
    /// Completed.
    Ready,
    /// Completed with this NVML error.
    Failed(u32),
}

/// How a GPU reaches the others of the host. What the driver does not tell is left out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Links {
    /// Indexes of those that it reaches by NVLink.
    pub nvlinks: Vec<u32>,
    /// Lowest index of those that it reaches by PCIe switches alone, itself included.
    pub pcie_switch: Option<u32>,
    /// NUMA node of the host.
    pub numa_node: Option<u32>,
}

impl FoundGpu {
    /// The GPU's name in messages.
    pub(crate) fn title(&self) -> String {
        title(self.index, &self.model, &self.uuid)
    }

    /// Describes this GPU as withheld.
    pub(crate) fn withheld(&self, cause: Cause, reason: String) -> WithheldGpu {
        WithheldGpu {
            index: Some(self.index),
            uuid: self.uuid.clone(),
            model: self.model.clone(),
            address: self.address.clone(),
            reason,
            cause,
            ..WithheldGpu::default()
        }
    }
}

/// A process that computes on a GPU.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Occupant {
    /// Its ID.
    pub pid: u32,
    /// Its command name; may be empty.
    pub name: String,
}

/// Memory that is in use on a GPU, and by which processes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Occupancy {
    /// As for [`FoundGpu`].
    pub uuid: String,
    /// The memory of all compute processes, including those that the driver does not list.
    pub memory_bytes: u64,
    /// As far as the driver lists them.
    pub processes: Vec<Occupant>,
}

/// How busy a GPU is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuLoad {
    /// As for [`FoundGpu`].
    pub uuid: String,
    /// Part of the last second or so in which it had work.
    pub busy_percent: u32,
    /// Part of that time in which its memory was read or written. A GPU that waits for other ranks
    /// is busy, but its memory is not.
    #[serde(default)]
    pub memory_busy_percent: u32,
    /// Memory that is in use.
    pub memory_bytes: u64,
    /// Degrees Celsius, if it tells.
    #[serde(default)]
    pub temperature: Option<u32>,
    /// The processes that have used it lately: the ID, if it certainly names that process, and
    /// its part of the two percentages.
    #[serde(default)]
    pub processes: Vec<(Option<u32>, u32, u32)>,
}

impl GpuLoad {
    /// The highest two percentages among the processes that may be these. They are the whole
    /// card's only if the driver names no process.
    pub(crate) fn of_processes(&self, is_wanted: impl Fn(u32) -> bool) -> (u32, u32) {
        if self.processes.is_empty() {
            return (self.busy_percent, self.memory_busy_percent);
        }
        let processes = self.processes.iter();
        let wanted = processes.filter(|(pid, ..)| pid.is_none_or(&is_wanted));
        wanted.fold((0, 0), |most, (_, busy, memory)| {
            (most.0.max(*busy), most.1.max(*memory))
        })
    }
}
