//! The finished jobs whose scripts are kept for a retry, oldest first.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::model::job::EndKey;
use crate::model::sealed_parts;

/// How many jobs are searched for a sibling.
const RECENT: usize = 64;

/// Jobs that count once: the log entry that created them, and the size of sealed values that have
/// encrypted variables. Those can differ in one submission, and the total must not depend on the
/// order of insertion.
type Submission = (u64, usize);

/// An index of the finished jobs that have sealed secrets.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct KeptScripts {
    jobs: BTreeMap<EndKey, (Arc<str>, Submission)>,
    /// How many jobs are kept, and the bytes that they share.
    submissions: BTreeMap<Submission, (usize, usize)>,
    pub(in crate::state) bytes: usize,
}

impl KeptScripts {
    pub(in crate::state) fn insert(&mut self, end: EndKey, name: &Arc<str>, sealed: &[u8]) {
        if self.jobs.contains_key(&end) {
            return;
        }
        let bytes = sealed.len();
        let submission = (end.2, sealed_parts::split(sealed).map_or(0, |_| bytes));
        self.jobs.insert(end, (Arc::clone(name), submission));
        let (jobs, _) = self.submissions.entry(submission).or_insert_with(|| {
            self.bytes += bytes;
            (0, bytes)
        });
        *jobs += 1;
    }

    /// Returns the name of the job, if it was in the index.
    pub(in crate::state) fn remove(&mut self, end: &EndKey) -> Option<Arc<str>> {
        let (name, submission) = self.jobs.remove(end)?;
        let (jobs, bytes) = self.submissions.get_mut(&submission)?;
        *jobs -= 1;
        if *jobs == 0 {
            self.bytes -= *bytes;
            self.submissions.remove(&submission);
        }
        Some(name)
    }

    /// A job of the same submission that has ended shortly before.
    pub(in crate::state) fn sibling(&self, end: &EndKey) -> Option<&Arc<str>> {
        let mut recent = self.jobs.range(..end).rev().take(RECENT);
        recent.find_map(|(other, (name, _))| (other.2 == end.2).then_some(name))
    }

    pub(in crate::state) fn oldest(&self) -> Option<EndKey> {
        self.jobs.keys().next().copied()
    }
}
