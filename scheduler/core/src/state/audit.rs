//! The newest records of the audit trail.

use std::sync::Arc;

use imbl::Vector;
use trainyard_proto::v1::AuditRecord;

/// Records that are kept at most.
const MOST: usize = 20_000;

/// Longest text of a record.
pub(crate) const MOST_TEXT: usize = 500;

/// The records, oldest first.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Audit(pub(crate) Vector<Arc<AuditRecord>>);

impl Audit {
    /// As a snapshot has them.
    pub(crate) fn new(records: Vec<AuditRecord>) -> Self {
        Self(records.into_iter().map(Arc::new).collect())
    }

    /// For a snapshot.
    pub(crate) fn records(&self) -> Vec<AuditRecord> {
        self.0.iter().map(|record| (**record).clone()).collect()
    }

    pub(crate) fn push(&mut self, mut record: AuditRecord) {
        for text in [
            &mut record.message,
            &mut record.resource,
            &mut record.action,
            &mut record.user,
        ] {
            if text.len() > MOST_TEXT {
                text.truncate(text.floor_char_boundary(MOST_TEXT));
            }
        }
        self.0.push_back(Arc::new(record));
        while self.0.len() > MOST {
            self.0.pop_front();
        }
    }

    /// Where the first record after this revision stands. Revisions never fall.
    pub(crate) fn after(&self, revision: u64) -> usize {
        let (mut from, mut to) = (0, self.0.len());
        while from < to {
            let middle = from.midpoint(to);
            match self.0.get(middle) {
                Some(record) if record.revision <= revision => from = middle + 1,
                _ => to = middle,
            }
        }
        from
    }

    pub(crate) fn slice(&self, revision: u64, limit: usize) -> Vec<AuditRecord> {
        let mut found: Vec<AuditRecord> = Vec::new();
        for record in self.0.iter().skip(self.after(revision)) {
            // Records of one entry stay together.
            let last = found.last().map(|last| last.revision);
            if found.len() >= limit && last != Some(record.revision) {
                break;
            }
            found.push((**record).clone());
        }
        found
    }
}
