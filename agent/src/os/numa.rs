//! Reads the host's NUMA topology, and binds a process to some of its NUMA nodes.
//!
//! A binding is only a CPU affinity and a preference for memory. It must never make an allocation
//! or the start of a task fail.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

/// Where the kernel describes the NUMA nodes.
const NODES: &str = "/sys/devices/system/node";
/// `linux/mempolicy.h`. The second needs Linux 5.15.
const MPOL_PREFERRED: libc::c_long = 1;
const MPOL_PREFERRED_MANY: libc::c_long = 5;
/// Most NUMA nodes that a kernel supports.
const NODES_MAX: usize = 1024;

/// One NUMA node of the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NumaNode {
    /// The CPUs that the agent may use.
    pub(crate) cpus: BTreeSet<usize>,
    pub(crate) memory_bytes: u64,
}

/// The NUMA nodes that have CPUs, by number. Empty if the kernel has no information.
pub(crate) type Topology = BTreeMap<u32, NumaNode>;

/// The NUMA nodes and CPUs on which the processes of an attempt run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    /// Memory comes from these nodes while they have any. Empty: no preference.
    pub nodes: BTreeSet<u32>,
    /// Their CPUs, or the attempt's own.
    pub cpus: BTreeSet<usize>,
    /// Whether the CPUs are the attempt's own.
    #[serde(default)]
    pub is_exclusive: bool,
}

/// The topology of this host.
pub(crate) fn topology() -> Topology {
    let allowed = sched_getaffinity(Pid::from_raw(0)).unwrap_or_default();
    read(Path::new(NODES), |cpu| allowed.is_set(cpu) == Ok(true))
}

/// The CPUs that the agent may use, grouped by physical core.
pub(crate) fn cores() -> Vec<Vec<usize>> {
    let allowed = sched_getaffinity(Pid::from_raw(0)).unwrap_or_default();
    let mut cores: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for cpu in (0..CpuSet::count()).filter(|cpu| allowed.is_set(*cpu) == Ok(true)) {
        let siblings = fs::read_to_string(format!(
            "/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list"
        ));
        let first = siblings
            .ok()
            .and_then(|list| parse_list(&list)?.pop_first());
        cores.entry(first.unwrap_or(cpu)).or_default().push(cpu);
    }
    cores.into_values().collect()
}

fn read(directory: &Path, is_allowed: impl Fn(usize) -> bool) -> Topology {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let node = |entry: fs::DirEntry| {
        let name = entry.file_name();
        let number = name.to_str()?.strip_prefix("node")?.parse().ok()?;
        let text = |file| fs::read_to_string(entry.path().join(file)).unwrap_or_default();
        let mut cpus = parse_list(&text("cpulist"))?;
        cpus.retain(|cpu| is_allowed(*cpu));
        let memory_bytes = total_memory(&text("meminfo")).unwrap_or(0);
        (!cpus.is_empty()).then_some((number, NumaNode { cpus, memory_bytes }))
    };
    entries.filter_map(node).collect()
}

/// Parses a list such as `0-15,32-47`.
fn parse_list(text: &str) -> Option<BTreeSet<usize>> {
    let mut numbers = BTreeSet::new();
    for range in text.trim().split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, last): (usize, usize) = (first.parse().ok()?, last.parse().ok()?);
        numbers.extend(first..=last.min(CpuSet::count()));
    }
    Some(numbers)
}

/// Parses `Node 0 MemTotal:  263921380 kB`.
fn total_memory(meminfo: &str) -> Option<u64> {
    let (_, rest) = meminfo.split_once("MemTotal:")?;
    let kib: u64 = rest.split_whitespace().next()?.parse().ok()?;
    kib.checked_mul(1024)
}

/// Formats numbers as the kernel does: `0-15,32-47`.
fn format_list(numbers: impl IntoIterator<Item = usize>) -> String {
    let mut ranges: Vec<(usize, usize)> = Vec::new();
    for number in numbers {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == number => *last = number,
            _ => ranges.push((number, number)),
        }
    }
    let text = |(first, last): (usize, usize)| {
        if first == last {
            first.to_string()
        } else {
            format!("{first}-{last}")
        }
    };
    ranges.into_iter().map(text).collect::<Vec<_>>().join(",")
}

impl std::fmt::Display for Binding {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let nodes = format_list(self.nodes.iter().map(|node| *node as usize));
        let cpus = format_list(self.cpus.iter().copied());
        if self.nodes.is_empty() {
            return write!(out, "CPUs {cpus}");
        }
        write!(out, "NUMA node {nodes} (CPUs {cpus})")
    }
}

impl Binding {
    /// Binds the calling thread and its future children. If the kernel refuses, for example because
    /// the CPUs are offline, it stays unbound.
    #[allow(unsafe_code)]
    pub(crate) fn apply(&self) {
        let mut cpus = CpuSet::new();
        let is_valid = self.cpus.iter().all(|cpu| cpus.set(*cpu).is_ok());
        if !is_valid || sched_setaffinity(Pid::from_raw(0), &cpus).is_err() || self.nodes.is_empty()
        {
            return;
        }
        let mut mask = [0_u64; NODES_MAX / 64];
        for node in &self.nodes {
            if let Some(word) = mask.get_mut(*node as usize / 64) {
                *word |= 1 << (node % 64);
            }
        }
        let mode = match self.nodes.len() {
            1 => MPOL_PREFERRED,
            _ => MPOL_PREFERRED_MANY,
        };
        // If this fails, memory still comes from the NUMA node of the CPU that first uses it.
        // SAFETY: the mask is alive, and has more bits than the kernel is told to read.
        unsafe { libc::syscall(libc::SYS_set_mempolicy, mode, mask.as_ptr(), NODES_MAX) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topology_has_the_nodes_with_cpus_that_the_agent_may_use() {
        let directory = tempfile::tempdir().unwrap();
        for (name, cpus) in [("node0", "0-3,8\n"), ("node1", "4-7\n"), ("node2", "\n")] {
            let node = directory.path().join(name);
            fs::create_dir(&node).unwrap();
            fs::write(node.join("cpulist"), cpus).unwrap();
            fs::write(node.join("meminfo"), "Node 0 MemTotal:   2 kB\n").unwrap();
        }
        fs::write(directory.path().join("online"), "0-2\n").unwrap();
        let topology = read(directory.path(), |cpu| cpu != 2);
        assert_eq!(topology.len(), 2);
        assert_eq!(format_list(topology[&0].cpus.clone()), "0-1,3,8");
        assert_eq!(topology[&1].memory_bytes, 2048);
        assert!(read(&directory.path().join("none"), |_| true).is_empty());
    }

    #[test]
    fn a_binding_to_cpus_that_do_not_exist_changes_nothing() {
        let own = || sched_getaffinity(Pid::from_raw(0)).unwrap();
        let before = own();
        for cpu in [CpuSet::count() - 1, CpuSet::count()] {
            let (nodes, cpus) = ([5_000].into(), [cpu].into());
            Binding {
                nodes,
                cpus,
                is_exclusive: false,
            }
            .apply();
            assert_eq!(own(), before);
        }
    }
}
