//! The finished jobs whose scripts are kept for a retry, oldest first.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::model::job::EndKey;

/// An index of the finished jobs that have sealed secrets.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct KeptScripts {
    jobs: BTreeMap<EndKey, Arc<str>>,
    /// By the log entry that created the jobs: how many are kept, and the bytes that they share.
    submissions: BTreeMap<u64, (usize, usize)>,
    pub(in crate::state) bytes: usize,
}

impl KeptScripts {
    pub(in crate::state) fn insert(&mut self, end: EndKey, name: &Arc<str>, bytes: usize) {
        if self.jobs.insert(end, Arc::clone(name)).is_some() {
            return;
        }
        let (jobs, _) = self.submissions.entry(end.2).or_insert_with(|| {
            self.bytes += bytes;
            (0, bytes)
        });
        *jobs += 1;
    }

    /// Returns the name of the job, if it was in the index.
    pub(in crate::state) fn remove(&mut self, end: &EndKey) -> Option<Arc<str>> {
        let name = self.jobs.remove(end)?;
        let (jobs, bytes) = self.submissions.get_mut(&end.2)?;
        *jobs -= 1;
        if *jobs == 0 {
            self.bytes -= *bytes;
            self.submissions.remove(&end.2);
        }
        Some(name)
    }

    pub(in crate::state) fn oldest(&self) -> Option<EndKey> {
        self.jobs.keys().next().copied()
    }
}
