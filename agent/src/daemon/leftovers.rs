//! Removes the processes, containers and mounts that no running attempt accounts for, after a power
//! cut or when a record is damaged.
//!
//! Runs once, before the first session. It touches only what the agent recorded before creating it:
//! an attempt's state directory names its tasks, scratch directory and container, and
//! [`crate::storage::volumes::MountRecord`] names the mounts. Anything else in the data directory
//! is left in place and named in a warning.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tracing::warn;

use super::data_dir;
use crate::attempt::record::{Found, Scan};
use crate::attempt::runner::container::name_of as container_name;
use crate::container::steps;
use crate::layout::{AttemptKey, attempt_of, cluster_volumes};
use crate::node::host::Host;
use crate::node::{hooks, setup};
use crate::process::shim::{self, Adopted};
use crate::storage::trash::Bin;
use crate::storage::{volumes, workdir};

/// Longest wait for one killed task.
const KILL_MAX: Duration = Duration::from_secs(10);
/// Most things of others that a warning names.
const NAMED_MAX: usize = 10;

/// Stops and removes an attempt whose record is damaged. The record is removed last, so that the
/// next agent continues after a crash.
pub async fn discard(host: &Host, dir: &Path, scan: &Scan) {
    let name = dir.file_name().and_then(|name| name.to_str());
    let Some((uid, attempt)) = name.and_then(attempt_of) else {
        return;
    };
    if let Ok(tasks) = std::fs::read_dir(dir.join("tasks")) {
        for task in tasks.flatten() {
            if !kill(&task.path()).await {
                return;
            }
        }
    }
    let scratch = host.dirs.scratch_dir(uid, attempt);
    // A job that continues this one has started only after this attempt was cleaned up.
    let others = scan.found.iter().filter(|it| it.assignment.uid != uid);
    if used_scratches(host, others).contains(&scratch) {
        return remove(host, dir).await;
    }
    if let (Some(runtime), true) = (&host.containers, host.dirs.containers().exists()) {
        let name = container_name(&host.node, &scratch);
        if let Err(error) = runtime.remove(&name).await {
            warn!(name, %error, "cannot remove a leftover container");
        }
        for (error, _) in steps::remove_all(runtime, &name, dir).await {
            warn!(name, %error, "cannot remove the leftover container of a step");
        }
    }
    for target in host.mounted.targets() {
        if target.starts_with(&scratch) {
            unmount(host, &target).await;
        }
    }
    host.unlink_temp(uid, attempt);
    if let Err(error) = workdir::remove_private_dirs(&host.helper, &host.trash, dir).await {
        warn!(dir = %dir.display(), %error, "cannot remove the attempt's /dev/shm or /tmp");
    }
    let uid = uid.to_owned();
    hooks::abandon(host, &AttemptKey { uid, attempt });
    remove(host, &scratch).await;
    remove(host, dir).await;
}

/// Ends and removes a set-up whose record is damaged.
pub async fn discard_setup(host: &Host) {
    for task in setup::tasks(&host.dirs.setup()) {
        kill(&task).await;
    }
    setup::remove(host).await;
}

/// Kills the task of a directory, if it runs. Returns whether it is gone.
async fn kill(task: &Path) -> bool {
    if let Ok(Adopted::Running(mut handle)) = shim::adopt(task).await {
        handle.kill();
        if tokio::time::timeout(KILL_MAX, handle.wait()).await.is_err() {
            warn!(task = %task.display(), "a leftover task does not exit");
            return false;
        }
    }
    true
}

/// The scratch directories of unfinished attempts, and those that have files. Several attempts have
/// the same one if a job continues another.
fn used_scratches<'a>(host: &Host, found: impl Iterator<Item = &'a Found>) -> BTreeSet<PathBuf> {
    let used = found.filter(|found| !found.is_cleaned() || found.progress.left.is_some());
    used.map(|found| host.dirs.scratch_of(&found.assignment))
        .collect()
}

/// Removes containers, mounts and scratch directories of the agent's that belong to no attempt and
/// to no set-up.
pub async fn sweep(host: &Host, scan: &Scan, set_up: Option<&setup::record::Record>) {
    let mut in_use: BTreeSet<PathBuf> = BTreeSet::new();
    let mut containers: BTreeSet<String> = BTreeSet::new();
    let damaged = scan.unreadable.iter();
    let damaged = damaged.filter_map(|(dir, _)| attempt_of(dir.file_name()?.to_str()?));
    let mut scratches: BTreeSet<PathBuf> = damaged
        .map(|(uid, attempt)| host.dirs.scratch_dir(uid, attempt))
        .collect();
    let with_files = used_scratches(host, scan.found.iter());
    for found in &scan.found {
        let scratch = host.dirs.scratch_of(&found.assignment);
        scratches.insert(scratch.clone());
        if found.is_cleaned() {
            if !with_files.contains(&scratch) {
                // A foreign mount prevented its removal earlier.
                remove(host, &scratch).await;
            }
            continue;
        }
        containers.insert(container_name(&host.node, &scratch));
        in_use.insert(scratch);
        let assignment = &found.assignment;
        let volumes = cluster_volumes(&host.dirs, &assignment.cluster, &assignment.cluster_volumes);
        let mounts = volumes.map(|(_, mounts)| mounts).unwrap_or_default();
        in_use.extend(mounts.into_iter().map(|mount| mount.target));
    }
    if let Some(record) = set_up {
        let mounts = setup::mounts(host, record);
        in_use.extend(mounts.into_iter().map(|mount| mount.target));
    }
    // Before the mounts, which they may use.
    if let Some(runtime) = &host.containers {
        let left = runtime.left().await.unwrap_or_else(|error| {
            warn!(%error, "cannot list the containers of earlier attempts");
            Vec::new()
        });
        let is_unused = |name: &&String| !containers.contains(steps::attempt_of(name));
        for name in left.iter().filter(is_unused) {
            warn!(name, "removing a container that no attempt uses");
            if let Err(error) = runtime.remove(name).await {
                warn!(name, %error, "cannot remove a leftover container");
            }
        }
    }
    for target in host.mounted.targets() {
        if !in_use.iter().any(|path| target.starts_with(path)) {
            warn!(target = %target.display(), "unmounting a volume that no attempt uses");
            unmount(host, &target).await;
        }
    }
    let mut foreign = scan.foreign.clone();
    foreign.retain(|path| !path.file_name().is_some_and(data_dir::is_of_file_system));
    let jobs = data_dir::entries(&host.dirs.jobs()).unwrap_or_default();
    let jobs = jobs.into_iter().map(|name| host.dirs.jobs().join(name));
    foreign.extend(jobs.filter(|path| !scratches.contains(path)));
    foreign.retain(|path| {
        let bin = Bin::at(path);
        bin.map(|bin| host.trash.empty(&host.helper, bin)).is_none()
    });
    if !foreign.is_empty() {
        let named = foreign.iter().take(NAMED_MAX);
        let named: Vec<String> = named.map(|path| path.display().to_string()).collect();
        warn!(
            count = foreign.len(),
            "the data directory contains entries that this agent did not create and will not remove: {}",
            named.join(", ")
        );
    }
}

async fn unmount(host: &Host, target: &Path) {
    match volumes::unmount(&host.helper, &host.mounted, target, None).await {
        Ok(volumes::Unmounted::Kept(other)) => {
            warn!(target = %target.display(), other = %other.display(), "not unmounted, because it is still in use");
        }
        Ok(_) => {}
        Err(error) => warn!(target = %target.display(), %error, "cannot remove a leftover mount"),
    }
}

async fn remove(host: &Host, dir: &Path) {
    match workdir::remove(&host.helper, dir, None).await {
        Ok(left) if left.is_empty() => {}
        Ok(left) => {
            warn!(dir = %dir.display(), mounted = ?left, "not removed, because it contains a mount that the agent did not create")
        }
        Err(error) => warn!(dir = %dir.display(), %error, "cannot be removed"),
    }
}
