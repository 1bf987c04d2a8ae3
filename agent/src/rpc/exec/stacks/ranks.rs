//! Finds the main process of each rank among the processes of an attempt, and reads what the kernel knows of its stack.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::process::Command;

use super::program::output_of;
use crate::os::processes::Process;

/// Environment variables that name a rank, in order of precedence.
const RANK_VARIABLES: [&str; 5] = [
    "RANK",
    "HOROVOD_RANK",
    "OMPI_COMM_WORLD_RANK",
    "PMIX_RANK",
    "PMI_RANK",
];
/// torchrun sets this for its workers.
const WORKER_VARIABLE: &str = "TORCHELASTIC_RUN_ID";
/// Stands for the rank if a node has one main process.
const NODE_VARIABLE: &str = "NODE_RANK";
/// Stand for the rank in a step with several tasks, unless a launcher has named ranks.
const STEP_VARIABLES: [&str; 2] = ["TRAINYARD_STEP_RANK", "TRAINYARD_STEP_TASKS"];
const PIPE_VARIABLE: &str = "TORCH_NCCL_DEBUG_INFO_PIPE_FILE";
/// Processes that only start ranks.
const LAUNCHERS: [&str; 7] = [
    "srun",
    "mpirun",
    "mpiexec",
    "orted",
    "prted",
    "hydra_pmi",
    "trainyard",
];
/// Most processes that are examined, and most ranks of one node.
const PROCESSES_MAX: usize = 4_096;
const RANKS_MAX: usize = 128;
const READ_TIME: Duration = Duration::from_secs(3);

/// A process of the job.
#[derive(Debug, Clone)]
pub(super) struct Member {
    pub(super) process: Process,
    pub(super) rank: Option<u32>,
    pub(super) is_python: bool,
    /// Start of the paths of the flight recorder's pipes, as the job sees them.
    pub(super) pipe: Option<String>,
    is_worker: bool,
}

/// The main process of each rank. If no process has a rank, the main processes of the job.
pub(super) async fn find(mut processes: Vec<Process>) -> Vec<Member> {
    processes.sort_by_key(|process| (process.start, process.pid));
    processes.truncate(PROCESSES_MAX);
    // Reading the environment of a process that is stuck in the kernel can hang, so a child process does it.
    let grep = |processes: &[&Process]| {
        let mut grep = Command::new("grep");
        let names = [&RANK_VARIABLES[..], &STEP_VARIABLES].concat().join("|");
        grep.args([
            "-aszHE",
            &format!("^({names}|{WORKER_VARIABLE}|{NODE_VARIABLE}|{PIPE_VARIABLE})="),
        ]);
        grep.args(
            processes
                .iter()
                .map(|it| format!("/proc/{}/environ", it.pid)),
        );
        let is_needed = !processes.is_empty();
        async move {
            match is_needed {
                true => output_of(grep, READ_TIME).await.stdout,
                false => String::new(),
            }
        }
    };
    let (stuck, others): (Vec<_>, Vec<_>) = processes.iter().partition(|it| it.state == 'D');
    let (first, second) = tokio::join!(grep(&others), grep(&stuck));
    let mut variables = BTreeMap::new();
    for entry in first.split('\0').chain(second.split('\0')) {
        let parsed = || {
            let (pid, variable) = entry.strip_prefix("/proc/")?.split_once("/environ:")?;
            let (name, value) = variable.split_once('=')?;
            Some(((pid.parse::<i32>().ok()?, name), value))
        };
        variables.extend(parsed());
    }
    let member = |process: &Process| {
        let get = |name: &'static str| variables.get(&(process.pid, name)).copied();
        let program = std::fs::read_link(format!("/proc/{}/exe", process.pid)).unwrap_or_default();
        let program = program.file_name().unwrap_or_default().to_string_lossy();
        Member {
            process: *process,
            rank: RANK_VARIABLES
                .into_iter()
                .find_map(|name| get(name)?.parse().ok()),
            is_python: program.starts_with("python"),
            pipe: get(PIPE_VARIABLE).map(str::to_owned),
            is_worker: get(WORKER_VARIABLE).is_some(),
        }
    };
    let mut members: Vec<Member> = processes.iter().map(member).collect();
    if members.iter().all(|it| it.rank.is_none()) {
        for member in &mut members {
            let [rank, tasks] = STEP_VARIABLES.map(|name| {
                let value = variables.get(&(member.process.pid, name))?;
                value.parse::<u32>().ok()
            });
            member.rank = rank.filter(|_| tasks > Some(1));
        }
    }
    let mut found = main_processes(members);
    if let [only] = found.as_mut_slice() {
        let node_rank = variables.get(&(only.process.pid, NODE_VARIABLE));
        only.rank = only.rank.or(node_rank.and_then(|it| it.parse().ok()));
    }
    found
}

/// `members`: the oldest first.
fn main_processes(mut members: Vec<Member>) -> Vec<Member> {
    let is_launcher = |it: &Member| {
        LAUNCHERS
            .iter()
            .any(|name| it.process.name.as_str().starts_with(name))
    };
    members.retain(|it| !is_launcher(it));
    for is_preferred in [|it: &Member| it.is_worker, |it: &Member| it.rank.is_some()] {
        if members.iter().any(is_preferred) {
            members.retain(is_preferred);
        }
    }
    let mut by_rank: BTreeMap<Option<u32>, Vec<&Member>> = BTreeMap::new();
    for member in &members {
        by_rank.entry(member.rank).or_default().push(member);
    }
    let mut found = Vec::new();
    for (rank, mut own) in by_rank {
        if own.iter().any(|it| it.is_python) {
            // Shells come before the interpreter, and data loaders after it.
            own.retain(|it| it.is_python);
        } else {
            let parents: Vec<i32> = own.iter().map(|it| it.process.parent).collect();
            own.retain(|it| !parents.contains(&it.process.pid));
        }
        // A script may start its ranks itself, and set their variables where /proc does not show them.
        let count = if rank.is_some() { 1 } else { RANKS_MAX };
        found.extend(own.into_iter().take(count).cloned());
    }
    found.truncate(RANKS_MAX);
    found
}

/// The first frame of a process that cannot run. Schedulers recognise the prefix.
pub(super) fn blocked(before: &Process) -> Option<String> {
    let now = crate::os::processes::get(before.pid)?;
    let why = match (before.state, now.state) {
        (_, 'T') => "stopped by a signal",
        ('D', 'D') if now.ticks == before.ticks => "uninterruptible wait for storage or a driver",
        _ => return None,
    };
    Some(format!("blocked: {why}"))
}

/// Where the main thread waits in the kernel. Schedulers recognise the prefix.
pub(super) fn kernel_frame(process: &Process) -> String {
    let channel = std::fs::read_to_string(format!("/proc/{}/wchan", process.pid));
    let place = match (process.state, channel.as_deref()) {
        ('R', _) => "running",
        (_, Ok("" | "0") | Err(_)) => "an unknown function",
        (_, Ok(function)) => function,
    };
    format!("kernel: {place} ({})", process.name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::processes::{self, Name};

    fn main_pids(tree: &[(i32, i32, &str, Option<u32>, bool)]) -> Vec<i32> {
        let own = processes::get(i32::try_from(std::process::id()).unwrap()).unwrap();
        let members = tree
            .iter()
            .map(|&(pid, parent, name, rank, is_worker)| Member {
                process: Process {
                    pid,
                    parent,
                    name: Name::new(name),
                    ..own
                },
                rank,
                is_python: name == "python",
                pipe: None,
                is_worker,
            });
        let found = main_processes(members.collect());
        found.iter().map(|it| it.process.pid).collect()
    }

    #[test]
    fn launchers_shells_and_data_loaders_are_not_ranks() {
        let torchrun = [
            (1, 0, "python", Some(0), false),
            (2, 1, "python", Some(0), true),
            (3, 1, "bash", Some(1), true),
            (4, 3, "python", Some(1), true),
            (5, 2, "python", Some(0), true),
        ];
        assert_eq!(main_pids(&torchrun), [2, 4]);
        let mpi = [
            (1, 0, "bash", None, false),
            (2, 1, "mpirun", None, false),
            (3, 2, "a.out", Some(0), false),
        ];
        assert_eq!(main_pids(&mpi), [3]);
        let shell = [(1, 0, "bash", None, false), (2, 1, "sleep", None, false)];
        assert_eq!(main_pids(&shell), [2]);
    }
}
