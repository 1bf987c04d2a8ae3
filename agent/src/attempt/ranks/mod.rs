//! Finds the processes of an attempt on this node, and the part that each has in it.

pub(crate) mod sampler;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use tokio::process::Command;
use trainyard_runtime::daemon::program::{self, Keep};
use trainyard_shared::job::programs::is_mpi_launcher;

use crate::os::processes::{self, Process};
use crate::process::shim;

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
/// Steps that run at the same time each have their own ranks.
const STEP_ID_VARIABLE: &str = "SLURM_STEP_ID";
/// With a default for `srun --mpi`, the only task of a step has a rank that says nothing about the
/// processes that it starts.
const PMI_SIZE_VARIABLE: &str = "PMI_SIZE";
/// Lightning sets this for the ranks that the first rank of a node starts.
const LOCAL_VARIABLES: [&str; 2] = ["LOCAL_RANK", "WORLD_SIZE"];
const PIPE_VARIABLE: &str = "TORCH_NCCL_DEBUG_INFO_PIPE_FILE";
/// Most processes that are examined, and most ranks of one node.
const PROCESSES_MAX: usize = 4_096;
const RANKS_MAX: usize = 128;
const READ_TIME: Duration = Duration::from_secs(3);

/// SIGINT in [`Process::ignored`]. A shell starts a command in the background with this signal
/// ignored.
const INTERRUPT: u32 = 1 << 1;

/// The part that a process has in its job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// The main process of a rank. If no process has a rank, a main process of the job.
    Rank,
    /// A shell that has started a rank.
    Shell,
    /// Starts ranks and prints their output, as `mpirun` does.
    Forwarder,
    /// Any other process that has started a rank, such as `torchrun`.
    Launcher,
    /// Was started by a rank, such as a worker of a DataLoader.
    Child,
    /// Runs beside the ranks, such as a monitor.
    Other,
}

#[derive(Debug, Clone)]
pub(crate) struct Member {
    pub(crate) process: Process,
    pub(crate) role: Role,
    pub(crate) rank: Option<u32>,
    pub(crate) is_python: bool,
    /// Start of the paths of the flight recorder's pipes, as the job sees them.
    pub(crate) pipe: Option<String>,
}

impl Member {
    /// Also true for a command in the background that handles SIGINT itself.
    pub(crate) fn is_in_foreground(&self) -> bool {
        self.process.ignored & INTERRUPT == 0
    }
}

/// The variables above, by process and name.
type Variables<'a> = BTreeMap<(i32, &'a str), &'a str>;

/// The processes of an attempt, the oldest first and without those of `job exec`, and whether there
/// are such commands. Blocks.
pub(crate) fn job_processes(state_dir: &Path) -> (Vec<Process>, bool) {
    let tasks = shim::supervised(&state_dir.join("tasks")).into_iter();
    let (sessions, tasks): (Vec<_>, Vec<_>) =
        tasks.partition(|task| task.name.starts_with("exec-"));
    let (mut host, mut found) = (None, Vec::new());
    for task in tasks
        .iter()
        .filter(|task| !task.name.starts_with("stacks-"))
    {
        match &task.group {
            Some(group) => {
                let pids = std::fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
                let pids = pids.lines().filter_map(|pid| pid.parse().ok());
                found.extend(
                    pids.filter(|pid| *pid != task.shim)
                        .filter_map(processes::get),
                );
            }
            None => {
                let host = host.get_or_insert_with(processes::all);
                found.extend(processes::descendants(host, task.shim, None));
            }
        }
    }
    found.retain(|process| !process.has_exited());
    found.sort_by_key(|process| (process.start, process.pid));
    found.truncate(PROCESSES_MAX);
    (found, !sessions.is_empty())
}

/// The processes of [`job_processes`] with their roles, in the same order.
pub(crate) async fn find(processes: Vec<Process>) -> Vec<Member> {
    let (stuck, others): (Vec<_>, Vec<_>) =
        processes.iter().partition(|process| process.state == 'D');
    let (first, second) = tokio::join!(environments(&others), environments(&stuck));
    let variables = first
        .split('\0')
        .chain(second.split('\0'))
        .filter_map(|entry| {
            let (pid, variable) = entry.strip_prefix("/proc/")?.split_once("/environ:")?;
            let (name, value) = variable.split_once('=')?;
            Some(((pid.parse().ok()?, name), value))
        });
    let program = |process: &Process| {
        let path = std::fs::read_link(format!("/proc/{}/exe", process.pid)).unwrap_or_default();
        path.file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned()
    };
    let processes: Vec<_> = processes
        .iter()
        .map(|process| (*process, program(process)))
        .collect();
    classify(&processes, &variables.collect())
}

/// Reading the environment of a process that is stuck in the kernel can hang, so a child process
/// does it.
async fn environments(processes: &[&Process]) -> String {
    if processes.is_empty() {
        return String::new();
    }
    let single = [
        WORKER_VARIABLE,
        NODE_VARIABLE,
        PIPE_VARIABLE,
        STEP_ID_VARIABLE,
        PMI_SIZE_VARIABLE,
    ];
    let names = [
        &RANK_VARIABLES[..],
        &STEP_VARIABLES,
        &LOCAL_VARIABLES,
        &single,
    ]
    .concat()
    .join("|");
    let mut grep = Command::new("grep");
    grep.env_clear()
        .env("PATH", "/usr/bin:/bin")
        .current_dir("/");
    grep.args(["-aszHE", &format!("^({names})=")]);
    grep.args(
        processes
            .iter()
            .map(|process| format!("/proc/{}/environ", process.pid)),
    );
    let finished = program::run(&mut grep, READ_TIME, Keep::First(1 << 20)).await;
    finished.map(|finished| finished.stdout).unwrap_or_default()
}

/// `processes`: the oldest first, each with the file name of its program.
fn classify(processes: &[(Process, String)], variables: &Variables<'_>) -> Vec<Member> {
    let number = |process: &Process, name: &'static str| {
        variables.get(&(process.pid, name))?.parse::<u32>().ok()
    };
    let member = |(process, program): &(Process, String)| {
        let name = process.name.as_str();
        let is_forwarder = is_mpi_launcher(name) || name.starts_with("trainyard");
        Member {
            process: *process,
            role: if is_forwarder {
                Role::Forwarder
            } else {
                Role::Other
            },
            rank: RANK_VARIABLES
                .into_iter()
                .filter(|name| {
                    !name.starts_with("PMI") || number(process, PMI_SIZE_VARIABLE) != Some(1)
                })
                .find_map(|name| number(process, name)),
            is_python: program.starts_with("python"),
            pipe: variables
                .get(&(process.pid, PIPE_VARIABLE))
                .map(|path| (*path).to_owned()),
        }
    };
    let mut members: Vec<Member> = processes.iter().map(member).collect();
    if members.iter().all(|member| member.rank.is_none()) {
        number_ranks(&mut members, &number);
    }
    let is_worker =
        |member: &Member| variables.contains_key(&(member.process.pid, WORKER_VARIABLE));
    let ranks = main_processes(&members, is_worker, |member| {
        number(&member.process, STEP_ID_VARIABLE)
    });
    let parents: BTreeMap<i32, i32> = processes
        .iter()
        .map(|(process, _)| (process.pid, process.parent))
        .collect();
    let ancestors = |pid: i32| {
        let all =
            std::iter::successors(parents.get(&pid).copied(), |pid| parents.get(pid).copied());
        all.take(parents.len())
    };
    let starters: BTreeSet<i32> = ranks.iter().copied().flat_map(ancestors).collect();
    for (member, (process, program)) in members.iter_mut().zip(processes) {
        member.role = match member.role {
            Role::Forwarder => Role::Forwarder,
            _ if ranks.contains(&process.pid) => Role::Rank,
            _ if starters.contains(&process.pid) && program.ends_with("sh") => Role::Shell,
            _ if starters.contains(&process.pid) => Role::Launcher,
            _ if ancestors(process.pid).any(|pid| ranks.contains(&pid)) => Role::Child,
            _ => Role::Other,
        };
        if member.role == Role::Rank && ranks.len() == 1 {
            member.rank = member.rank.or(number(process, NODE_VARIABLE));
        }
    }
    members
}

/// Gives ranks to processes that no launcher has named: those of Lightning, or else the tasks of a
/// step.
fn number_ranks(members: &mut [Member], number: &impl Fn(&Process, &'static str) -> Option<u32>) {
    let local = |member: &Member| {
        let [rank, size] = LOCAL_VARIABLES.map(|name| number(&member.process, name));
        rank.filter(|_| member.is_python && size > Some(1))
    };
    let started = members.iter().find(|member| local(member) > Some(0));
    let first = started.map(|member| member.process.parent);
    let per_node = members
        .iter()
        .filter_map(local)
        .max()
        .unwrap_or(0)
        .saturating_add(1);
    for member in members {
        let process = member.process;
        member.rank = if first.is_some() {
            let local =
                local(member).or((member.is_python && first == Some(process.pid)).then_some(0));
            let node = number(&process, NODE_VARIABLE).unwrap_or(0);
            local.map(|local| node.saturating_mul(per_node).saturating_add(local))
        } else {
            let [rank, tasks] = STEP_VARIABLES.map(|name| number(&process, name));
            rank.filter(|_| tasks > Some(1))
        };
    }
}

/// The IDs of the main processes. `members`: the oldest first.
fn main_processes(
    members: &[Member],
    is_worker: impl Fn(&Member) -> bool,
    step: impl Fn(&Member) -> Option<u32>,
) -> BTreeSet<i32> {
    fn prefer(members: &mut Vec<&Member>, is_preferred: impl Fn(&Member) -> bool) {
        if members.iter().any(|member| is_preferred(member)) {
            members.retain(|member| is_preferred(member));
        }
    }
    let mut members: Vec<&Member> = members
        .iter()
        .filter(|member| member.role != Role::Forwarder)
        .collect();
    prefer(&mut members, is_worker);
    prefer(&mut members, |member| member.rank.is_some());
    let mut by_rank: BTreeMap<Option<u32>, Vec<&Member>> = BTreeMap::new();
    for member in members {
        by_rank.entry(member.rank).or_default().push(member);
    }
    let mut found = Vec::new();
    for (rank, mut own) in by_rank {
        // Shells come before the interpreter, and its workers after it.
        prefer(&mut own, |member| member.is_python);
        let pids: BTreeSet<i32> = own.iter().map(|member| member.process.pid).collect();
        let parents: BTreeSet<i32> = own.iter().map(|member| member.process.parent).collect();
        own.retain(|member| {
            if member.is_python {
                !pids.contains(&member.process.parent)
            } else {
                !parents.contains(&member.process.pid)
            }
        });
        prefer(&mut own, |member| {
            member.is_python && member.is_in_foreground()
        });
        let mut steps = BTreeSet::new();
        own.retain(|member| rank.is_none() || steps.insert(step(member)));
        found.extend(own.iter().map(|member| member.process.pid));
    }
    found.into_iter().take(RANKS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::Role::*;
    use super::*;
    use crate::os::processes::Name;

    /// Each process has its parent, its program and its variables. The IDs start at 1, and `&`
    /// starts a process in the background.
    fn roles(tree: &[(i32, &str, &'static str)]) -> Vec<(Role, Option<u32>)> {
        let own = processes::get(i32::try_from(std::process::id()).unwrap()).unwrap();
        let (mut processes, mut variables) = (Vec::new(), Variables::new());
        for (pid, &(parent, name, environment)) in (1..).zip(tree) {
            let process = Process {
                pid,
                parent,
                name: Name::new(name),
                ignored: if name.ends_with('&') { INTERRUPT } else { 0 },
                ..own
            };
            processes.push((process, name.to_owned()));
            let pairs = environment
                .split(' ')
                .filter_map(|pair| pair.split_once('='));
            variables.extend(pairs.map(|(name, value)| ((pid, name), value)));
        }
        let members = classify(&processes, &variables).into_iter();
        members
            .map(|member| (member.role, member.rank.filter(|_| member.role == Rank)))
            .collect()
    }

    #[test]
    fn launchers_shells_and_data_loaders_are_not_ranks() {
        let torchrun = roles(&[
            (0, "python", "RANK=0"),
            (1, "python", "RANK=0 TORCHELASTIC_RUN_ID=a"),
            (1, "bash", "RANK=1 TORCHELASTIC_RUN_ID=a"),
            (3, "python", "RANK=1 TORCHELASTIC_RUN_ID=a"),
            (2, "python", "RANK=0 TORCHELASTIC_RUN_ID=a"),
        ]);
        assert_eq!(
            torchrun,
            [
                (Launcher, None),
                (Rank, Some(0)),
                (Shell, None),
                (Rank, Some(1)),
                (Child, None)
            ]
        );
        let mpi = roles(&[
            (0, "bash", ""),
            (1, "mpirun", ""),
            (2, "a.out", "PMIX_RANK=0"),
        ]);
        assert_eq!(mpi, [(Shell, None), (Forwarder, None), (Rank, Some(0))]);
        assert_eq!(
            roles(&[(0, "bash", ""), (1, "sleep", "")]),
            [(Shell, None), (Rank, None)]
        );
    }

    #[test]
    fn a_monitor_in_the_background_is_no_rank() {
        let found = roles(&[
            (0, "bash", ""),
            (1, "python&", ""),
            (1, "python", "NODE_RANK=3"),
            (3, "python", ""),
        ]);
        assert_eq!(
            found,
            [(Shell, None), (Other, None), (Rank, Some(3)), (Child, None)]
        );
        let all = roles(&[(0, "bash", ""), (1, "python&", ""), (1, "python&", "")]);
        assert_eq!(all, [(Shell, None), (Rank, None), (Rank, None)]);
    }

    #[test]
    fn every_step_has_its_own_ranks() {
        let found = roles(&[
            (0, "python", "PMI_RANK=0 PMI_SIZE=2 SLURM_STEP_ID=0"),
            (0, "python", "PMI_RANK=0 PMI_SIZE=2 SLURM_STEP_ID=0"),
            (0, "python", "PMI_RANK=0 PMI_SIZE=2 SLURM_STEP_ID=1"),
        ]);
        assert_eq!(found, [(Rank, Some(0)), (Other, None), (Rank, Some(0))]);
        let lightning = roles(&[
            (0, "python", "PMIX_RANK=0 PMI_SIZE=1"),
            (
                1,
                "python",
                "PMIX_RANK=0 PMI_SIZE=1 LOCAL_RANK=1 WORLD_SIZE=2",
            ),
        ]);
        assert_eq!(lightning, [(Rank, Some(0)), (Rank, Some(1))]);
    }

    #[test]
    fn the_first_rank_of_lightning_starts_the_others() {
        let found = roles(&[
            (0, "python", "NODE_RANK=1"),
            (1, "python", "NODE_RANK=1 LOCAL_RANK=1 WORLD_SIZE=4"),
            (1, "python", "NODE_RANK=1"),
        ]);
        assert_eq!(found, [(Rank, Some(2)), (Rank, Some(3)), (Child, None)]);
    }
}
