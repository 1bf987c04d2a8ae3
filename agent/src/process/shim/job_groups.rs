//! Puts the processes that write a task's output into the cgroups of its job, so that what they use and write counts against its limits.
//!
//! They must outlive the task to write its last output. With cgroup v2 they therefore get a group beside the task's, which is not killed
//! with it.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::protocol::TaskSpec;
use crate::isolation::paths::UserPath;

/// Moves this process, which must have one thread, into the job's groups. They must exist.
pub(super) fn join(spec: &TaskSpec) -> io::Result<()> {
    let enter = |members: PathBuf| {
        fs::write(&members, "0").map_err(|error| UserPath::from(&members).error(error))
    };
    for bound in spec.bounds.iter().filter(|bound| bound.joined) {
        enter(bound.group.join("tasks"))?;
    }
    let has_unified = spec.bounds.iter().any(|bound| !bound.joined);
    if let Some(group) = spec.group.as_deref().filter(|_| has_unified).map(beside) {
        fs::create_dir_all(&group)?;
        enter(group.join("cgroup.procs"))?;
    }
    Ok(())
}

/// Removes the group of a task and the one beside it. The kernel removes empty ones only.
pub(super) fn remove(task_group: &Path) {
    let _ = fs::remove_dir(task_group);
    let _ = fs::remove_dir(beside(task_group));
}

fn beside(task_group: &Path) -> PathBuf {
    let mut path = task_group.as_os_str().to_owned();
    path.push(".output");
    path.into()
}
