//! Reads the resource usage of the host and of tasks from `/proc` and their cgroups. Never waits
//! for a process.

use std::collections::BTreeMap;
use std::path::Path;

use nix::unistd::{SysconfVar, sysconf};
use trainyard_runtime::proc;

use super::tally::{Sample, Totals, Usage};
use crate::os::processes::{self, Process};
use crate::process::shim::{self, Supervised};

/// The usage of the whole host, with zeros for what the kernel does not report.
pub(super) fn totals() -> Totals {
    let read = |file: &str| std::fs::read_to_string(file).unwrap_or_default();
    Totals {
        cpu_ms: busy_ticks(&read("/proc/stat")).unwrap_or(0) * tick_ms(),
        memory_bytes: used_memory(&read("/proc/meminfo")).unwrap_or(0),
    }
}

/// The usage of each attempt, given its directory of tasks.
pub(super) fn tasks(attempts: &[&Path]) -> Vec<Usage> {
    let supervised = attempts.iter().map(|tasks| shim::supervised(tasks));
    let supervised: Vec<Vec<Supervised>> = supervised.collect();
    let host = host_processes(supervised.iter().flatten());
    let sample = |process: &Process| Sample {
        process: (process.pid, process.start),
        cpu_ms: process.ticks * tick_ms(),
    };
    let of_attempt = |tasks: &Vec<Supervised>| {
        let found = processes_of(tasks, &host);
        let mut groups = tasks.iter().flat_map(|task| &task.bounds);
        let of_group = groups.find_map(|group| {
            group_memory(&std::fs::read_to_string(group.join("memory.stat")).ok()?)
        });
        Usage {
            memory_bytes: of_group.unwrap_or_else(|| estimated_memory(&found)),
            processes: found.values().map(sample).collect(),
            reaped_ms: found.values().map(|it| it.child_ticks * tick_ms()).sum(),
        }
    };
    supervised.iter().map(of_attempt).collect()
}

/// The processes of the attempt whose directory of tasks this is.
pub(crate) fn process_ids(tasks: &Path) -> Vec<i32> {
    let tasks = shim::supervised(tasks);
    let host = host_processes(tasks.iter());
    let of_task = |task: &Supervised| match &task.group {
        Some(group) => member_ids(group),
        None => Vec::from_iter(processes_of(std::slice::from_ref(task), &host).into_keys()),
    };
    tasks.iter().flat_map(of_task).collect()
}

/// All processes of the host, which are needed only for tasks without a group.
fn host_processes<'a>(mut tasks: impl Iterator<Item = &'a Supervised>) -> Vec<Process> {
    if tasks.all(|task| task.group.is_some()) {
        Vec::new()
    } else {
        processes::all()
    }
}

fn processes_of(tasks: &[Supervised], host: &[Process]) -> BTreeMap<i32, Process> {
    let all = tasks.iter().flat_map(|task| match &task.group {
        Some(group) => members(group),
        None => processes::descendants(host, task.shim, None),
    });
    all.map(|process| (process.pid, process)).collect()
}

/// The processes of a group.
fn members(group: &Path) -> Vec<Process> {
    Vec::from_iter(member_ids(group).into_iter().filter_map(processes::get))
}

fn member_ids(group: &Path) -> Vec<i32> {
    let pids = std::fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    pids.lines().filter_map(|pid| pid.parse().ok()).collect()
}

/// The sum of these fields in a file with a name and a number on each line. `None`: the first field
/// is missing.
fn sum_of(text: &str, fields: &[&str]) -> Option<u64> {
    let value = |field: &&str| {
        text.lines().find_map(|line| {
            let mut words = line.split_ascii_whitespace();
            words.next().filter(|name| name == field)?;
            words.next()?.parse::<u64>().ok()
        })
    };
    let (first, others) = fields.split_first()?;
    Some(value(first)? + others.iter().filter_map(value).sum::<u64>())
}

/// The memory of a cgroup that the kernel cannot reclaim, from `memory.stat` of v2 or v1.
fn group_memory(stat: &str) -> Option<u64> {
    let v2 = [
        "anon",
        "shmem",
        "kernel_stack",
        "pagetables",
        "slab_unreclaimable",
        "sock",
    ];
    sum_of(stat, &v2).or_else(|| sum_of(stat, &["total_rss", "total_shmem"]))
}

/// The memory of processes without a cgroup, from the kernel's counters. Exact shares would need a
/// walk through the page tables, which blocks the allocations of a large process.
fn estimated_memory(processes: &BTreeMap<i32, Process>) -> u64 {
    let sizes = processes
        .keys()
        .filter_map(|pid| Some((*pid, anonymous_memory(*pid)?)));
    let sizes: BTreeMap<i32, u64> = sizes.collect();
    let own = |process: &Process| {
        // A fork shares the pages of its parent.
        let shared = sizes.get(&process.parent).filter(|_| is_fork(process.pid));
        Some(
            sizes
                .get(&process.pid)?
                .saturating_sub(shared.copied().unwrap_or(0)),
        )
    };
    processes.values().filter_map(own).sum()
}

fn anonymous_memory(pid: i32) -> Option<u64> {
    let status = proc::text(format_args!("{pid}/status")).ok()?;
    Some(sum_of(&status, &["RssAnon:", "RssShmem:"])? * 1_024)
}

fn is_fork(pid: i32) -> bool {
    proc::stat(pid).as_ref().is_some_and(processes::is_fork)
}

/// Milliseconds in one tick of the kernel's CPU time.
fn tick_ms() -> u64 {
    1_000 / size(SysconfVar::CLK_TCK, 100).clamp(1, 1_000)
}

fn size(name: SysconfVar, usual: u64) -> u64 {
    let value = sysconf(name).ok().flatten();
    value.and_then(|v| u64::try_from(v).ok()).unwrap_or(usual)
}

/// Busy CPU time, from the first line of `/proc/stat`.
fn busy_ticks(stat: &str) -> Option<u64> {
    let line = stat.lines().next()?.strip_prefix("cpu ")?;
    let times: Vec<u64> = line
        .split_ascii_whitespace()
        .map_while(|time| time.parse().ok())
        .collect();
    // user, nice, system, idle, iowait, irq, softirq, steal; guests are counted in the first two.
    let counted = times.iter().take(8).enumerate();
    Some(
        counted
            .filter(|(index, _)| !matches!(index, 3 | 4))
            .map(|(_, time)| time)
            .sum(),
    )
}

fn used_memory(meminfo: &str) -> Option<u64> {
    let value = |name| proc::number(meminfo, name);
    let available = value("MemAvailable:")?;
    Some(value("MemTotal:")?.saturating_sub(available) * 1_024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_exclude_idle_time_and_available_memory() {
        let stat = "cpu  10 1 5 900 50 2 3 4 7 0\ncpu0 1 1 1 1 1 1 1 1 1 1\n";
        assert_eq!(busy_ticks(stat), Some(25));
        assert_eq!(busy_ticks("intr 5"), None);
        let memory = "MemTotal:  1000 kB\nMemFree: 1 kB\nMemAvailable:  400 kB\n";
        assert_eq!(used_memory(memory), Some(600 * 1_024));
        assert!(totals().memory_bytes > 0);
    }

    #[test]
    fn a_process_is_seen_with_its_memory() {
        let own = processes::get(i32::try_from(std::process::id()).unwrap()).unwrap();
        assert!(estimated_memory(&[(own.pid, own)].into()) > 0);
        assert!(!is_fork(own.pid));
    }

    #[test]
    fn the_memory_of_a_group_leaves_out_the_page_cache() {
        let v2 =
            "anon 300\nfile 9000\nshmem 20\nanon_thp 200\nslab_reclaimable 500\npagetables 1\n";
        assert_eq!(group_memory(v2), Some(321));
        let v1 = "cache 9000\nrss 7\nshmem 3\ntotal_cache 9000\ntotal_rss 300\ntotal_shmem 20\n";
        assert_eq!(group_memory(v1), Some(320));
        assert_eq!(group_memory(""), None);
    }
}
