//! Refuses the start while a task runs that an agent from before release 0.2.0 started.
//!
//! This agent lays out the paths of an attempt differently, so it could not serve such a task. It
//! does take over the attempts whose tasks have ended: see
//! [`Progress::is_outdated`](crate::attempt::record::Progress::is_outdated).

use std::collections::BTreeSet;

use super::error::DaemonError;
use crate::attempt::record::Found;
use crate::attempt::runner::mounts::TASK_PREFIX;
use crate::os::processes;
use crate::process::shim::{self, Supervised};

/// Only reads the disk.
pub(super) fn check(attempts: &[Found], boot_id: &str) -> Result<(), DaemonError> {
    let jobs: BTreeSet<&str> = attempts
        .iter()
        .filter(|found| found.progress.is_outdated && has_running_task(found, boot_id))
        .map(|found| found.assignment.job.as_str())
        .collect();
    if jobs.is_empty() {
        return Ok(());
    }
    Err(DaemonError::OutdatedTasks(Vec::from_iter(jobs).join(", ")))
}

/// Mount commands and the background processes of finished tasks do not count: they run until an
/// agent cleans up.
fn has_running_task(found: &Found, boot_id: &str) -> bool {
    let tasks = found.dir.join("tasks");
    let is_running = |task: &Supervised| {
        task.boot_id == boot_id
            && processes::is_alive(task.shim, task.shim_start)
            && !task.name.starts_with(TASK_PREFIX)
            && shim::read_result(&tasks.join(&task.name)).is_none()
    };
    shim::supervised(&tasks).iter().any(is_running)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::json;
    use trainyard_proto::v1::Assignment;

    use super::*;
    use crate::attempt::record::Progress;

    const BOOT: &str = "this boot";

    /// An attempt of the job `name`, whose only task has this process as its shim.
    fn attempt(root: &tempfile::TempDir, name: &str, task: &str, is_alive: bool) -> Found {
        let dir = root.path().join(name);
        let task = dir.join("tasks").join(task);
        let own = processes::get(std::process::id().cast_signed()).unwrap();
        let start = own.start + u64::from(!is_alive);
        let pid = json!({"shim_pid": own.pid, "shim_start": start, "boot_id": BOOT, "uid": 0});
        fs::create_dir_all(&task).unwrap();
        fs::write(task.join("pid"), pid.to_string()).unwrap();
        Found {
            dir,
            assignment: Assignment {
                job: name.to_owned(),
                ..Assignment::default()
            },
            progress: Progress {
                is_outdated: true,
                ..Progress::default()
            },
        }
    }

    #[test]
    fn the_refusal_names_the_jobs_whose_outdated_tasks_run() {
        let root = tempfile::tempdir().unwrap();
        let mut current = attempt(&root, "current", "main", true);
        current.progress.is_outdated = false;
        let attempts = [
            attempt(&root, "training", "main", true),
            attempt(&root, "preparing", "job_prep", true),
            attempt(&root, "ended", "main", false),
            current,
        ];
        let refusal = check(&attempts, BOOT).unwrap_err().to_string();
        assert!(refusal.contains(" preparing, training;"), "{refusal}");
        assert!(check(&attempts[2..], BOOT).is_ok());
        assert!(check(&attempts, "the next boot").is_ok());
    }

    #[test]
    fn a_mount_command_does_not_prevent_the_start() {
        let root = tempfile::tempdir().unwrap();
        assert!(check(&[attempt(&root, "job", "mount-0", true)], BOOT).is_ok());
    }
}
