//! What a graceful stop needs to know about the shells of a task.

use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::libc::{S_IWUSR, STDERR_FILENO, STDOUT_FILENO};
use nix::unistd::{Pid, getpgid};

use super::stop;
use crate::os::processes::Process;
use crate::os::sys;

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
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", shell.pid));
    // The permissions of such a link show how its descriptor was opened.
    let inputs: Vec<PathBuf> = (descriptors.into_iter().flatten().flatten())
        .filter(|link| link.metadata().is_ok_and(|it| it.mode() & S_IWUSR == 0))
        .filter_map(|link| pipe_of(link.path()))
        .collect();
    let children = task.iter().filter(|it| it.parent == shell.pid);
    let outputs = children.flat_map(|it| [(it.pid, STDOUT_FILENO), (it.pid, STDERR_FILENO)]);
    outputs.filter_map(move |(pid, output)| {
        let pipe = pipe_of(format!("/proc/{pid}/fd/{output}")).filter(|it| inputs.contains(it))?;
        let copy = sys::copy_descriptor(pid, output).ok()?;
        // The child may have replaced its descriptor meanwhile.
        (pipe_of(format!("/proc/self/fd/{}", copy.as_raw_fd()))? == pipe).then_some(copy)
    })
}

/// The name of a descriptor's pipe. Following the link could wait for a file system that hangs.
fn pipe_of(link: impl AsRef<Path>) -> Option<PathBuf> {
    let target = std::fs::read_link(link).ok()?;
    target.to_str()?.starts_with("pipe:[").then_some(target)
}
