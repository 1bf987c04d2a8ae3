//! Notices a running task that has loaded MPICH in a step without an MPI server, where it takes
//! itself for the only rank.
//!
//! `shared::job::mpi_program` examines the command, and so covers short programs. This covers MPI
//! that is loaded indirectly. Many programs that never use Open MPI are linked to it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::process::Command;
use trainyard_runtime::daemon::program::{self, Keep};
use trainyard_shared::job::programs::assigns_ranks;

use crate::os::processes::{self, descendants};
use crate::process::shim;

/// The names of MPICH's library and of those with its ABI, such as Intel MPI.
const LIBRARY: &str = r"/libmpi(ch)?\.so\.12";
/// Seconds before each check.
const PAUSES: [u64; 4] = [2, 8, 50, 240];
const PROCESSES_MAX: usize = 64;
const READ_TIME: Duration = Duration::from_secs(3);

/// Whether the task with this name loads the library in its first minutes.
pub(super) async fn loads_mpich(tasks: PathBuf, name: String) -> bool {
    for seconds in PAUSES {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        let (tasks, name) = (tasks.clone(), name.clone());
        let Ok(Some(files)) = tokio::task::spawn_blocking(move || memory_maps(&tasks, &name)).await
        else {
            return false;
        };
        // Reading the memory map of a process that is stuck in the kernel can hang.
        let mut grep = Command::new("grep");
        grep.env_clear()
            .env("PATH", "/usr/bin:/bin")
            .current_dir("/");
        grep.args(["-lsE", LIBRARY]).args(files);
        let found = program::run(&mut grep, READ_TIME, Keep::First(64)).await;
        if found.is_ok_and(|found| !found.stdout.is_empty()) {
            return true;
        }
    }
    false
}

/// `None` if the task has exited, or has its own launcher. Blocks.
fn memory_maps(tasks: &Path, name: &str) -> Option<Vec<String>> {
    let task = shim::supervised(tasks)
        .into_iter()
        .find(|task| task.name == name)?;
    let all = descendants(&processes::all(), task.shim, None);
    let has_launcher = all
        .iter()
        .any(|process| assigns_ranks(process.name.as_str()));
    let files = all
        .iter()
        .take(PROCESSES_MAX)
        .map(|process| format!("/proc/{}/maps", process.pid));
    (!has_launcher).then(|| files.collect())
}
