//! The finished attempts on this node, and the files that each has left. Totals and epochs are kept
//! up to date, so adding an attempt costs the same however many there are.

use std::collections::BTreeMap;

use super::retention::{Ended, LOGS_MAX, Limits, RECORDS_MAX, UNCHANGED_BYTES, UNCHANGED_MAX};
use crate::layout::AttemptKey;

/// How far the number of attempts may exceed its limit before they are sorted and removed.
const SLACK: usize = 50;

/// Ended attempts by key.
#[derive(Debug, Default)]
pub(super) struct EndedAttempts {
    by_key: BTreeMap<AttemptKey, Ended>,
    /// Highest epoch of each job, by UUID.
    epochs: BTreeMap<String, u64>,
    logs: Sum,
    left: Sum,
    /// The part of `left` that has results.
    results: Sum,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Sum {
    count: usize,
    bytes: u64,
}

impl Sum {
    fn add(&mut self, bytes: Option<u64>) {
        if let Some(bytes) = bytes {
            self.count += 1;
            self.bytes = self.bytes.saturating_add(bytes);
        }
    }

    fn take(&mut self, bytes: Option<u64>) {
        if let Some(bytes) = bytes {
            self.count = self.count.saturating_sub(1);
            self.bytes = self.bytes.saturating_sub(bytes);
        }
    }
}

impl EndedAttempts {
    /// Adds an attempt, or replaces it.
    pub(super) fn insert(&mut self, ended: Ended) {
        self.remove(&ended.key);
        self.logs.add(ended.log_bytes);
        self.left.add(ended.left_bytes);
        self.results.add(ended.result_bytes());
        let epoch = self.epochs.entry(ended.key.uid.clone()).or_default();
        *epoch = (*epoch).max(ended.epoch);
        self.by_key.insert(ended.key.clone(), ended);
    }

    /// Forgets an attempt.
    pub(super) fn remove(&mut self, key: &AttemptKey) {
        let Some(ended) = self.by_key.remove(key) else {
            return;
        };
        self.logs.take(ended.log_bytes);
        self.left.take(ended.left_bytes);
        self.results.take(ended.result_bytes());
        let first = AttemptKey::new(&key.uid, 0);
        let others = self.by_key.range(first..);
        let others = others.take_while(|(other, _)| other.uid == key.uid);
        match others.map(|(_, other)| other.epoch).max() {
            Some(epoch) => drop(self.epochs.insert(key.uid.clone(), epoch)),
            None => drop(self.epochs.remove(&key.uid)),
        }
    }

    /// Its logs are gone.
    pub(super) fn forget_logs(&mut self, key: &AttemptKey) {
        if let Some(ended) = self.by_key.get_mut(key) {
            self.logs.take(ended.log_bytes.take());
        }
    }

    /// What was in its working directory is gone. Returns whether there was anything.
    pub(super) fn forget_left(&mut self, key: &AttemptKey) -> bool {
        self.results
            .take(self.by_key.get(key).and_then(Ended::result_bytes));
        let left = self.by_key.get_mut(key).and_then(|it| it.left_bytes.take());
        self.left.take(left);
        left.is_some()
    }

    /// The epoch of an attempt, if it is among these.
    pub(super) fn epoch(&self, key: &AttemptKey) -> Option<u64> {
        self.by_key.get(key).map(|ended| ended.epoch)
    }

    /// Highest epoch of each job, by UUID.
    pub(super) fn epochs(&self) -> &BTreeMap<String, u64> {
        &self.epochs
    }

    /// Whether something may have to go.
    pub(super) fn may_exceed(&self, limits: Limits) -> bool {
        self.by_key.len() > self.results.count + RECORDS_MAX + SLACK
            || self.results.count > RECORDS_MAX + SLACK
            || self.logs.count > LOGS_MAX + SLACK
            || self.logs.bytes > limits.log_bytes
            || self.left.count > self.results.count + UNCHANGED_MAX
            || self.left.bytes > limits.left_bytes
            || self.left.bytes.saturating_sub(self.results.bytes) > UNCHANGED_BYTES
    }

    /// All of them.
    pub(super) fn all(&self) -> Vec<Ended> {
        self.by_key.values().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ended(uid: &str, attempt: u32, epoch: u64, left: Option<u64>) -> Ended {
        Ended {
            key: AttemptKey::new(uid, attempt),
            epoch,
            log_bytes: Some(10),
            left_bytes: left,
            is_unchanged: false,
        }
    }

    #[test]
    fn totals_and_epochs_follow_the_retained_attempts() {
        let limits = Limits {
            log_bytes: 35,
            left_bytes: 100,
            free_part: 0,
        };
        let mut all = EndedAttempts::default();
        for attempt in [
            ended("a", 1, 5, None),
            ended("a", 2, 9, Some(60)),
            ended("b", 1, 7, Some(40)),
        ] {
            all.insert(attempt.clone());
            all.insert(attempt);
        }
        let epochs = |all: &EndedAttempts| all.epochs().values().copied().collect::<Vec<_>>();
        assert_eq!(epochs(&all), [9, 7]);
        assert!(!all.may_exceed(limits));
        all.insert(ended("c", 1, 8, None));
        assert!(all.may_exceed(limits), "40 bytes of logs");
        let second = ended("a", 2, 9, None).key;
        all.forget_logs(&second);
        assert!(!all.may_exceed(limits));
        assert!(all.forget_left(&second) && !all.forget_left(&second));
        all.remove(&second);
        assert_eq!(epochs(&all), [5, 7, 8]);
        all.remove(&ended("b", 1, 7, None).key);
        assert_eq!(epochs(&all), [5, 8]);
        assert_eq!((all.left.count, all.left.bytes), (0, 0));
        assert_eq!((all.logs.count, all.logs.bytes), (2, 20));
    }
}
