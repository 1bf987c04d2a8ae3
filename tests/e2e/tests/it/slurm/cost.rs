//! Budgets for one trivial job, so that no feature makes every job more expensive unnoticed.
//!
//! `strace` follows the agent and its children until they execute another program. Periodic checks
//! and a busy host only add to a count, so the lowest count of several jobs must be within budget.
//! Raise a budget only for work that every job needs.

use std::collections::BTreeMap;
use std::fs;

use trainyard_e2e::cluster::{Cluster, JobFile};

use super::Site;

/// Most jobs of a kind that run before the test fails.
const TRIES: usize = 30;
/// Calls whose number depends on timing or on the C library.
const UNCOUNTED: &str = "%memory,%signal,futex,/poll,/sleep,/clock_,restart_syscall,sched_yield";

type Counts = BTreeMap<&'static str, usize>;

/// Counts lines such as `17 openat(AT_FDCWD, "/a", O_RDONLY) = 3`.
fn count_calls(trace: &str) -> Counts {
    let calls: Vec<(&str, &str)> = trace
        .lines()
        .filter_map(|line| line.split_once(' ')?.1.trim_start().split_once('('))
        .filter(|(name, _)| !name.contains(' '))
        .collect();
    let count = |is_counted: fn(&str, &str) -> bool| {
        let matching = calls.iter().filter(|(name, rest)| is_counted(name, rest));
        matching.count()
    };
    // Accounts are cached for a time, which on a slow host passes between any two jobs.
    let lookups = count(|name, rest| name == "write" && rest.contains(r#"{\"kind\":\"user\""#));
    Counts::from([
        ("system calls", calls.len()),
        ("processes", count_processes(trace).saturating_sub(lookups)),
        ("programs", count(|name, _| name == "execve")),
        ("syncs", count(|name, _| name.contains("sync"))),
        (
            "files and directories written",
            // Hosts differ in their cgroups.
            count(|name, rest| {
                (name.starts_with("mkdir") || rest.contains("O_CREAT")) && !rest.contains("\"/sys/")
            }),
        ),
    ])
}

/// Counts the forks that succeeded. The result of a call may be on its thread's next line.
fn count_processes(trace: &str) -> usize {
    let (mut is_forking, mut processes) = (BTreeMap::new(), 0);
    for (thread, call) in trace.lines().filter_map(|line| line.split_once(' ')) {
        let call = call.trim_start();
        let is_fork = is_forking.entry(thread).or_insert(false);
        if !call.starts_with("<...") {
            let mut names = ["clone", "fork", "vfork"].into_iter();
            *is_fork = names.any(|name| call.starts_with(name)) && !call.contains("CLONE_THREAD");
        }
        let result = call.rsplit_once(" = ");
        processes +=
            usize::from(*is_fork && result.is_some_and(|(_, pid)| pid.parse::<u32>().is_ok()));
    }
    processes
}

impl Site {
    /// The index of the log entry of the latest event.
    fn revision(&self) -> usize {
        let events = self.run("trainyard events");
        let mut columns = events.lines().last().unwrap().split_whitespace();
        columns.nth(1).unwrap().parse().unwrap()
    }

    fn assert_within(&self, kind: &str, budget: &Counts, run_job: impl Fn(usize)) {
        let mut lowest = Counts::new();
        for number in 0..TRIES {
            let (revision, start) = (self.revision(), self.read("trace").len());
            run_job(number);
            self.until("the node has cleaned up", || {
                self.run("squeue -h").is_empty()
            });
            let entries = self.revision() - revision;
            let mut counts = count_calls(&self.read("trace")[start..]);
            assert!(counts["programs"] > 0, "strace did not see the task");
            counts.insert("log entries", entries);
            println!("{kind}: {counts:?}");
            for (name, count) in counts {
                let known = lowest.entry(name).or_insert(count);
                *known = count.min(*known);
            }
            if lowest.iter().all(|(name, count)| *count <= budget[name]) {
                return;
            }
        }
        panic!("{kind} costs {lowest:#?}, but its budget is {budget:#?}");
    }
}

fn budget(site: &Site, processes: usize, files: usize, calls: usize) -> Counts {
    // The node's guard needs cgroups.
    let node = site.run("trainyard node show -n node-1 -o json");
    let guards = usize::from(!node.contains("cgroup-v2"));
    Counts::from([
        ("processes", processes + guards),
        ("programs", 1 + guards),
        ("files and directories written", files),
        ("system calls", calls),
        ("syncs", 0),
        // Created, started, preparing (twice), running, exited and cleaned. A fast node skips
        // three.
        ("log entries", 7),
    ])
}

#[test]
fn a_trivial_job_stays_within_its_budget() {
    let cluster = Cluster::builder().schedulers(1).nodes(1).gpus(2);
    let mut site = Site::on(cluster.start().unwrap(), 1);
    let agent = site.cluster.node("node-1").daemon.pid().unwrap();
    let _strace = site.background(&format!(
        "exec strace -f -b execve -e 'trace=!{UNCOUNTED}' -o trace -p $(pgrep -d, -P {agent}),{agent}"
    ));
    site.until("strace is attached", || {
        let status = fs::read_to_string(format!("/proc/{agent}/status")).unwrap();
        !status.contains("TracerPid:\t0\n")
    });
    // The shim, the task, the copier, and the helper that mounts the volume.
    site.assert_within("a job file", &budget(&site, 4, 44, 1_350), |number| {
        let name = format!("job-{number}");
        site.cluster
            .submit(&name, &JobFile::custom("true"))
            .unwrap();
        assert_eq!(site.cluster.wait(&name).unwrap(), 0);
    });
    // The shim, the task and the relay.
    site.assert_within("an array element", &budget(&site, 3, 39, 1_100), |_| {
        site.run("sbatch --wait --array 0 --wrap true");
    });
}
