//! Finds the attempt that a process belongs to. The uid is not enough, because jobs of different
//! users can share an account.

use std::fs;
use std::io;
use std::path::Path;

use trainyard_runtime::proc;

use crate::layout::{self, AttemptKey, Dirs};
use crate::os::{clock, processes};
use crate::process::shim::{self, Supervised};

/// Most ancestors of a process that are followed.
const DEPTH_MAX: usize = 4_096;

/// The attempt that has this process below one of its shims, or in the cgroup of one of its tasks.
/// Blocks.
///
/// # Errors
/// The process has exited.
pub(super) fn attempt_of(dirs: &Dirs, uid: u32, pid: i32) -> io::Result<Option<AttemptKey>> {
    let attempts = fs::read_dir(dirs.attempts())?.flatten();
    let attempts: Vec<_> = attempts.collect();
    if attempts.is_empty() {
        return Ok(None);
    }
    let cgroups = proc::text(format_args!("{pid}/cgroup"))?;
    let cgroup = proc::field(&cgroups, "0::/");
    let parent = |pid: &i32| {
        processes::get(*pid)
            .map(|it| it.parent)
            .filter(|it| *it > 0)
    };
    let ancestors = std::iter::successors(Some(pid), parent).take(DEPTH_MAX);
    let ancestors: Vec<i32> = ancestors.collect();
    // Last, because the number may by now be that of another user's process.
    let status = proc::text(format_args!("{pid}/status"))?;
    let uids = proc::field(&status, "Uid:");
    if uids.and_then(|uids| uids.split_whitespace().nth(1)?.parse().ok()) != Some(uid) {
        return Err(io::ErrorKind::NotFound.into());
    }
    let has_process = |task: &Supervised| {
        let group = task.group.as_deref().zip(cgroup);
        is_below(task, &ancestors) || group.is_some_and(|(group, own)| contains(group, own))
    };
    Ok(attempts.iter().find_map(|entry| {
        let name = entry.file_name();
        let (uid, attempt) = layout::attempt_of(name.to_str()?)?;
        let tasks = shim::supervised(&entry.path().join("tasks"));
        tasks
            .iter()
            .any(has_process)
            .then(|| AttemptKey::new(uid, attempt))
    }))
}

/// Whether the task's shim is one of these processes, and not a later process with the same PID.
fn is_below(task: &Supervised, ancestors: &[i32]) -> bool {
    ancestors.contains(&task.shim)
        && processes::is_alive(task.shim, task.shim_start)
        && task.boot_id == clock::boot_id()
}

/// Whether the cgroup `own`, relative to the root of the hierarchy, is the directory `group` or
/// lies below it. Users can name the cgroups that are delegated to them, so the whole path must
/// match.
fn contains(group: &Path, own: &str) -> bool {
    let mut roots = group.ancestors().skip(1);
    let root = roots.find(|dir| !dir.with_file_name("cgroup.procs").exists());
    root.is_some_and(|root| root.join(own).starts_with(group))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_with_the_pid_of_a_dead_shim_is_not_the_tasks() {
        let own = processes::get(nix::unistd::getpid().as_raw()).unwrap();
        let task = |shim_start, boot_id| Supervised {
            name: "main".into(),
            shim: own.pid,
            shim_start,
            boot_id,
            group: None,
            bounds: Vec::new(),
        };
        assert!(is_below(&task(own.start, clock::boot_id()), &[own.pid]));
        assert!(!is_below(&task(own.start, clock::boot_id()), &[own.parent]));
        assert!(!is_below(
            &task(own.start + 1, clock::boot_id()),
            &[own.pid]
        ));
        assert!(!is_below(&task(own.start, "earlier".into()), &[own.pid]));
    }

    #[test]
    fn a_cgroup_with_the_same_name_elsewhere_is_not_the_tasks() {
        let dir = tempfile::tempdir().unwrap();
        let group = dir.path().join("root/agent/tasks/n.1");
        fs::create_dir_all(&group).unwrap();
        for level in group.ancestors().take(4) {
            fs::write(level.join("cgroup.procs"), "").unwrap();
        }
        assert!(contains(&group, "agent/tasks/n.1"));
        assert!(contains(&group, "agent/tasks/n.1/own"));
        for other in [
            "",
            "agent/tasks",
            "agent/tasks/n.10",
            "user/agent/tasks/n.1",
        ] {
            assert!(!contains(&group, other), "{other}");
        }
    }
}
