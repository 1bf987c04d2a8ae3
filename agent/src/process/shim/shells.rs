//! What a graceful stop needs to know about the shells of a task.

use nix::unistd::{Pid, getpgid};

use super::stop;
use crate::os::processes::Process;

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
