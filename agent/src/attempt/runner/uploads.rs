//! Fails an attempt whose files do not reach their object store.
//!
//! The node reports a write cache from the mount until the last upload, and the schedulers let no
//! attempt succeed with one. They also say how long to wait during an outage. Files that cannot be
//! uploaded are moved to the job's scratch directory, which the node keeps.

use std::path::PathBuf;
use std::time::Duration;

use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::remote_storage::without_options;

use super::Runner;
use crate::attempt::goal::Goal;
use crate::attempt::interrupt::Step;
use crate::attempt::problem::Problem;
use crate::layout::Layout;
use crate::storage::volumes::remote::{Daemon, uploads};
use crate::storage::workdir;

/// The wait for a store that does not respond, if the schedulers name none.
const SHORTEST_WAIT: Duration = Duration::from_secs(15);

impl Runner {
    /// The mount points and daemons of the attempt's object stores. They come from the record,
    /// because a binding may have changed.
    pub(super) fn buckets(&self) -> Vec<(PathBuf, Daemon)> {
        let Some(layout) = &self.layout else {
            return Vec::new();
        };
        let is_used = |target: &PathBuf| {
            target.starts_with(&layout.job_root)
                || !self.progress.private.mounts && target.starts_with(&layout.mount_root)
        };
        let targets = self.host.mounted.targets().into_iter().filter(is_used);
        let mounts = targets.map(|target| (target.clone(), self.host.mounted.daemon(&target)));
        mounts.filter(|(_, daemon)| daemon.is_bucket()).collect()
    }

    /// Stops a job that has ignored the error of an upload.
    pub(super) fn check_uploads(&self) -> Step<()> {
        self.failed_upload()
            .map_or(Ok(()), |problem| Err(problem.into()))
    }

    pub(super) fn failed_upload(&self) -> Option<Problem> {
        let why = self
            .buckets()
            .iter()
            .find_map(|(_, daemon)| daemon.files().failure())?;
        Some(Problem::upload(&self.assignment, &why))
    }

    /// Adds the reason for which a store has refused a request, which programs cannot see.
    pub(super) fn add_refusal(&self, problem: &mut Problem) {
        let message = &mut problem.error.message;
        let refusal = self
            .buckets()
            .iter()
            .find_map(|(_, daemon)| daemon.files().refusal());
        if let Some(why) = refusal.filter(|why| !message.contains(why)) {
            message.push_str(&format!(" The object store has refused a request ({why})."));
        }
    }

    /// How long the attempt waits for an object store that does not respond.
    pub(super) fn upload_wait(&self) -> Duration {
        if !self.progress.status.has_write_cache {
            return Duration::ZERO;
        }
        wait_of(&self.goal.borrow())
    }

    pub(super) async fn finish_uploads(&mut self) {
        // A cache does not survive a power cut, so an empty one proves nothing after a reboot.
        let is_due =
            self.progress.status.has_write_cache && self.progress.boot_id == self.host.boot_id;
        let mut buckets = self.buckets();
        let Some(layout) = self
            .layout
            .clone()
            .filter(|_| is_due && !buckets.is_empty())
        else {
            return;
        };
        // Other jobs keep files open in a mount that they share.
        buckets.retain(|(target, daemon)| {
            target.starts_with(&layout.job_root)
                || daemon.files().failure().is_some()
                || !self.host.cluster_mounts.is_used_besides(target, &self.key)
        });
        let (goal, mut has_failed) = (self.goal.clone(), false);
        for (index, (_, daemon)) in buckets.iter().enumerate() {
            let url = daemon.url().unwrap_or_default();
            let url = without_options(&url);
            if let Some(files) = uploads::describe(daemon) {
                self.log
                    .line(&format!("waiting for the upload of {files} to {url}"));
            }
            let Err(why) = uploads::finish(daemon, || wait_of(&goal.borrow())).await else {
                continue;
            };
            has_failed = true;
            daemon.kill();
            let files = uploads::describe(daemon).unwrap_or("files".to_owned());
            let remedy = rescue(&layout, daemon, &format!("not-uploaded-{index}"));
            let message = format!("{files} did not reach {url}: {why}; {remedy}");
            self.log.line(&message);
            // Without an error, the schedulers queue the job again, as for a lost node.
            if !goal.borrow().fence && !daemon.has_lost_lease() {
                let error = (&Problem::upload(&self.assignment, &message).error).into();
                let errors = &mut self.progress.status.errors;
                match errors
                    .iter_mut()
                    .find(|known| known.code == ErrorCode::UploadFailed)
                {
                    Some(known) => *known = error,
                    None => errors.push(error),
                }
            }
        }
        self.progress.status.has_write_cache = has_failed;
        self.report();
    }
}

fn wait_of(goal: &Goal) -> Duration {
    if goal.fence {
        return Duration::ZERO;
    }
    Duration::from_secs(goal.assignment.upload_wait_seconds.into()).max(SHORTEST_WAIT)
}

/// Keeps the unsent files in the scratch directory, and returns how to get them.
fn rescue(layout: &Layout, daemon: &Daemon, name: &str) -> String {
    // Clients then get that directory instead of the scratch directory.
    let has_other_workdir =
        layout.output_dir(workdir::ID).is_some() || !layout.work_dir.starts_with(&layout.job_root);
    let kept = layout.job_root.join(name);
    match uploads::rescue(daemon, &kept, &layout.user.credentials) {
        Ok(()) if has_other_workdir => format!("copy them from {} on the node", kept.display()),
        Ok(()) => format!(
            "download the directory {name} with `trainyard job file get -d {}`",
            workdir::ID
        ),
        Err(error) => format!("the data could not be kept ({error}), so run the job again"),
    }
}
