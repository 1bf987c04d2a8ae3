//! Fails an attempt whose object store fails it or does not get its files, and reports conflicts.
//!
//! The node reports a write cache from the mount until the last upload, and the schedulers let no
//! attempt succeed with one. They also say how long to wait during an outage. Files that cannot be
//! uploaded are moved to the job's scratch directory, which the node keeps.

use std::path::PathBuf;
use std::time::Duration;

use trainyard_proto::v1::BatchAiError;
use trainyard_shared::job::accessors::detail;
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::remote_storage::without_options;
use trainyard_shared::text::escape;

use super::Runner;
use crate::attempt::goal::Goal;
use crate::attempt::interrupt::Step;
use crate::attempt::problem::{Problem, node_name};
use crate::layout::Layout;
use crate::storage::volumes::remote::Daemon;
use crate::storage::volumes::remote::uploads::{self, Files};
use crate::storage::workdir;

/// The wait for a store that does not respond, if the schedulers name none.
const SHORTEST_WAIT: Duration = Duration::from_secs(15);
/// How often the mounts are checked for a failure while the job runs.
const WATCH_INTERVAL: Duration = Duration::from_millis(200);
/// How many conflicts an error names.
const CONFLICTS_NAMED: usize = 3;
/// The most bytes of one message of a mount.
const MESSAGE_MAX: usize = 1_500;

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

    /// A mount that jobs share may have the conflicts and notes of earlier ones.
    pub(super) fn begin_with_buckets(&mut self) {
        for (target, daemon) in self.buckets() {
            let known = (
                daemon.files().conflicts().len(),
                daemon.files().notes().len(),
            );
            self.progress
                .known_of_buckets
                .entry(target)
                .or_insert(known);
            self.progress.status.has_write_cache = true;
        }
    }

    /// Stops a job that may have ignored an error of its store.
    pub(super) fn check_buckets(&mut self) -> Step<()> {
        self.log_bucket_notes();
        self.bucket_failure()
            .map_or(Ok(()), |problem| Err(problem.into()))
    }

    /// Returns when a mount has failed.
    pub(super) fn watch_buckets(&self) -> impl Future<Output = ()> + use<> {
        let buckets = self.buckets();
        async move {
            if buckets.is_empty() {
                return std::future::pending().await;
            }
            while !buckets
                .iter()
                .any(|(_, daemon)| daemon.files().has_failed())
            {
                tokio::time::sleep(WATCH_INTERVAL).await;
            }
        }
    }

    pub(super) fn bucket_failure(&self) -> Option<Problem> {
        if let Some(why) = self.store_error() {
            return Some(Problem::object_store(&self.assignment, &why));
        }
        let why = self
            .buckets()
            .iter()
            .find_map(|(_, daemon)| daemon.files().failure())?;
        Some(Problem::upload(&self.assignment, &why))
    }

    fn store_error(&self) -> Option<String> {
        self.buckets().iter().find_map(|(_, daemon)| {
            let why = escape::bounded(&daemon.files().store_error()?, MESSAGE_MAX);
            Some(format!("in {}, {why}", without_options(&daemon.url()?)))
        })
    }

    pub(super) fn log_bucket_notes(&mut self) {
        for (target, daemon) in self.buckets() {
            let (notes, url) = (daemon.files().notes(), daemon.url().unwrap_or_default());
            let (_, logged) = self.progress.known_of_buckets.entry(target).or_default();
            for note in notes.iter().skip(std::mem::replace(logged, notes.len())) {
                let note = escape::bounded(note, MESSAGE_MAX);
                self.log
                    .line(&format!("in {}, {note}", without_options(&url)));
            }
        }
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
        let buckets = self.buckets();
        let Some(layout) = self
            .layout
            .clone()
            .filter(|_| is_due && !buckets.is_empty())
        else {
            return;
        };
        let (goal, mut has_failed) = (self.goal.clone(), false);
        let patience = || wait_of(&goal.borrow());
        if self.lacks_logs_on_share() {
            let mut responds = true;
            for (_, daemon) in &buckets {
                responds = responds && uploads::outlast_outage(daemon, patience).await;
            }
            if responds {
                self.copy_logs_again().await;
            }
        }
        self.progress.store_error = self.store_error();
        let mut conflicts = Vec::new();
        for (index, (target, daemon)) in buckets.iter().enumerate() {
            let url = daemon.url().unwrap_or_default();
            let url = without_options(&url);
            let is_shared = !target.starts_with(&layout.job_root)
                && self.host.cluster_mounts.is_used_besides(target, &self.key);
            let files = if is_shared {
                Files::Finished
            } else {
                Files::All
            };
            if let Some(files) = uploads::describe(daemon) {
                self.log
                    .line(&format!("waiting for the upload of {files} to {url}"));
            }
            let finished = uploads::finish(daemon, files, patience).await;
            let known = self.progress.known_of_buckets.get(target);
            let found = daemon
                .files()
                .conflicts()
                .into_iter()
                .skip(known.map_or(0, |it| it.0));
            conflicts.extend(found.map(|conflict| format!("in {url}, {conflict}")));
            let Err(why) = finished else {
                continue;
            };
            has_failed = true;
            uploads::abandon(daemon);
            let message = match uploads::describe(daemon) {
                Some(files) => {
                    let remedy = rescue(&layout, daemon, &format!("not-uploaded-{index}"));
                    format!("{files} did not reach {url}: {why}; {remedy}")
                }
                None => format!("data may not have reached {url}: {why}; run the job again"),
            };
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
        if !conflicts.is_empty() {
            self.progress.conflicts = Some(describe_conflicts(&conflicts));
        }
        self.progress.status.has_write_cache = has_failed;
        self.report();
    }

    /// Adds the errors for which the schedulers let no attempt succeed. Call it last, because an
    /// error in the status stops the other nodes until this one is clean.
    pub(super) fn report_bucket_errors(&mut self) {
        let errors = &mut self.progress.status.errors;
        if let Some(why) = self.progress.store_error.take()
            && errors
                .iter()
                .all(|known| known.code != ErrorCode::ObjectStoreError)
        {
            errors.push((&Problem::object_store(&self.assignment, &why).error).into());
        }
        let Some(conflicts) = self.progress.conflicts.take() else {
            return;
        };
        let node = node_name(&self.assignment);
        let error = BatchAiError {
            code: ErrorCode::FileConflict.into(),
            message: format!(
                "On {node}, {conflicts}. Merge these files, and let each node write its own."
            ),
            details: vec![detail("node", node)],
        };
        self.progress.status.errors.push((&error).into());
    }
}

fn describe_conflicts(conflicts: &[String]) -> String {
    let named = conflicts.iter().take(CONFLICTS_NAMED);
    let mut parts: Vec<String> = named.map(|it| escape::bounded(it, MESSAGE_MAX)).collect();
    if let Some(more @ 1..) = conflicts.len().checked_sub(CONFLICTS_NAMED) {
        parts.push(format!("and {more} more, with names like these"));
    }
    parts.join("; ")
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
