//! Reads who uses an NVIDIA GPU and how much, and decides what these figures prove. Runs in a
//! helper process.
//!
//! The driver lists no process of another PID namespace, and before release 570 it gives an agent
//! in a container the host's process IDs. So a missing process does not show that the GPU is free,
//! and an unknown ID does not show that the load is another job's.

use std::collections::BTreeMap;

use nvml_wrapper::Device;
use nvml_wrapper::enum_wrappers::device::TemperatureSensor;
use nvml_wrapper::enums::device::UsedGpuMemory;
use nvml_wrapper::struct_wrappers::device::ProcessInfo;
use trainyard_shared::text::escape;

use super::gpus::{GpuLoad, Occupancy, Occupant};
use crate::os::processes;

/// Processes of one GPU that are named.
const OCCUPANTS_MAX: usize = 3;
/// A CUDA context takes more memory than this, and the driver less on an empty GPU.
const CONTEXT_BYTES: u64 = 64 << 20;

/// The driver's figures for one GPU.
#[derive(Debug, Default)]
pub(super) struct Usage {
    /// The memory of each process that computes, and of each that draws.
    compute: BTreeMap<u32, u64>,
    graphics: BTreeMap<u32, u64>,
    /// The names of those processes that exist in the agent's PID namespace.
    names: BTreeMap<u32, String>,
    /// The memory in use on the whole card. `None`: unknown, as on GH200 and GB200, whose memory
    /// is a NUMA node and holds Linux's page cache.
    used_bytes: Option<u64>,
    has_display: bool,
    /// The utilisation of the GPU and of its memory.
    rates: Option<(u32, u32)>,
    /// The same for each process that has used the GPU lately, after its ID.
    samples: Vec<(u32, u32, u32)>,
    temperature: Option<u32>,
}

impl Usage {
    pub(super) fn read(device: &Device<'_>) -> Self {
        let compute = by_pid(device.running_compute_processes().unwrap_or_default());
        let graphics = by_pid(device.running_graphics_processes().unwrap_or_default());
        let named = |pid: &u32| {
            let name = processes::get(pid.cast_signed())?.name;
            Some((*pid, escape::line(name.as_str()).into_owned()))
        };
        let pids = compute.keys().chain(graphics.keys());
        let is_numa_node = device.numa_node_id().is_ok();
        let memory = device.memory_info().ok().filter(|_| !is_numa_node);
        let rates = device.utilization_rates().ok();
        let samples = device.process_utilization_stats(None).unwrap_or_default();
        let samples = samples.iter();
        Self {
            names: pids.filter_map(named).collect(),
            compute,
            graphics,
            used_bytes: memory.map(|memory| memory.used),
            has_display: device.is_display_active().unwrap_or(false),
            rates: rates.map(|rates| (rates.gpu, rates.memory)),
            samples: Vec::from_iter(samples.map(|used| (used.pid, used.sm_util, used.mem_util))),
            temperature: device.temperature(TemperatureSensor::Gpu).ok(),
        }
    }

    /// The memory that a new job would lack, apart from that of graphics. A display takes memory
    /// that belongs to no process, so only listed processes count on its card.
    pub(super) fn occupancy(&self, uuid: &str) -> Occupancy {
        let card_bytes = self.used_bytes.filter(|_| !self.has_display).unwrap_or(0);
        let rest_bytes = card_bytes.saturating_sub(total(&self.graphics));
        let occupant = |pid: &u32| Occupant {
            pid: *pid,
            name: self.names.get(pid).cloned().unwrap_or_default(),
        };
        Occupancy {
            uuid: uuid.to_owned(),
            memory_bytes: rest_bytes.max(total(&self.compute)),
            processes: Vec::from_iter(self.compute.keys().take(OCCUPANTS_MAX).map(occupant)),
        }
    }

    /// `None`: the GPU reports no utilisation.
    pub(super) fn load(&self, uuid: &str) -> Option<GpuLoad> {
        let mut listed = self.graphics.clone();
        listed.extend(&self.compute);
        // An empty GPU shows load while a query wakes it, and some do after a kernel was killed.
        let is_empty = listed.is_empty()
            && self.samples.is_empty()
            && self.used_bytes.is_some_and(|bytes| bytes < CONTEXT_BYTES);
        let rates = self.rates?;
        let (busy_percent, memory_busy_percent) = if is_empty { (0, 0) } else { rates };
        let identified = |&(pid, busy, memory): &(u32, u32, u32)| {
            (self.names.contains_key(&pid).then_some(pid), busy, memory)
        };
        Some(GpuLoad {
            uuid: uuid.to_owned(),
            busy_percent,
            memory_busy_percent,
            memory_bytes: self.used_bytes.unwrap_or_else(|| total(&listed)),
            temperature: self.temperature,
            processes: self.samples.iter().map(identified).collect(),
        })
    }
}

fn by_pid(processes: Vec<ProcessInfo>) -> BTreeMap<u32, u64> {
    let entry = |process: ProcessInfo| match process.used_gpu_memory {
        UsedGpuMemory::Used(bytes) => (process.pid, bytes),
        UsedGpuMemory::Unavailable => (process.pid, 0),
    };
    processes.into_iter().map(entry).collect()
}

fn total(processes: &BTreeMap<u32, u64>) -> u64 {
    processes.values().copied().fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn card(used_bytes: u64) -> Usage {
        Usage {
            used_bytes: Some(used_bytes),
            rates: Some((14, 2)),
            ..Usage::default()
        }
    }

    #[test]
    fn unlisted_memory_counts_except_beside_a_display_or_the_page_cache() {
        let mut usage = card(9 * GIB);
        (usage.compute, usage.graphics) = ([(7, GIB)].into(), [(8, 2 * GIB)].into());
        assert_eq!(usage.occupancy("").memory_bytes, 7 * GIB);
        usage.has_display = true;
        assert_eq!(usage.occupancy("").memory_bytes, GIB);
        (usage.has_display, usage.used_bytes) = (false, None);
        assert_eq!(usage.occupancy("").memory_bytes, GIB);
        assert_eq!(usage.load("").unwrap().memory_bytes, 3 * GIB);
    }

    #[test]
    fn only_a_gpu_without_any_sign_of_a_process_is_idle_despite_its_load() {
        let busy = |change: fn(&mut Usage)| {
            let mut usage = card(1 << 20);
            change(&mut usage);
            usage.load("").unwrap().busy_percent
        };
        assert_eq!(busy(|_| {}), 0);
        assert_eq!(busy(|usage| usage.used_bytes = Some(GIB)), 14);
        assert_eq!(busy(|usage| usage.used_bytes = None), 14);
        assert_eq!(busy(|usage| usage.compute = [(7, 0)].into()), 14);
        assert_eq!(busy(|usage| usage.samples = vec![(7, 14, 2)]), 14);
    }

    #[test]
    fn load_is_left_out_only_if_it_belongs_to_another_known_process() {
        let mut usage = card(GIB);
        usage.names = [(7, "neighbour".to_owned())].into();
        usage.samples = vec![(7, 90, 60), (4_194_000, 40, 20)];
        assert_eq!(usage.load("").unwrap().of_processes(|_| false), (40, 20));
    }
}
