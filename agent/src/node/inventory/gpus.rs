//! Decides which GPUs the node offers, from the driver's previous and current responses.
//! [`super::driver`] queries the driver and saves the result.
//!
//! A driver may need seconds per GPU, which can be longer than a lease. The GPUs of this boot are
//! therefore saved, and a restarted agent offers them immediately while its tasks keep running.
//! After a boot there are no tasks, and the agent waits for the first response.
//!
//! GPUs are identified by UUID, because the driver may renumber them, which would give a job
//! another job's GPUs. A GPU keeps its index until the host reboots, even while it is faulty.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use trainyard_proto::v1::NodeCondition;

use crate::observed::condition::{error, warning};

/// Longest that the first session after a boot waits for the driver: sixteen GPUs without
/// persistence mode need a minute.
pub const FIRST_ANSWER_MAX: Duration = Duration::from_secs(120);

/// Condition of a node whose driver is of no use.
const DRIVER_FAULT: &str = "GpuDriverFails";
/// Condition of a node that does not offer one of its GPUs.
const GPU_WITHHELD: &str = "GpuNotOffered";
/// Condition of a node with a GPU that is slower than it should be.
const GPU_SLOW: &str = "GpuSlow";

/// A GPU as the driver describes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundGpu {
    /// Index on the node. In an answer of the driver its own count.
    pub index: u32,
    /// The driver's own count. Earlier releases did not store it, and took it for the index.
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
    pub kind: super::card::Kind,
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

/// Why a GPU is withheld.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// It failed, and so did the jobs on it.
    #[default]
    Failed,
    /// It is faulty, but its running jobs may be able to finish.
    Failing,
    /// The driver no longer lists it.
    Missing,
    /// `exclude_gpus` names it.
    Excluded,
    /// A process that belongs to no job fills it.
    Occupied,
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

/// A GPU that the host has and the node does not offer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WithheldGpu {
    /// As for those that are offered; `None`: the driver does not count it.
    pub index: Option<u32>,
    /// Empty: the driver cannot tell.
    pub uuid: String,
    /// Model; may be empty.
    pub model: String,
    /// As for those that are offered.
    #[serde(default)]
    pub address: String,
    /// Why, with the way out.
    pub reason: String,
    /// The kind of reason.
    #[serde(default)]
    pub cause: Cause,
    /// Whether the node is incomplete without it: see [`super::memory`].
    #[serde(default)]
    pub expected: bool,
    /// Whether an operator has accepted that it does not work.
    #[serde(default)]
    pub accepted: bool,
    /// Whether `trainyard node retry` brings it back.
    #[serde(default)]
    pub until_retry: bool,
    /// The automatic repair that would bring it back.
    #[serde(default)]
    pub remedy: Option<Remedy>,
}

/// What removes the fault of a GPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Remedy {
    /// A reset of the GPU.
    Reset,
    /// A reboot of the host.
    Reboot,
}

impl FoundGpu {
    /// The GPU's name in messages.
    pub(super) fn title(&self) -> String {
        title(self.index, &self.model, &self.uuid)
    }

    /// Describes this GPU as withheld.
    pub(super) fn withheld(&self, cause: Cause, reason: String) -> WithheldGpu {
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

impl WithheldGpu {
    pub(super) fn until(self, remedy: Remedy) -> Self {
        Self {
            remedy: Some(remedy),
            ..self
        }
    }

    /// `None` if there is nothing for an operator to do.
    fn condition(&self) -> Option<NodeCondition> {
        let name = match (self.cause, self.expected) {
            _ if self.accepted => return None,
            (Cause::Excluded, false) => return None,
            (Cause::Excluded, true) => "GpuExcluded",
            (Cause::Occupied, _) => "GpuOccupied",
            (Cause::Missing, false) => "GpuReplaced",
            _ => GPU_WITHHELD,
        };
        let advice = match (self.cause, self.expected) {
            (Cause::Missing, false) => {
                let reason = "it is gone and another GPU took its place, which you can confirm with `trainyard node accept`";
                let replaced = Self {
                    reason: reason.to_owned(),
                    ..self.clone()
                };
                return Some(warning(name, replaced.to_string()));
            }
            (Cause::Missing | Cause::Excluded, true) => {
                "; to continue without it, run `trainyard node accept`"
            }
            _ => "",
        };
        Some(warning(name, format!("{self}{advice}")))
    }
}

impl fmt::Display for WithheldGpu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(index) = self.index {
            write!(f, "{}: ", title(index, &self.model, &self.uuid))?;
        }
        f.write_str(&self.reason)
    }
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

fn title(index: u32, model: &str, uuid: &str) -> String {
    match (model, uuid) {
        ("", "") => format!("GPU {index}"),
        _ => format!("GPU {index} ({model}, {uuid})"),
    }
}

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
    pub links: Vec<super::links::reading::Reading>,
    /// Version of the driver; empty: unknown.
    #[serde(default)]
    pub driver_version: String,
}

impl Answer {
    pub(super) fn fault(why: impl Into<String>) -> Self {
        Self {
            fault: why.into(),
            ..Self::default()
        }
    }
}

/// What the node says of its GPUs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The GPUs that jobs can get.
    pub gpus: Vec<FoundGpu>,
    /// The GPUs that jobs do not get.
    #[serde(default)]
    pub withheld: Vec<WithheldGpu>,
    /// Missing GPUs of an earlier boot, with their indexes at that time.
    #[serde(default)]
    pub absent: Vec<WithheldGpu>,
    /// How many GPUs the node had before an operator accepted it with fewer; 0: it never had more.
    #[serde(default)]
    pub former_count: usize,
    /// Why CUDA cannot use the NVLink fabric; empty: it can, or there is none.
    #[serde(default)]
    pub fabric_fault: String,
    /// Version of the driver; empty: unknown.
    #[serde(default)]
    pub driver_version: String,
    /// Why the node takes no work; empty: it does.
    #[serde(skip)]
    pub fault: String,
}

/// The last answer, as it is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastAnswer {
    /// The boot in which it was given. Another boot may bring other GPUs, or the same in another
    /// order.
    pub boot_id: String,
    /// All of them.
    #[serde(flatten)]
    pub offer: Offer,
}

impl LastAnswer {
    /// The GPUs of this boot, if the stored text knows any answer of it. What cannot be understood
    /// is no answer.
    #[must_use]
    pub fn recall(text: &[u8], boot_id: &str) -> Option<Offer> {
        let last: LastAnswer = serde_json::from_slice(text).ok()?;
        (last.boot_id == boot_id).then_some(last.offer)
    }
}

/// How long a session may wait for the driver. `lease_left`: what tasks of this boot have left of
/// their lease, if there are any.
#[must_use]
pub fn patience(known: Option<&Offer>, lease_left: Option<Duration>) -> Duration {
    match (known, lease_left) {
        (Some(_), _) => Duration::ZERO,
        // An earlier release stored nothing. The other half is for finding the leader.
        (None, Some(left)) => FIRST_ANSWER_MAX.min(left / 2),
        (None, None) => FIRST_ANSWER_MAX,
    }
}

impl Offer {
    /// What is offered after an answer, if this was offered before in the same boot.
    #[must_use]
    pub fn after(&self, answer: Answer) -> Offer {
        if !answer.fault.is_empty() {
            // Jobs hold these GPUs and may well be using them.
            return Offer {
                fault: answer.fault,
                ..self.clone()
            };
        }
        let indexes = self.indexes(&answer);
        let by_number = |number: &u32| {
            let gpu = answer.gpus.iter().find(|gpu| gpu.index == *number)?;
            indexes.get(&gpu.uuid).copied()
        };
        let mut gpus: Vec<FoundGpu> = answer
            .gpus
            .iter()
            .map(|gpu| FoundGpu {
                index: indexes.get(&gpu.uuid).copied().unwrap_or(gpu.index),
                number: Some(gpu.index),
                links: Links {
                    nvlinks: gpu.links.nvlinks.iter().filter_map(by_number).collect(),
                    pcie_switch: gpu.links.pcie_switch.as_ref().and_then(by_number),
                    numa_node: gpu.links.numa_node,
                },
                ..gpu.clone()
            })
            .collect();
        gpus.sort_by_key(|gpu| gpu.index);
        let withheld = self.withheld(&answer, &gpus);
        Offer {
            gpus,
            withheld,
            driver_version: answer.driver_version,
            ..Offer::default()
        }
    }

    /// All GPUs that are not offered, of this boot or an earlier one.
    pub fn not_offered(&self) -> impl Iterator<Item = &WithheldGpu> {
        self.withheld.iter().chain(&self.absent)
    }

    /// How many of them are faulty or missing.
    #[must_use]
    pub fn broken(&self) -> usize {
        let conditions = self.not_offered().filter_map(WithheldGpu::condition);
        conditions.filter(|it| it.name == GPU_WITHHELD).count()
    }

    /// Why the node accepts no jobs although its driver responds.
    fn total_loss(&self) -> Option<String> {
        let mut lacking = self.not_offered().filter(|gpu| gpu.expected);
        let is_well = |gpu: &WithheldGpu| matches!(gpu.cause, Cause::Occupied | Cause::Excluded);
        let first = lacking.next().filter(|_| self.gpus.is_empty())?;
        let reason = &first.reason;
        (!is_well(first) && !lacking.any(is_well))
            .then(|| format!("none of the node's GPUs can be used; for the first GPU, {reason}"))
    }

    /// Whether the node accepts no jobs.
    pub(super) fn is_unusable(&self) -> bool {
        self.common_fault().is_some() || self.total_loss().is_some()
    }

    /// The fault of the driver or the fabric.
    pub(super) fn common_fault(&self) -> Option<&String> {
        let faults = [&self.fault, &self.fabric_fault];
        faults.into_iter().find(|fault| !fault.is_empty())
    }

    /// The first of these GPUs on which no job can continue.
    #[must_use]
    pub fn failed(&self, indexes: &[u32]) -> Option<&WithheldGpu> {
        self.withheld.iter().find(|gpu| {
            matches!(gpu.cause, Cause::Failed | Cause::Missing)
                && gpu.index.is_some_and(|index| indexes.contains(&index))
        })
    }

    /// The index of each GPU: as before, or a free one.
    fn indexes(&self, answer: &Answer) -> BTreeMap<String, u32> {
        let before = self.gpus.iter().map(|gpu| (&gpu.uuid, Some(gpu.index)));
        let withheld = self.withheld.iter().map(|gpu| (&gpu.uuid, gpu.index));
        let known = before.chain(withheld).filter(|(uuid, _)| !uuid.is_empty());
        let mut indexes: BTreeMap<String, u32> = known
            .filter_map(|(uuid, index)| Some((uuid.clone(), index?)))
            .collect();
        for gpu in &answer.gpus {
            if !indexes.contains_key(&gpu.uuid) {
                let is_free = |index: &u32| !indexes.values().any(|taken| taken == index);
                let index = std::iter::once(gpu.index).chain(0..).find(is_free);
                indexes.insert(gpu.uuid.clone(), index.unwrap_or(gpu.index));
            }
        }
        indexes
    }

    /// GPUs that are not offered: those that the driver names, and those of this boot that it does
    /// not list any more.
    fn withheld(&self, answer: &Answer, offered: &[FoundGpu]) -> Vec<WithheldGpu> {
        let is_offered = |uuid: &str| offered.iter().any(|gpu| gpu.uuid == uuid);
        let before = self.gpus.iter().map(|gpu| {
            let known = gpu.withheld(Cause::Missing, String::new());
            (Some(gpu.number.unwrap_or(gpu.index)), known)
        });
        let withheld = self.withheld.iter().map(|gpu| (gpu.index, gpu.clone()));
        let mut missing: Vec<(Option<u32>, WithheldGpu)> = before
            .chain(withheld)
            .filter(|(_, gpu)| {
                gpu.index.is_some() && !gpu.uuid.is_empty() && !is_offered(&gpu.uuid)
            })
            .collect();
        let mut found: Vec<WithheldGpu> = Vec::new();
        for gpu in &answer.withheld {
            let mut gpu = gpu.clone();
            // A lost GPU no longer reports its UUID.
            let known = missing.iter().position(|(number, known)| match &gpu.uuid {
                own if own.is_empty() => gpu.index.is_some() && *number == gpu.index,
                own => *own == known.uuid,
            });
            if let Some(known) = known {
                let (_, known) = missing.remove(known);
                gpu = WithheldGpu {
                    index: known.index,
                    uuid: known.uuid,
                    model: known.model,
                    address: known.address,
                    ..gpu
                };
            }
            found.push(gpu);
        }
        let unlisted = "the driver no longer lists it; reboot the host";
        found.extend(missing.into_iter().map(|(_, known)| WithheldGpu {
            reason: unlisted.to_owned(),
            cause: Cause::Missing,
            until_retry: false,
            remedy: Some(Remedy::Reboot),
            ..known
        }));
        found
    }

    /// The conditions to report to the schedulers.
    #[must_use]
    pub fn conditions(&self) -> Vec<NodeCondition> {
        let has_answered = self.fault.is_empty();
        let fault = if has_answered {
            self.total_loss()
        } else {
            Some(self.fault.clone())
        };
        let fault = fault.map(|fault| {
            let message = format!("{fault}; the agent retries automatically");
            error(DRIVER_FAULT, message)
        });
        let fabric = (!self.fabric_fault.is_empty()).then(|| {
            let message = format!(
                "{}; install nvidia-fabricmanager in the driver's version, and check `systemctl status nvidia-fabricmanager`",
                self.fabric_fault
            );
            error("GpuFabricNotReady", message)
        });
        // Whether they are missing is unknown until the driver responds.
        let absent = self.absent.iter().filter(|_| has_answered);
        let withheld = self.withheld.iter().chain(absent);
        let withheld = withheld.filter_map(WithheldGpu::condition);
        let slowed = self.gpus.iter().filter(|gpu| !gpu.slowed.is_empty());
        let slowed = slowed.map(|gpu| {
            let message = format!("{} is throttled: {}", gpu.title(), gpu.slowed);
            warning(GPU_SLOW, message)
        });
        let unloads = self.gpus.iter().any(|gpu| gpu.health.lacks_persistence);
        let unloads = unloads.then(|| {
            let message = "persistence mode is off, so jobs start more slowly and the driver forgets memory errors; run `systemctl enable --now nvidia-persistenced`";
            warning("GpuPersistenceOff", message.to_owned())
        });
        let errors = fault.into_iter().chain(fabric);
        let warnings = withheld.chain(slowed).chain(unloads);
        errors.chain(warnings).collect()
    }

    /// Index of the GPU at this address, whether it is offered or not.
    #[must_use]
    pub fn at(&self, address: &str) -> Option<u32> {
        let offered = self.gpus.iter().map(|gpu| (Some(gpu.index), &gpu.address));
        let withheld = self.withheld.iter().map(|gpu| (gpu.index, &gpu.address));
        let mut all = offered.chain(withheld);
        all.find(|(_, known)| *known == address)?.0
    }

    /// UUIDs by index, for programs: `None` while the driver counts the GPUs as the node does.
    /// Numbers are what all programs understand.
    #[must_use]
    pub fn names(&self) -> Option<BTreeMap<u32, String>> {
        let is_counted = self.withheld.iter().any(|gpu| gpu.index.is_some());
        let is_moved = |gpu: &FoundGpu| gpu.number.is_some_and(|number| number != gpu.index);
        let uuids = self.gpus.iter().map(|gpu| (gpu.index, gpu.uuid.clone()));
        (is_counted || self.gpus.iter().any(is_moved)).then(|| uuids.collect())
    }
}

#[cfg(test)]
mod tests;
