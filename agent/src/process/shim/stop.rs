//! Chooses which processes of a task a graceful stop signals, and in which order. Pure.
//!
//! The program that catches SIGTERM writes a checkpoint with the help of other processes: a trainer
//! keeps reading from its data loaders, its output goes through `tee`, and `mpirun` keeps its peers
//! alive. Those other processes must outlive it.
//!
//! ```text
//! bash ─┬─ torchrun* ─── python* ─── python (data loader)      1. the worker
//!       └─ tee                                                 2. bash, torchrun; tee exits at the end of its input
//! mpirun ── orted ─┬─ bash ── python*                          1. both pythons
//!                  └─ bash ── python*                          2. bash, bash; the others exit with their ranks
//! ```
//!
//! (`*`: catches SIGTERM, or the stop signal that the job specifies.) Each round starts when all
//! processes of the previous round have exited. If no process catches the signal, all are signalled
//! in one round. The caller kills the remaining processes when the grace period expires.

use std::collections::{BTreeMap, BTreeSet};

use nix::sys::signal::Signal;
use trainyard_shared::job::programs::Program::{
    self, Daemon, Mpirun, Shell, Srun, Torchrun, Wrapper,
};

use crate::os::processes::{Name, Process, descendants};

/// Hand SIGTERM on to all that they started, data loaders included, or end it soon after. Their
/// programs are asked instead.
const RELAYS: &[Program] = &[Mpirun, Srun, Wrapper];
/// End with their input, and hold the last lines of those before them.
const FILTERS: &[&str] = &[
    "awk", "cat", "gawk", "grep", "logger", "mawk", "sed", "tee", "tr", "ts",
];

/// The processes to signal next. `open`: whether a process existed when the stop started and has
/// not been signalled. `reads_pipe`: whether its stdin is a pipe within the task. Empty: all
/// remaining processes were signalled, or exit with others.
pub(super) fn next(
    task: &[Process],
    signal: Signal,
    open: impl Fn(&Process) -> bool,
    reads_pipe: impl Fn(&Process) -> bool,
) -> Vec<Process> {
    let tree = Tree::new(task, signal);
    let kept = tree.kept();
    let ends_with_others =
        |process: &Process| kept.contains(&process.pid) || is_filter(process, &reads_pipe);
    let mut first = tree.savers(&open);
    first.retain(|process| !ends_with_others(process));
    if !first.is_empty() {
        return first;
    }
    let rest = task.iter().filter(|process| !ends_with_others(process));
    rest.copied().collect()
}

/// Whether the process only passes on the output of others, and exits at its end.
pub(super) fn is_filter(process: &Process, reads_pipe: impl Fn(&Process) -> bool) -> bool {
    FILTERS.contains(&process.name.as_str()) && reads_pipe(process)
}

/// Whether a signal that is no request to end is for this process: it catches it, and is none of
/// those that hand it on.
pub(super) fn heeds(process: &Process, signal: Signal) -> bool {
    has(process.caught, signal)
        && !is(process, RELAYS)
        && !is(process, &[Torchrun])
        && !is(process, &[Daemon])
        && !is_data_loader(process)
}

/// Gives the process `launcher` the name `torchrun`: started as `python -m torch.distributed.run`,
/// it has the name of the interpreter.
pub(super) fn name_torchrun(mut task: Vec<Process>, launcher: Option<i32>) -> Vec<Process> {
    for process in task.iter_mut().filter(|it| Some(it.pid) == launcher) {
        process.name = Name::new("torchrun");
    }
    task
}

/// Gives the process the name `sh` if its `program` is a shell, unless the script is a launcher.
pub(super) fn name_script(process: &mut Process, program: &str) {
    // Of busybox's commands, only the shell catches SIGCHLD in a job.
    let is_busybox = program == "busybox" && has(process.caught, Signal::SIGCHLD);
    if (Program::of(program) == Some(Shell) || is_busybox) && !is_helper(process) {
        process.name = Name::new("sh");
    }
}

pub(super) fn is_shell(process: &Process) -> bool {
    is(process, &[Shell])
}

/// Whether the process is a shell that catches the signal.
pub(super) fn has_trap(process: &Process, signal: Signal) -> bool {
    is_shell(process) && has(process.caught, signal)
}

/// Whether only torchrun itself is left, which has nothing to save.
pub(super) fn is_only_torchrun(task: &[Process]) -> bool {
    matches!(task, [only] if is(only, &[Torchrun]))
}

/// The torchrun processes that are not in this round themselves, but have descendants in it.
pub(super) fn torchruns_above(task: &[Process], turn: &[Process]) -> Vec<Process> {
    above(task, turn, |process| is(process, &[Torchrun]))
}

/// The same for shells. A rank's shell without a trap is left out: if the signal killed it, its
/// launcher would abort the ranks that are still saving.
pub(super) fn shells_above(task: &[Process], turn: &[Process], signal: Signal) -> Vec<Process> {
    let starts_ranks = |it: &&Process| is(it, &[Mpirun, Srun, Torchrun, Daemon]);
    let ranks: BTreeSet<i32> = (task.iter().filter(starts_ranks))
        .flat_map(|launcher| descendants(task, launcher.pid, None))
        .map(|it| it.pid)
        .collect();
    above(task, turn, |it| {
        is_shell(it) && (has(it.caught, signal) || !ranks.contains(&it.pid))
    })
}

fn above(task: &[Process], turn: &[Process], is_wanted: impl Fn(&Process) -> bool) -> Vec<Process> {
    let is_asked = |process: &Process| turn.iter().any(|it| it.pid == process.pid);
    let waits = |process: &&Process| {
        is_wanted(process)
            && !is_asked(process)
            && descendants(task, process.pid, None).iter().any(is_asked)
    };
    task.iter().filter(waits).copied().collect()
}

struct Tree<'a> {
    /// By which they are asked.
    signal: Signal,
    by_pid: BTreeMap<i32, &'a Process>,
    children: BTreeMap<i32, Vec<&'a Process>>,
    /// Their parents are not of the task.
    roots: Vec<&'a Process>,
}

impl<'a> Tree<'a> {
    fn new(task: &'a [Process], signal: Signal) -> Tree<'a> {
        let by_pid: BTreeMap<i32, &Process> =
            task.iter().map(|process| (process.pid, process)).collect();
        let mut children: BTreeMap<i32, Vec<&Process>> = BTreeMap::new();
        let mut roots = Vec::new();
        for process in task {
            if by_pid.contains_key(&process.parent) {
                children.entry(process.parent).or_default().push(process);
            } else {
                roots.push(process);
            }
        }
        Tree {
            signal,
            by_pid,
            children,
            roots,
        }
    }

    fn children(&self, process: &Process) -> impl Iterator<Item = &'a Process> {
        let children = self.children.get(&process.pid);
        children.into_iter().flatten().copied()
    }

    /// The process and all below it.
    fn below(&self, process: &'a Process) -> Vec<&'a Process> {
        let mut found = vec![process];
        let mut next = 0;
        while let Some(process) = found.get(next) {
            found.extend(self.children(process));
            next += 1;
        }
        found
    }

    /// The topmost programs that catch the signal. What they started is theirs to end.
    fn savers(&self, open: &impl Fn(&Process) -> bool) -> Vec<Process> {
        let catches = |process: &Process| has(process.caught, self.signal);
        let is_saver = |process: &Process| catches(process) && !is_helper(process);
        // A running shell without children may be a new command that has its parent's handlers.
        let has_started = |it: &Process| it.state != 'R' || self.children.contains_key(&it.pid);
        let has_trap = |it: &Process| is_shell(it) && catches(it) && open(it) && has_started(it);
        // Programs in the foreground of a shell: it waits for them, whatever it catches itself.
        let mut busy: BTreeSet<i32> = BTreeSet::new();
        for saver in self.by_pid.values().filter(|p| is_saver(p) || has_trap(p)) {
            let mut child: &Process = saver;
            while let Some(parent) = self.by_pid.get(&child.parent) {
                if is_background(child, parent) || !busy.insert(parent.pid) {
                    break;
                }
                child = parent;
            }
        }
        let mut found = Vec::new();
        let mut queue = self.roots.clone();
        while let Some(process) = queue.pop() {
            if is(process, &[Shell]) && catches(process) {
                let children = self.children(process);
                let waited = children.filter(|child| !is_background(child, process));
                if busy.contains(&process.pid) {
                    queue.extend(waited);
                } else if open(process) {
                    // Its trap runs when what it waits for has ended, and sees to what is in the
                    // background.
                    found.push(process);
                    found.extend(waited.flat_map(|child| self.below(child)));
                }
            } else if is_saver(process) {
                found.extend(open(process).then_some(process));
            } else {
                queue.extend(self.children(process));
            }
        }
        found.into_iter().copied().collect()
    }

    /// Launchers and their daemons that end by themselves once all their processes have, here and
    /// on other nodes.
    fn kept(&self) -> BTreeSet<i32> {
        let mut kept = BTreeSet::new();
        let mut seen = BTreeSet::new();
        // From the top, so that a launcher is known before its descendants.
        let mut queue: Vec<(&Process, Option<i32>)> =
            self.roots.iter().map(|root| (*root, None)).collect();
        while let Some((process, launcher)) = queue.pop() {
            if is(process, &[Daemon]) {
                // What reaches another node for a script alone may end with that.
                if launcher.is_some() || process.name.as_str() != super::protocol::CALL_NAME {
                    kept.insert(process.pid);
                }
                // Several launchers may stand above each other.
                let mut above = launcher.and_then(|pid| self.by_pid.get(&pid));
                while let Some(process) = above.filter(|process| seen.insert(process.pid)) {
                    if is(process, RELAYS) {
                        kept.insert(process.pid);
                    }
                    above = self.by_pid.get(&process.parent);
                }
            }
            let launcher = if is(process, RELAYS) {
                Some(process.pid)
            } else {
                launcher
            };
            queue.extend(self.children(process).map(|child| (child, launcher)));
        }
        kept
    }
}

fn is(process: &Process, kinds: &[Program]) -> bool {
    Program::of(process.name.as_str()).is_some_and(|kind| kinds.contains(&kind))
}

pub(super) fn has(signals: u32, signal: Signal) -> bool {
    signals & (1 << (signal as u32 - 1)) != 0
}

/// Whether it catches the signal for another purpose than to finish its work.
fn is_helper(process: &Process) -> bool {
    is(process, &[Mpirun, Srun, Wrapper, Torchrun, Daemon, Shell]) || is_data_loader(process)
}

/// A worker of PyTorch's `DataLoader` says by its handlers why it died; without them its trainer
/// would not know. Asked first it would only fail a trainer that does not catch the signal.
fn is_data_loader(process: &Process) -> bool {
    let caught = |signal| has(process.caught, signal);
    let says_why = caught(Signal::SIGBUS) && caught(Signal::SIGSEGV) && caught(Signal::SIGFPE);
    process.name.as_str() == "pt_data_worker"
        || says_why && !caught(Signal::SIGABRT) && !caught(Signal::SIGILL)
}

/// Whether a shell started the process with `&`, so that it ignores SIGINT and SIGQUIT. Unknowable
/// if the shell is itself in the background.
fn is_background(child: &Process, parent: &Process) -> bool {
    is(parent, &[Shell])
        && has(child.ignored, Signal::SIGQUIT)
        // Bash always ignores SIGQUIT.
        && (!is_shell(child) || has(child.ignored, Signal::SIGINT))
        && !has(parent.ignored, Signal::SIGINT)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERM: u32 = 1 << 14;
    const LOADER: u32 = TERM | 1 << 6 | 1 << 7 | 1 << 10;
    const BACKGROUND: u32 = 1 << 1 | 1 << 2;

    /// A tree as text, one process a line: depth by two spaces each, then the name; `*` catches
    /// SIGTERM, `%` is a data loader, `&` is in the background. Pids count from 10.
    fn tree(text: &str) -> Vec<Process> {
        let mut path: Vec<(usize, i32)> = Vec::new();
        let mut found = Vec::new();
        for (pid, line) in (10..).zip(text.lines().filter(|line| !line.trim().is_empty())) {
            let depth = line.len() - line.trim_start().len();
            path.retain(|(above, _)| *above < depth);
            let word = line.trim();
            let name = word.trim_end_matches(['*', '%', '&']);
            let marks = &word[name.len()..];
            found.push(Process {
                pid,
                state: 'S',
                parent: path.last().map_or(1, |(_, pid)| *pid),
                session: 1,
                start: 0,
                ticks: 0,
                child_ticks: 0,
                name: Name::new(name),
                ignored: if marks.contains('&') { BACKGROUND } else { 0 },
                caught: match marks {
                    marks if marks.contains('*') => TERM,
                    marks if marks.contains('%') => LOADER,
                    _ => 0,
                },
            });
            path.push((depth, pid));
        }
        found
    }

    /// The rounds of a stop in which each signalled process exits, and a filter exits with its last
    /// writer.
    fn turns(text: &str) -> Vec<Vec<String>> {
        let mut task = tree(text);
        let mut asked = BTreeSet::new();
        let mut turns = Vec::new();
        loop {
            let turn = next(
                &task,
                Signal::SIGTERM,
                |p| !asked.contains(&p.pid),
                |_| true,
            );
            if turn.is_empty() {
                return turns;
            }
            let mut names: Vec<String> = turn.iter().map(|p| p.name.as_str().to_owned()).collect();
            names.sort();
            turns.push(names);
            asked.extend(turn.iter().map(|p| p.pid));
            task.retain(|p| !asked.contains(&p.pid));
            let living: BTreeSet<i32> = task.iter().map(|p| p.pid).collect();
            for process in &mut task {
                if !living.contains(&process.parent) {
                    process.parent = 1;
                }
            }
        }
    }

    #[test]
    fn the_process_that_saves_is_signalled_first_and_keeps_its_workers() {
        let cases: [(&str, &str, &[&[&str]]); 15] = [
            (
                "nobody catches it",
                "bash\n  python\n    python",
                &[&["bash", "python", "python"]],
            ),
            (
                "data loaders end with their trainer",
                "bash\n  python*\n    python%\n    python%",
                &[&["python"], &["bash", "python", "python"]],
            ),
            (
                "data loaders of a trainer that does not catch it are nobody to ask",
                "python\n  python%",
                &[&["python", "python"]],
            ),
            (
                "a log through tee",
                "bash\n  python*\n  tee",
                &[&["python"], &["bash"]],
            ),
            (
                "tee is left its last lines",
                "bash\n  sleep\n  tee",
                &[&["bash", "sleep"]],
            ),
            (
                "the workers of torchrun come before it",
                "bash\n  torchrun*\n    python*\n      python%\n    python*",
                &[&["python", "python"], &["bash", "python", "torchrun"]],
            ),
            (
                "mpirun and its daemons end with their ranks",
                "bash\n  mpirun.openmpi*\n    trainyard-run\n    bash\n      python*\n    bash\n      python*",
                &[&["python", "python"], &["bash", "bash", "bash"]],
            ),
            (
                "a trap does not stop mpirun while the ranks of other nodes save",
                "bash*\n  mpirun*\n    trainyard-run\n    python*",
                &[&["python"], &["bash"]],
            ),
            (
                "the ranks of another node",
                "orted*\n  bash\n    python*",
                &[&["python"], &["bash"]],
            ),
            (
                "mpirun of one node without daemons",
                "mpirun*\n  a.out\n  a.out",
                &[&["a.out", "a.out", "mpirun"]],
            ),
            (
                "a wrapper that tells all",
                "timeout*\n  python*\n    python%",
                &[&["python"], &["python", "timeout"]],
            ),
            (
                "a trap waits for what is in the foreground",
                "bash*\n  sleep",
                &[&["bash", "sleep"]],
            ),
            (
                "a trap after a program that saves",
                "bash*\n  python*",
                &[&["python"], &["bash"]],
            ),
            (
                "a trap that hands it on",
                "bash*\n  python*&\n    python%",
                &[&["bash"], &["python"], &["python"]],
            ),
            (
                "two programs, one beside the other",
                "bash\n  tensorboard*&\n  python*",
                &[&["python", "tensorboard"], &["bash"]],
            ),
        ];
        for (what, text, expected) in cases {
            assert_eq!(turns(text), expected, "{what}");
        }
    }

    #[test]
    fn torchrun_under_the_name_of_python_waits_for_its_workers() {
        let task = name_torchrun(tree("python3*\n  python3*\n  python3*"), Some(10));
        let pids = |all: &[Process]| all.iter().map(|it| it.pid).collect::<BTreeSet<_>>();
        let turn = next(&task, Signal::SIGTERM, |_| true, |_| true);
        assert_eq!(pids(&turn), [11, 12].into());
        assert_eq!(pids(&torchruns_above(&task, &turn)), [10].into());
        assert_eq!(torchruns_above(&task, &task), []);
        assert!(!heeds(&task[0], Signal::SIGTERM));
    }

    #[test]
    fn all_shells_wait_except_those_of_ranks_without_a_trap() {
        let cases: [(&str, &[i32]); 4] = [
            ("bash\n  timeout*\n    sh\n      python*", &[10, 12]),
            ("bash\n  mpirun*\n    bash\n      python*", &[10]),
            ("torchrun*\n  bash*\n    bash\n      python*", &[11]),
            ("bash\n  python", &[]),
        ];
        for (text, expected) in cases {
            let task = tree(text);
            let turn = next(&task, Signal::SIGTERM, |_| true, |_| true);
            let shells = shells_above(&task, &turn, Signal::SIGTERM);
            let pids: Vec<i32> = shells.iter().map(|it| it.pid).collect();
            assert_eq!(pids, expected, "{text}");
        }
    }

    #[test]
    fn a_process_that_starts_during_a_stop_gets_no_round_of_its_own() {
        let task = tree("bash\n  python*");
        let pids = |turn: Vec<Process>| turn.iter().map(|p| p.pid).collect::<Vec<_>>();
        assert_eq!(pids(next(&task, Signal::SIGTERM, |_| true, |_| true)), [11]);
        assert_eq!(
            pids(next(&task, Signal::SIGTERM, |p| p.pid != 11, |_| true)),
            [10, 11]
        );
    }
}
