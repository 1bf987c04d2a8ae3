//! Decides which GPUs the node offers, from the driver's previous and current responses.
//! [`super::driver`] queries the driver and saves the result.
//!
//! GPUs are identified by UUID, because the driver may renumber them, which would give a job
//! another job's GPUs. A GPU keeps its index until the host reboots, even while it is faulty.

mod answer;
mod conditions;
mod faults;
mod saved;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use answer::{Answer, Fabric, FoundGpu, GpuLoad, Health, Links, Occupancy, Occupant, Recovery};
pub use faults::{Cause, Remedy, WithheldGpu};
pub use saved::{FIRST_ANSWER_MAX, LastAnswer, patience};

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
