//! Stores the newest records of the audit trail.

use std::sync::Arc;

use imbl::Vector;
use trainyard_proto::v1::AuditRecord;

/// The maximum number of records in the state.
const MAX_RECORDS: usize = 20_000;

/// The maximum length of each text in a record, in bytes.
pub(crate) const MAX_TEXT: usize = 500;

/// The records, oldest first.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Audit {
    records: Vector<Arc<AuditRecord>>,
}

impl Audit {
    /// As a snapshot has them.
    pub(crate) fn new(records: Vec<AuditRecord>) -> Self {
        Self {
            records: records.into_iter().map(Arc::new).collect(),
        }
    }

    /// For a snapshot.
    pub(crate) fn records(&self) -> Vec<AuditRecord> {
        self.records
            .iter()
            .map(|record| (**record).clone())
            .collect()
    }

    pub(crate) fn push(&mut self, mut record: AuditRecord) {
        for text in [
            &mut record.message,
            &mut record.resource,
            &mut record.action,
            &mut record.user,
        ] {
            text.truncate(text.floor_char_boundary(MAX_TEXT));
        }
        self.records.push_back(Arc::new(record));
        while self.records.len() > MAX_RECORDS {
            self.records.pop_front();
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// Drops the records up to and including this revision.
    pub(crate) fn drop_through(&mut self, revision: u64) {
        self.records = self.records.skip(self.after(revision));
    }

    /// The position of the first record after this revision. Revisions never decrease.
    fn after(&self, revision: u64) -> usize {
        let (mut from, mut to) = (0, self.records.len());
        while from < to {
            let middle = from.midpoint(to);
            match self.records.get(middle) {
                Some(record) if record.revision <= revision => from = middle + 1,
                _ => to = middle,
            }
        }
        from
    }

    pub(crate) fn slice(&self, revision: u64, limit: usize) -> Vec<AuditRecord> {
        let mut found: Vec<AuditRecord> = Vec::new();
        for record in self.records.iter().skip(self.after(revision)) {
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
