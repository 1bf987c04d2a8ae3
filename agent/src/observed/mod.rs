//! The observed state that the node reports to the schedulers: its attempts, setup and exports.
//! Also the locations of each attempt's files.
//!
//! Runners write this state; the session and the file service read it. Nothing here makes
//! decisions. Locks are held for one map operation and never across an await.

pub(crate) mod condition;
mod files;
pub mod problem;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use trainyard_proto::v1::{
    AttemptNodePhase, AttemptNodeStatus, AttemptNodeUsage, ExportStatus, KeptResults,
    NodeCondition, NodeUsage, Observed, ObservedAttempt, ObservedSetup, PrintedMetric,
};

use crate::layout::AttemptKey;
pub use files::{AttemptFiles, Directory};

#[derive(Debug)]
struct Entry {
    observed: ObservedAttempt,
    /// Whether the observed view holds it; retained logs are not in the view.
    reported: bool,
    time_limit_reached: bool,
    /// `None`: the limit of this attempt cannot be changed.
    time_limit_seconds: Option<u32>,
    files: watch::Sender<AttemptFiles>,
}

/// What concerns the node as a whole.
#[derive(Debug, Default)]
struct NodeWideState {
    setup: Option<ObservedSetup>,
    exports: Vec<ExportStatus>,
    /// By the name of the check that found them.
    conditions: BTreeMap<String, Vec<NodeCondition>>,
    /// The finders that have reported at least once.
    finders: BTreeSet<String>,
    /// Whether the schedulers want no more of the node.
    dismissed: bool,
    shut_down: bool,
    /// The attempts that the view shows, whatever becomes of them.
    frozen: Option<Vec<ObservedAttempt>>,
    kept: Vec<KeptResults>,
}

/// The observed state. Cheap to share.
#[derive(Debug, Clone, Default)]
pub struct ObservedState {
    entries: Arc<Mutex<BTreeMap<AttemptKey, Entry>>>,
    of_node: Arc<Mutex<NodeWideState>>,
    changed: watch::Sender<u64>,
    /// Counts the changes that must be reported at once.
    urgent: watch::Sender<u64>,
    /// The latest sample, which is sent beside the view.
    sample: watch::Sender<NodeUsage>,
}

impl ObservedState {
    /// Adds or replaces an attempt. `reported`: whether the observed view shall hold it.
    pub fn put(&self, observed: ObservedAttempt, reported: bool, files: AttemptFiles) {
        let key = AttemptKey::new(&observed.uid, observed.attempt);
        let can_wait = observed.status.as_ref().is_none_or(can_wait);
        let time_limit_seconds = observed
            .status
            .as_ref()
            .and_then(|it| it.time_limit_seconds);
        let mut entries = self.entries.lock();
        match entries.get_mut(&key) {
            // Readers of its files stay subscribed.
            Some(entry) => {
                entry.observed = observed;
                entry.reported = reported;
                entry.time_limit_reached = false;
                entry.time_limit_seconds = time_limit_seconds;
                entry.files.send_replace(files);
            }
            None => {
                let files = watch::Sender::new(files);
                entries.insert(
                    key,
                    Entry {
                        observed,
                        reported,
                        time_limit_reached: false,
                        time_limit_seconds,
                        files,
                    },
                );
            }
        }
        drop(entries);
        self.note(can_wait);
    }

    /// Sets an attempt's status. An unchanged status is not reported again.
    pub fn set_status(&self, key: &AttemptKey, status: &AttemptNodeStatus) {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(key) else {
            return;
        };
        let before = entry.observed.status.as_ref();
        let mut status = status.clone();
        status.gpus_idle_seconds = before.map_or(0, |it| it.gpus_idle_seconds);
        status.idle_gpu_count = before.map_or(0, |before| before.idle_gpu_count);
        // Only the last status of an attempt has its steps.
        if let Some(before) = before.filter(|_| status.steps.is_empty()) {
            status.steps.clone_from(&before.steps);
        }
        if before == Some(&status) {
            return;
        }
        let can_wait = can_wait(&status);
        entry.observed.status = Some(status);
        drop(entries);
        self.note(can_wait);
    }

    /// Sets for how long all GPUs of an attempt have been idle, or else how many are. Without
    /// effect if nothing changed.
    pub fn set_gpus_idle(&self, key: &AttemptKey, seconds: u32, count: u32) {
        let mut entries = self.entries.lock();
        let status = entries
            .get_mut(key)
            .and_then(|it| it.observed.status.as_mut());
        if let Some(status) = status
            && (status.gpus_idle_seconds, status.idle_gpu_count) != (seconds, count)
        {
            (status.gpus_idle_seconds, status.idle_gpu_count) = (seconds, count);
            drop(entries);
            self.note(false);
        }
    }

    /// Replaces the latest steps of a running attempt. Without effect if nothing changed.
    pub(crate) fn set_steps(&self, key: &AttemptKey, steps: Vec<trainyard_proto::v1::Step>) {
        let mut entries = self.entries.lock();
        let status = entries
            .get_mut(key)
            .and_then(|it| it.observed.status.as_mut());
        let status = status.filter(|it| it.phase() != AttemptNodePhase::Cleaned);
        if let Some(status) = status.filter(|status| status.steps != steps) {
            status.steps = steps;
            drop(entries);
            self.note(true);
        }
    }

    /// Replaces the metrics that a running attempt has printed. Without effect if nothing changed.
    pub fn set_metrics(&self, key: &AttemptKey, metrics: Vec<PrintedMetric>) {
        let mut entries = self.entries.lock();
        let status = entries
            .get_mut(key)
            .and_then(|it| it.observed.status.as_mut());
        let status = status.filter(|it| it.phase() != AttemptNodePhase::Cleaned);
        let Some(status) = status.filter(|status| status.metrics != metrics) else {
            return;
        };
        status.metrics = metrics;
        drop(entries);
        self.note(true);
    }

    /// Replaces what a running attempt has used.
    pub fn set_usage(&self, key: &AttemptKey, usage: AttemptNodeUsage) {
        let mut entries = self.entries.lock();
        let status = entries
            .get_mut(key)
            .and_then(|it| it.observed.status.as_mut());
        if let Some(status) = status.filter(|it| it.phase() == AttemptNodePhase::Running) {
            status.usage = Some(Box::new(usage));
            drop(entries);
            self.note(true);
        }
    }

    /// Replaces the latest sample. An empty one is sent only once.
    pub fn set_sample(&self, sample: NodeUsage) {
        if !sample.attempts.is_empty() || !self.sample.borrow().attempts.is_empty() {
            self.sample.send_replace(sample);
        }
    }

    /// Subscribes to the usage samples.
    #[must_use]
    pub fn samples(&self) -> watch::Receiver<NodeUsage> {
        self.sample.subscribe()
    }

    /// Reports the time limit that an attempt is measured against. A changed limit has not been
    /// reached yet.
    pub fn set_time_limit(&self, key: &AttemptKey, seconds: u32) {
        let mut entries = self.entries.lock();
        let is_changed =
            |entry: &&mut Entry| entry.time_limit_seconds.is_some_and(|it| it != seconds);
        let Some(entry) = entries.get_mut(key).filter(is_changed) else {
            return;
        };
        entry.time_limit_seconds = Some(seconds);
        entry.time_limit_reached = false;
        drop(entries);
        self.touch();
    }

    /// Reports whether an attempt has reached its time limit.
    pub fn set_time_limit_reached(&self, key: &AttemptKey, reached: bool) {
        if let Some(entry) = self.entries.lock().get_mut(key) {
            entry.time_limit_reached = reached;
        }
        self.touch();
    }

    /// Updates an attempt's files, and wakes their readers.
    pub fn set_files(&self, key: &AttemptKey, change: impl FnOnce(&mut AttemptFiles)) {
        if let Some(entry) = self.entries.lock().get(key) {
            entry.files.send_modify(change);
        }
    }

    /// Takes an attempt out of the observed view; its files stay.
    pub fn retain(&self, key: &AttemptKey) {
        if let Some(entry) = self.entries.lock().get_mut(key) {
            entry.reported = false;
        }
        self.note(true);
    }

    /// Puts an attempt whose logs are retained back into the observed view. Returns whether there
    /// is one. If it ran with another epoch, its files stay but its result is not reported.
    pub fn report_again(&self, key: &AttemptKey, epoch: u64) -> bool {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(key) else {
            return false;
        };
        if entry.observed.epoch != epoch {
            entry.observed.epoch = epoch;
            entry.observed.status = Some(AttemptNodeStatus {
                phase: AttemptNodePhase::Cleaned.into(),
                files: entry.observed.status.take().unwrap_or_default().files,
                ..AttemptNodeStatus::default()
            });
            entry.time_limit_reached = false;
        }
        entry.reported = true;
        drop(entries);
        self.touch();
        true
    }

    /// Removes an attempt; those who follow its files see the end.
    pub fn remove(&self, key: &AttemptKey) {
        self.entries.lock().remove(key);
        self.note(true);
    }

    /// Sets the status of the node's setup; `None`: it has none. An unchanged status is not
    /// reported again.
    pub fn set_setup(&self, setup: Option<ObservedSetup>) {
        let mut of_node = self.of_node.lock();
        if of_node.setup != setup {
            of_node.setup = setup;
            drop(of_node);
            self.touch();
        }
    }

    /// Sets the status of the exports. An unchanged status is not reported again.
    pub fn set_exports(&self, exports: Vec<ExportStatus>) {
        let mut of_node = self.of_node.lock();
        if of_node.exports != exports {
            of_node.exports = exports;
            drop(of_node);
            self.touch();
        }
    }

    /// Replaces the conditions of the check `finder`. Unchanged conditions are not reported again.
    pub fn set_conditions(&self, finder: &str, found: Vec<NodeCondition>) {
        let mut of_node = self.of_node.lock();
        of_node.finders.insert(finder.to_owned());
        let known = of_node
            .conditions
            .get(finder)
            .map_or(&[][..], Vec::as_slice);
        if known != found {
            if found.is_empty() {
                of_node.conditions.remove(finder)
            } else {
                of_node.conditions.insert(finder.to_owned(), found)
            };
            drop(of_node);
            self.touch();
        }
    }

    /// Whether a condition reports an outage of storage or of the directory service.
    pub(crate) fn has_outage(&self) -> bool {
        let is_outage = |found: &Vec<_>| trainyard_shared::health::outage::among(found).is_some();
        self.of_node.lock().conditions.values().any(is_outage)
    }

    /// Whether this finder has reported its conditions since the agent started.
    pub(crate) fn has_reported(&self, finder: &str) -> bool {
        self.of_node.lock().finders.contains(finder)
    }

    /// Says that the agent has read whether its node was deleted. Without effect if nothing
    /// changed.
    pub fn set_dismissed(&self, dismissed: bool) {
        let mut of_node = self.of_node.lock();
        if of_node.dismissed != dismissed {
            of_node.dismissed = dismissed;
            drop(of_node);
            self.touch();
        }
    }

    /// Reports no further change of any attempt. A task that exits with 0 because its host shuts
    /// down has not succeeded.
    pub(crate) fn freeze(&self) {
        let attempts = self.attempts();
        self.of_node.lock().frozen = Some(attempts);
    }

    /// See [`ObservedState::freeze`].
    pub(crate) fn is_frozen(&self) -> bool {
        self.of_node.lock().frozen.is_some()
    }

    /// The number of attempts that have anything but logs on the host.
    pub(crate) fn uncleaned(&self) -> usize {
        let phases = self
            .attempts()
            .into_iter()
            .map(|it| it.status.unwrap_or_default().phase());
        phases
            .filter(|phase| *phase != AttemptNodePhase::Cleaned)
            .count()
    }

    /// Says that the host is shutting down and that all its tasks are dead.
    pub(crate) fn set_shut_down(&self) {
        self.of_node.lock().shut_down = true;
        self.touch();
    }

    /// Asks the scheduler which of these jobs were deleted. Each call with any job asks again.
    pub(crate) fn set_kept(&self, kept: Vec<KeptResults>) {
        let asks = !kept.is_empty();
        self.of_node.lock().kept = kept;
        if asks {
            self.touch();
        }
    }

    /// The conditions of all checks.
    #[must_use]
    pub fn conditions(&self) -> Vec<NodeCondition> {
        self.of_node
            .lock()
            .conditions
            .values()
            .flatten()
            .cloned()
            .collect()
    }

    /// The reported status of the setup.
    #[must_use]
    pub fn setup(&self) -> Option<ObservedSetup> {
        self.of_node.lock().setup.clone()
    }

    /// The reported status of the exports.
    #[must_use]
    pub fn exports(&self) -> Vec<ExportStatus> {
        self.of_node.lock().exports.clone()
    }

    /// The whole observed view.
    #[must_use]
    pub fn view(&self, sequence: u64) -> Observed {
        let (dismissed, shut_down, kept, frozen) = {
            let node = self.of_node.lock();
            (
                node.dismissed,
                node.shut_down,
                node.kept.clone(),
                node.frozen.clone(),
            )
        };
        Observed {
            sequence,
            attempts: frozen.unwrap_or_else(|| self.attempts()),
            setup: self.setup(),
            exports: self.exports(),
            conditions: self.conditions(),
            dismissed,
            shut_down,
            kept,
        }
    }

    /// The attempts of the observed view, in order of job and attempt.
    #[must_use]
    pub fn attempts(&self) -> Vec<ObservedAttempt> {
        self.entries
            .lock()
            .values()
            .filter(|entry| entry.reported)
            .map(|entry| {
                let mut observed = entry.observed.clone();
                if let Some(status) = &mut observed.status {
                    status.time_limit_reached = Some(entry.time_limit_reached);
                    status.time_limit_seconds = entry.time_limit_seconds;
                }
                observed
            })
            .collect()
    }

    /// An attempt, also one that has left the observed view.
    pub(crate) fn attempt(&self, key: &AttemptKey) -> Option<ObservedAttempt> {
        Some(self.entries.lock().get(key)?.observed.clone())
    }

    /// `None`: the node does not know the attempt.
    #[must_use]
    pub fn phase(&self, key: &AttemptKey) -> Option<AttemptNodePhase> {
        let entries = self.entries.lock();
        let status = entries.get(key)?.observed.status.as_ref()?;
        Some(status.phase())
    }

    /// Files of the stdouterr directory that this node writes.
    #[must_use]
    pub fn files_of_node(&self, key: &AttemptKey) -> Vec<String> {
        let entries = self.entries.lock();
        let status = entries
            .get(key)
            .and_then(|entry| entry.observed.status.as_ref());
        status
            .map(|status| status.files.clone())
            .unwrap_or_default()
    }

    /// Follows what is known of an attempt's files; it closes when the attempt is removed.
    #[must_use]
    pub fn files(&self, key: &AttemptKey) -> Option<watch::Receiver<AttemptFiles>> {
        Some(self.entries.lock().get(key)?.files.subscribe())
    }

    /// The files of a job's attempts, oldest first.
    pub(crate) fn files_of_job(&self, uid: &str) -> Vec<(AttemptKey, AttemptFiles)> {
        let entries = self.entries.lock();
        let own = entries.range(AttemptKey::new(uid, 0)..=AttemptKey::new(uid, u32::MAX));
        own.map(|(key, entry)| (key.clone(), entry.files.borrow().clone()))
            .collect()
    }

    /// The files of all attempts for which `is_wanted` holds.
    pub(crate) fn files_where(
        &self,
        is_wanted: impl Fn(&AttemptKey, &AttemptFiles) -> bool,
    ) -> Vec<(AttemptKey, AttemptFiles)> {
        let entries = self.entries.lock();
        let wanted = entries.iter().filter_map(|(key, entry)| {
            let files = entry.files.borrow();
            is_wanted(key, &files).then(|| (key.clone(), files.clone()))
        });
        wanted.collect()
    }

    /// Wakes at each change of the observed view; changes in quick succession are seen as one.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Subscribes to the changes that must be reported at once.
    #[must_use]
    pub fn urgent_changes(&self) -> watch::Receiver<u64> {
        self.urgent.subscribe()
    }

    fn touch(&self) {
        self.note(false);
    }

    fn note(&self, can_wait: bool) {
        let count = |changes: &watch::Sender<u64>| {
            changes.send_modify(|count| *count = count.wrapping_add(1));
        };
        count(&self.changed);
        if !can_wait {
            count(&self.urgent);
        }
    }
}

/// Whether the report can be delayed, because no decision depends on it.
fn can_wait(status: &AttemptNodeStatus) -> bool {
    let goes_on = matches!(
        status.phase(),
        AttemptNodePhase::Preparing | AttemptNodePhase::Running
    );
    goes_on && status.errors.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_awaited_changes_are_urgent() {
        let state = ObservedState::default();
        let (mut changes, mut urgent) = (state.changes(), state.urgent_changes());
        let attempt = ObservedAttempt {
            uid: "u".to_owned(),
            attempt: 1,
            ..ObservedAttempt::default()
        };
        state.put(attempt, true, AttemptFiles::default());
        let key = AttemptKey {
            uid: "u".to_owned(),
            attempt: 1,
        };
        for (phase, is_urgent) in [
            (AttemptNodePhase::Preparing, false),
            (AttemptNodePhase::Prepared, true),
            (AttemptNodePhase::Running, false),
            (AttemptNodePhase::Exited, true),
            (AttemptNodePhase::Cleaned, true),
        ] {
            let mut status = AttemptNodeStatus::default();
            status.set_phase(phase);
            state.set_status(&key, &status);
            assert!(changes.has_changed().unwrap(), "{phase:?}");
            assert_eq!(urgent.has_changed().unwrap(), is_urgent, "{phase:?}");
            changes.mark_unchanged();
            urgent.mark_unchanged();
        }
    }
}
