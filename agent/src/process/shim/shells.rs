//! Inspects the shells of a task for a graceful stop, and holds open the pipes that they read.

use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use nix::libc::{S_IWUSR, STDERR_FILENO, STDIN_FILENO, STDOUT_FILENO};
use nix::unistd::{Pid, getpgid, getpid};

use super::stop;
use crate::os::processes::{Process, descendants};
use crate::os::sys;

const OUTPUTS: [RawFd; 2] = [STDOUT_FILENO, STDERR_FILENO];

/// Gives each shell script the name of a shell. Started by its path, it has the name of its file.
pub(super) fn name_scripts(mut task: Vec<Process>) -> Vec<Process> {
    for process in &mut task {
        let path = std::fs::read_link(format!("/proc/{}/exe", process.pid)).unwrap_or_default();
        let program = path.file_name().unwrap_or_default().to_string_lossy();
        stop::name_script(process, program.trim_end_matches(" (deleted)"));
    }
    task
}

/// Whether suspending this shell affects no other process. It must be waiting for a child's exit,
/// not for its output, and its parent must not use job control.
pub(super) fn can_suspend(shell: &Process, task: &[Process]) -> bool {
    let wait = std::fs::read_to_string(format!("/proc/{}/wchan", shell.pid));
    let group = |pid| getpgid(Some(Pid::from_raw(pid)));
    let is_job = group(shell.pid) != group(shell.parent)
        && (task.iter()).any(|it| it.pid == shell.parent && stop::is_shell(it));
    wait.is_ok_and(|function| function.starts_with("do_wait")) && !is_job
}

/// Write ends of the pipes through which this shell reads the output of its children, as with
/// `$(...)`. While they are open, the shell keeps reading and does not run its next command.
pub(super) fn hold_inputs(shell: &Process, task: &[Process]) -> impl Iterator<Item = OwnedFd> {
    let inputs = input_pipes(shell.pid);
    let children = task.iter().filter(|it| it.parent == shell.pid);
    let outputs = children.flat_map(|it| OUTPUTS.map(|output| (it.pid, output)));
    outputs.filter_map(move |(pid, output)| {
        let pipe = pipe_of(pid, output).filter(|it| inputs.contains(it))?;
        let copy = sys::copy_descriptor(pid, output).ok()?;
        // The child may have replaced its descriptor meanwhile.
        (pipe_of(getpid().as_raw(), copy.as_raw_fd())? == pipe).then_some(copy)
    })
}

/// The processes that a program of this shell has left behind, and that still write to a pipe of
/// its current command. The shell waits for the end of that pipe before it runs its trap.
pub(super) fn leftover_writers(shell: &Process, task: &[Process]) -> Vec<Process> {
    let below = descendants(task, shell.pid, None);
    let mut pipes = input_pipes(shell.pid);
    pipes.extend(below.iter().filter_map(|it| pipe_of(it.pid, STDIN_FILENO)));
    let own = [STDIN_FILENO, STDOUT_FILENO, STDERR_FILENO].map(|it| pipe_of(shell.pid, it));
    pipes.retain(|pipe| !own.iter().flatten().any(|it| it == pipe));
    let is_outside = |it: &&Process| it.pid != shell.pid && below.iter().all(|b| b.pid != it.pid);
    let writes = |it: &&Process| {
        let mut outputs = OUTPUTS.into_iter().filter_map(|fd| pipe_of(it.pid, fd));
        !pipes.is_empty() && outputs.any(|pipe| pipes.contains(&pipe))
    };
    task.iter()
        .filter(is_outside)
        .filter(writes)
        .copied()
        .collect()
}

/// Names of the pipes that a process has opened for reading.
fn input_pipes(pid: i32) -> Vec<PathBuf> {
    let links = std::fs::read_dir(format!("/proc/{pid}/fd"));
    // The permissions of such a link show how its descriptor was opened.
    (links.into_iter().flatten().flatten())
        .filter(|link| link.metadata().is_ok_and(|it| it.mode() & S_IWUSR == 0))
        .filter_map(|link| pipe_of(pid, link.file_name().to_str()?.parse().ok()?))
        .collect()
}

/// The name of a descriptor's pipe. Following the link could wait for a file system that hangs.
fn pipe_of(pid: i32, descriptor: RawFd) -> Option<PathBuf> {
    let target = std::fs::read_link(format!("/proc/{pid}/fd/{descriptor}")).ok()?;
    target.to_str()?.starts_with("pipe:[").then_some(target)
}
