//! Reads the resource usage of the host and of tasks from `/proc` and their cgroups. Never waits for a process.

use std::collections::BTreeMap;
use std::path::Path;

use nix::unistd::{SysconfVar, sysconf};

use super::tally::{Sample, Totals};
use crate::os::processes::{self, Process};
use crate::process::shim::{self, Supervised};

/// What the host uses as a whole; zeros where the kernel does not tell.
pub(super) fn totals() -> Totals {
    let read = |file: &str| std::fs::read_to_string(file).unwrap_or_default();
    Totals {
        cpu_ms: busy_ticks(&read("/proc/stat")).unwrap_or(0) * tick_ms(),
        memory_bytes: used_memory(&read("/proc/meminfo")).unwrap_or(0),
    }
}

/// The processes of each attempt, whose directories of tasks these are.
pub(super) fn tasks(attempts: &[&Path]) -> Vec<Vec<Sample>> {
    let supervised = attempts.iter().map(|tasks| shim::supervised(tasks));
    let supervised: Vec<Vec<Supervised>> = supervised.collect();
    let in_groups = |task: &Supervised| task.group.is_some();
    // Only where tasks have no group must all processes of the host be looked through.
    let all = match supervised.iter().flatten().all(in_groups) {
        true => Vec::new(),
        false => processes::all(),
    };
    let page = size(SysconfVar::PAGE_SIZE, 4_096);
    let of_attempt = |tasks: &Vec<Supervised>| {
        let mut found: BTreeMap<i32, Process> = BTreeMap::new();
        for task in tasks {
            let members = match &task.group {
                Some(group) => members(group),
                None => processes::descendants(&all, task.shim, None),
            };
            found.extend(members.into_iter().map(|process| (process.pid, process)));
        }
        let sample = |process: &Process| Some(look(process, page)).flatten();
        found.values().filter_map(sample).collect()
    };
    supervised.iter().map(of_attempt).collect()
}

/// The processes of a group.
fn members(group: &Path) -> Vec<Process> {
    let pids = std::fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    let pids = pids.lines().filter_map(|pid| pid.parse().ok());
    pids.filter_map(processes::get).collect()
}

fn look(process: &Process, page: u64) -> Option<Sample> {
    let sizes = std::fs::read_to_string(format!("/proc/{}/statm", process.pid)).ok()?;
    let mut sizes = sizes.split_ascii_whitespace().skip(1);
    let resident: u64 = sizes.next()?.parse().ok()?;
    let shared: u64 = sizes.next()?.parse().ok()?;
    Some(Sample {
        process: (process.pid, process.start),
        cpu_ms: process.ticks * tick_ms(),
        private_bytes: resident.saturating_sub(shared) * page,
        shared_bytes: shared * page,
    })
}

/// Milliseconds of the unit in which the kernel counts processor time.
fn tick_ms() -> u64 {
    1_000 / size(SysconfVar::CLK_TCK, 100).clamp(1, 1_000)
}

fn size(name: SysconfVar, usual: u64) -> u64 {
    let value = sysconf(name).ok().flatten();
    value.and_then(|v| u64::try_from(v).ok()).unwrap_or(usual)
}

/// Time that the processors did anything, of the first line of `/proc/stat`.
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
    let value = |name: &str| {
        let line = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
        line.split_ascii_whitespace().next()?.parse::<u64>().ok()
    };
    let available = value("MemAvailable:")?;
    Some(value("MemTotal:")?.saturating_sub(available) * 1_024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_leave_out_idle_time_and_what_programs_could_have() {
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
        let seen = look(&own, 4_096).unwrap();
        assert_eq!(seen.process, (own.pid, own.start));
        assert!(seen.private_bytes > 0);
    }
}
