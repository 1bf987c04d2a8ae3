//! Buffers audit records for requests that never become a command: refused requests, requests about
//! membership or backups, and access to jobs, nodes and storage.
//!
//! Similar requests are counted in one record, which the leader writes to the log a few seconds
//! later. A flood of requests therefore costs one log entry and a few lines in the daemon's own
//! log. Callers control the text, so it is truncated and escaped here.

use std::collections::BTreeMap;
use std::mem;

use parking_lot::Mutex;
use prost_types::Timestamp;
use tokio::sync::Notify;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;
use trainyard_core::access::{OK, escape_record};
use trainyard_proto::v1::AuditRecord;
use trainyard_store::v1::Caller;

use crate::context::token_uses::TokenUses;
use crate::rpc::status::SIGN_IN_REFUSED;

/// Different refusals that a report tells apart. Further ones are counted in one record.
const MAX_REFUSALS: usize = 100;
/// Successful calls that are reported without waiting for the pause, and most records in one log
/// entry.
pub(crate) const BATCH: usize = 200;
/// Different successful calls that are kept while no leader takes them. Refusals do not count, so
/// strangers cannot displace changes.
const MAX_CHANGES: usize = 10_000;

/// User, credential, address, action and result; for a successful call also its resource and
/// operation.
type RecordKey = [String; 7];

/// Records that are not in the log yet, in order of arrival.
#[derive(Debug, Default)]
struct Pending {
    records: Vec<AuditRecord>,
    positions: BTreeMap<RecordKey, usize>,
    changes: usize,
}

/// What is not in the log yet.
#[derive(Debug, Default)]
pub struct AuditBuffer {
    pending: Mutex<Pending>,
    /// Reported together with the records.
    pub(crate) token_uses: TokenUses,
    pub(crate) some: Notify,
    pub(crate) batch: Notify,
}

impl AuditBuffer {
    /// Records a call and its result.
    pub fn note(
        &self,
        now: Timestamp,
        caller: &Caller,
        what: (&str, &str),
        result: Result<(), &Status>,
    ) {
        let Err(status) = result else {
            return self.succeeded(now, caller, what, "");
        };
        let record = record(now, caller, what, &reason_of(status), status.message());
        if self.add(record.clone()) {
            let AuditRecord {
                user,
                address,
                action,
                resource,
                message,
                ..
            } = record;
            tracing::warn!(user, address, resource, "{action} was refused: {message}");
        }
    }

    /// Notes a successful call. `operation` tells apart what one method can do to a resource; it
    /// may be empty.
    pub fn succeeded(&self, now: Timestamp, caller: &Caller, what: (&str, &str), operation: &str) {
        self.add(record(now, caller, what, OK, operation));
    }

    /// Returns whether the record is the first of its kind, and is kept apart from the others.
    pub(crate) fn add(&self, mut record: AuditRecord) -> bool {
        let is_change = record.result == OK;
        // One result stands for many reasons and users there, and callers cannot choose the text.
        let is_detailed = is_change || record.result == SIGN_IN_REFUSED;
        let detail = |text: &String| {
            if is_detailed {
                text.clone()
            } else {
                String::new()
            }
        };
        let mut alike = [
            record.user.clone(),
            record.credential.clone(),
            record.address.clone(),
            record.action.clone(),
            record.result.clone(),
            detail(&record.resource),
            detail(&record.message),
        ];
        let mut pending = self.pending.lock();
        let is_full = if is_change {
            pending.changes >= MAX_CHANGES
        } else {
            pending.records.len() - pending.changes >= MAX_REFUSALS
        };
        if is_full && !pending.positions.contains_key(&alike) {
            alike = RecordKey::default();
            record = AuditRecord {
                time: record.time,
                message: "further requests, which are not recorded individually".to_owned(),
                count: record.count,
                ..AuditRecord::default()
            };
        }
        let position = pending.positions.get(&alike).copied();
        if let Some(known) = position.and_then(|position| pending.records.get_mut(position)) {
            known.count += record.count;
            return false;
        }
        let position = pending.records.len();
        pending.positions.insert(alike, position);
        pending.records.push(record);
        pending.changes += usize::from(is_change && !is_full);
        if pending.changes >= BATCH {
            self.batch.notify_one();
        }
        self.some.notify_one();
        !is_full
    }

    pub(crate) fn take(&self) -> Vec<AuditRecord> {
        mem::take(&mut *self.pending.lock()).records
    }
}

fn record(
    now: Timestamp,
    caller: &Caller,
    (action, resource): (&str, &str),
    result: &str,
    message: &str,
) -> AuditRecord {
    let mut record = AuditRecord {
        revision: 0,
        time: Some(now),
        user: caller.user.clone(),
        address: caller.address.clone(),
        action: action.to_owned(),
        resource: resource.to_owned(),
        result: result.to_owned(),
        message: message.to_owned(),
        count: 1,
        credential: caller.credential.clone(),
    };
    escape_record(&mut record);
    record
}

/// The reason that programs read, or the code.
fn reason_of(status: &Status) -> String {
    let info = status.get_details_error_info();
    info.map_or_else(|| code(status.code()), |info| info.reason)
}

fn code(code: Code) -> String {
    format!("{code:?}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_refusals_is_a_few_records() {
        let notes = AuditBuffer::default();
        let refusal = Status::unauthenticated("no");
        let call = |user: String, resource: &str| {
            let caller = Caller {
                user,
                address: "10.0.0.1".into(),
                ..Default::default()
            };
            let now = Timestamp::default();
            notes.note(now, &caller, ("GetJob", resource), Err(&refusal));
        };
        for n in 0..1_000 {
            call("ann".into(), &format!("j{n}"));
        }
        for n in 0..1_000 {
            call(format!("u{n}"), "j");
        }
        let records = notes.take();
        assert_eq!(records.len(), MAX_REFUSALS + 1);
        assert_eq!(records.iter().map(|r| r.count).sum::<u64>(), 2_000);
        let ann = records.iter().find(|record| record.user == "ann").unwrap();
        assert_eq!((ann.count, &*ann.result), (1_000, "Unauthenticated"));
        assert!(notes.take().is_empty());
    }

    #[test]
    fn refusals_do_not_displace_changes() {
        let (notes, now) = (AuditBuffer::default(), Timestamp::default());
        let refusal = Status::unauthenticated("no");
        for n in 0..500 {
            let stranger = Caller {
                user: String::new(),
                address: format!("a{n}"),
                ..Default::default()
            };
            notes.note(now, &stranger, ("SignIn", ""), Err(&refusal));
            for operation in ["write", "delete"] {
                notes.succeeded(
                    now,
                    &Caller::default(),
                    ("ChangeStorage", &format!("f{n}")),
                    operation,
                );
            }
        }
        let mut records = notes.take();
        records.retain(|record| record.result == OK);
        assert_eq!(records.len(), 1_000);
        assert_eq!(
            (&*records[999].resource, &*records[999].message),
            ("f499", "delete")
        );
    }
}
