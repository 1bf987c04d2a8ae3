//! Removes the files of finished attempts that [`retention`] selects: at the start and end of each
//! attempt, and while the disk is full.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tracing::{debug, info, warn};
use trainyard_proto::v1::KeptResults;
use trainyard_runtime::daemon::spawn;

use super::retention::{self, LOGS_MAX, Surplus, Trigger};
use super::{Slot, State, Supervisor};
use crate::attempt::runner::disk::is_expendable;
use crate::layout::AttemptKey;
use crate::node::disk::{Amount, KeptWorkdir};
use crate::observed::AttemptFiles;
use crate::os::clock;
use crate::os::removal::remove_tree;
use crate::storage::kept::KeptChange;
use crate::storage::removed::Removed;
use crate::storage::volumes::remote::cache;
use crate::storage::workdir;

/// The reason for a removal by [`Supervisor::reclaim`].
const DISK_FULL: &str = "the node's disk was full";

impl Supervisor {
    /// Removes what is too old or too much of ended attempts.
    pub(super) fn drop_surplus(&mut self, moment: Trigger) {
        let surplus = if self.ended.may_exceed(self.keep) {
            retention::surplus(&self.ended.all(), self.keep, moment)
        } else {
            Surplus::default()
        };
        self.remove(&surplus, false, None);
    }

    /// Takes one step towards freeing what a full disk lacks. The next check of the disk shows
    /// whether another is needed.
    pub(super) fn reclaim(&mut self, lacking: Option<Amount>) {
        self.is_disk_full = lacking.is_some();
        let Some(lacking) = lacking else {
            self.cleared_caches = false;
            self.host.disk.set_kept(Vec::new());
            self.host.observed.set_kept(Vec::new());
            return;
        };
        if !self.is_removing() {
            let caches = !std::mem::replace(&mut self.cleared_caches, true);
            let deleted = self.desired.as_ref().map(|it| it.deleted_jobs.as_slice());
            let is_expendable = |key: &AttemptKey| {
                let status = self.host.observed.attempt(key).and_then(|it| it.status);
                deleted.unwrap_or_default().contains(&key.uid)
                    || status.as_ref().is_some_and(is_expendable)
            };
            // The caches may be enough.
            let bytes = if caches { 0 } else { lacking.bytes };
            let surplus =
                retention::for_full_disk(&self.ended.all(), self.keep, bytes, is_expendable);
            let mut surplus = self.without_used(&surplus);
            if !caches && surplus == Surplus::default() {
                surplus = self.results_for_full_disk();
            }
            self.remove(&surplus, caches, Some(DISK_FULL));
            if caches {
                self.remove_blocks(cache::empty);
            }
        }
        self.report_kept();
    }

    /// Names the results that stay in the node's condition, and asks the scheduler whether their
    /// jobs still exist.
    fn report_kept(&self) {
        let observed = &self.host.observed;
        let kept = self.ended.all().into_iter().filter_map(|ended| {
            let size = Amount {
                bytes: ended.left_bytes?,
                files: observed.files(&ended.key)?.borrow().left_files,
            };
            let job = observed.attempt(&ended.key)?.job;
            let asked = KeptResults {
                job: job.clone(),
                uid: ended.key.uid,
            };
            Some((KeptWorkdir { job, size }, asked))
        });
        let (named, asked) = kept.unzip();
        self.host.disk.set_kept(named);
        observed.set_kept(asked);
    }

    /// Handles what other tasks have reported. A change waits until its attempt has finished.
    pub(super) fn apply_kept_changes(&mut self) {
        let mut due = Vec::new();
        self.host.kept.changes.send_if_modified(|changes| {
            let is_due = |change: &mut KeptChange| !self.slots.contains_key(change.key());
            due.extend(changes.extract_if(.., is_due));
            false
        });
        let mut deleted = Surplus::default();
        let has_shrunk = due.iter().any(|it| matches!(it, KeptChange::Shrunk(_)));
        for change in due {
            match (self.ended.epoch(change.key()), change) {
                (None, _) => {}
                (Some(epoch), KeptChange::Shrunk(key)) => self.retain(key, epoch),
                (Some(_), KeptChange::Deleted(key)) => deleted.records.push(key),
            }
        }
        self.remove(&deleted, false, Some("its job was deleted with its files"));
        if has_shrunk {
            // The attempt that took the output had kept the rest from being removed at its start.
            self.drop_surplus(Trigger::Begin);
        }
    }

    /// The files in a scratch directory count only for the last attempt that had it.
    pub(super) fn stop_counting_others(&mut self, last: &AttemptKey, scratch: &Path) {
        let is_other =
            |key: &AttemptKey, files: &AttemptFiles| key != last && files.scratch == scratch;
        for (key, _) in self.host.observed.files_where(is_other) {
            self.ended.forget_left(&key);
            (self.host.observed).set_files(&key, |files| files.left_bytes = None);
        }
    }

    /// The part of a selection that no unfinished attempt needs.
    fn without_used(&self, surplus: &Surplus) -> Surplus {
        let mut unused = surplus.clone();
        if unused.left.is_empty() && unused.records.is_empty() {
            return unused;
        }
        let used = self.used_directories();
        for keys in [&mut unused.left, &mut unused.records] {
            keys.retain(|key| !used.contains(&self.host.scratch_of(key)));
        }
        unused
    }

    /// The scratch directories that unfinished attempts need.
    pub(super) fn used_directories(&self) -> BTreeSet<PathBuf> {
        let observed = &self.host.observed;
        let mut used = BTreeSet::new();
        for (_, files) in observed.files_where(|_, files| files.alive) {
            let others = files.uses.iter().flat_map(|uid| observed.files_of_job(uid));
            used.extend(others.map(|(_, other)| other.scratch));
            used.insert(files.scratch);
        }
        used
    }

    /// Records a removal, also on the disk if that has the space.
    fn note_removal(&self, key: &AttemptKey, change: impl FnOnce(&mut AttemptFiles)) {
        let mut removed = Removed::default();
        self.host.observed.set_files(key, |files| {
            change(files);
            removed = files.removed.clone();
        });
        if let Err(error) = removed.write(&self.host.dirs.state_dir(&key.uid, key.attempt)) {
            debug!(%key, %error, "cannot record a removal");
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        let is_cleaned = |slot: &Slot| matches!(slot.state, State::Cleaned);
        self.slots.values().all(is_cleaned)
    }

    /// `caches`: also those of users without a home. Programs create them again.
    pub(super) fn remove(&mut self, surplus: &Surplus, caches: bool, pressure: Option<&str>) {
        let (dirs, surplus) = (&self.host.dirs, self.without_used(surplus));
        let mut left = Vec::new();
        for key in surplus.left.iter().chain(&surplus.records) {
            if self.ended.forget_left(key) {
                let scratch = self.host.scratch_of(key);
                self.note_removal(key, |files| {
                    let why = pressure.unwrap_or(if files.is_left_unchanged {
                        "the job had created no files in it, and the node keeps few such directories"
                    } else if self.keep.left_bytes == u64::MAX {
                        "the node keeps the results of its last 10,000 attempts"
                    } else {
                        "the working directories on the node exceeded work_keep_mib in agent.toml"
                    });
                    files.forget_left(&scratch, removal("working directory", why));
                });
                left.push(scratch);
            }
        }
        for key in &surplus.logs {
            self.ended.forget_logs(key);
            let limits = format!(
                "a node keeps the logs of its last {LOGS_MAX} attempts, up to spool_keep_mib in agent.toml"
            );
            let why = pressure.filter(|why| *why == DISK_FULL).unwrap_or(&limits);
            self.note_removal(key, |files| {
                files.removed.logs = Some(removal("copy of the logs", why));
            });
        }
        for key in &surplus.records {
            self.ended.remove(key);
            self.host.observed.remove(key);
        }
        if caches {
            left.extend(self.set_caches_aside());
        }
        self.removals.retain(|removal| !removal.is_finished());
        if !left.is_empty() {
            let host = Arc::clone(&self.host);
            // Taken now if it is free, before an attempt that starts next can get it.
            let turn = Arc::clone(&host.kept.removal).try_lock_owned();
            self.removals.push(spawn::spawn(async move {
                let _turn = match turn {
                    Ok(turn) => turn,
                    Err(_) => Arc::clone(&host.kept.removal).lock_owned().await,
                };
                for directory in left {
                    info!(dir = %directory.display(), "freeing disk space");
                    if let Err(error) = workdir::remove(&host.helper, &directory, None).await {
                        warn!(dir = %directory.display(), %error, "cannot remove it");
                    }
                }
            }));
        }
        let spool = |key: &AttemptKey| dirs.spool_dir(&key.uid, key.attempt);
        let state = |key: &AttemptKey| dirs.state_dir(&key.uid, key.attempt);
        let mut gone: Vec<PathBuf> = surplus.logs.iter().map(spool).collect();
        // The spool first: a record without spool is removed next time, a spool without record
        // never.
        gone.extend(
            surplus
                .records
                .iter()
                .flat_map(|key| [spool(key), state(key)]),
        );
        if !gone.is_empty() {
            // Gigabytes of logs take a while to remove.
            self.removals
                .push(tokio::task::spawn_blocking(move || remove_logs(&gone)));
        }
    }
}

/// The sentence for users who ask for what is removed now.
fn removal(what: &str, why: &str) -> String {
    let now = trainyard_shared::text::time::readable(&clock::wall());
    format!("its {what} was removed at {now}, because {why}")
}

fn remove_logs(directories: &[PathBuf]) {
    for directory in directories {
        match remove_tree(directory) {
            Ok(left) if left.is_empty() => {}
            Ok(left) => {
                warn!(mounted = ?left, "old logs were not removed, because their directory contains a mount")
            }
            Err(error) => warn!(%error, "cannot remove old logs"),
        }
    }
}
