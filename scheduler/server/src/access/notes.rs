//! Gathers calls that never become a command, for the audit trail: refused ones, those about the group of schedulers or a backup, and those that
//! lead into jobs, nodes and storages.
//!
//! Calls that are alike are counted together, and brought into the log some seconds later by the leader. So a flood of them costs one entry of
//! the log and some lines of the daemon's own log, whatever it tries.

use std::collections::BTreeMap;
use std::mem;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use prost_types::Timestamp;
use tokio::sync::Notify;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;
use trainyard_core::access::OK;
use trainyard_core::levels::Level;
use trainyard_proto::store::v1::{Caller, TakeAudit, command::Kind};
use trainyard_proto::v1::access_service_client::AccessServiceClient;
use trainyard_proto::v1::{AuditRecord, ReportCallsRequest};

use crate::context::Context;

/// Time between two reports.
const PAUSE: Duration = Duration::from_secs(5);
/// Different calls that a report tells apart. What is more is counted as one.
const MOST: usize = 100;

/// User, address, what was called, the result, and what it was about unless it was refused.
type Alike = (String, String, String, String, String);

/// What is not in the log yet.
#[derive(Debug, Default)]
pub struct Notes {
    pending: Mutex<BTreeMap<Alike, AuditRecord>>,
    some: Notify,
}

impl Notes {
    /// Notes a call and what came of it.
    pub fn note(
        &self,
        now: Timestamp,
        caller: &Caller,
        (action, resource): (&str, &str),
        result: Result<(), &Status>,
    ) {
        let (result, message) = match result {
            Ok(()) => (OK.to_owned(), String::new()),
            Err(status) => (reason_of(status), status.message().to_owned()),
        };
        let record = AuditRecord {
            revision: 0,
            time: Some(now),
            user: caller.user.clone(),
            address: caller.address.clone(),
            action: action.to_owned(),
            resource: resource.to_owned(),
            result,
            message: message.clone(),
            count: 1,
        };
        if self.add(record) && !message.is_empty() {
            let Caller { user, address } = caller;
            tracing::warn!(user, address, resource, "{action} was refused: {message}");
        }
    }

    /// Says whether it is unlike all that is gathered.
    fn add(&self, record: AuditRecord) -> bool {
        let alike = (
            record.user.clone(),
            record.address.clone(),
            record.action.clone(),
            record.result.clone(),
            match record.result.as_str() {
                OK => record.resource.clone(),
                _ => String::new(),
            },
        );
        {
            let mut pending = self.lock();
            if let Some(known) = pending.get_mut(&alike) {
                known.count += record.count;
                return false;
            }
            if pending.len() >= MOST {
                let others = pending
                    .entry(Alike::default())
                    .or_insert_with(|| AuditRecord {
                        time: record.time,
                        message: "further calls, which are not told apart".to_owned(),
                        ..AuditRecord::default()
                    });
                others.count += record.count;
                return false;
            }
            pending.insert(alike, record);
        }
        self.some.notify_one();
        true
    }

    fn take(&self) -> Vec<AuditRecord> {
        mem::take(&mut *self.lock()).into_values().collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Alike, AuditRecord>> {
        // Nothing that holds the lock can leave the notes half-changed.
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The reason that programs read, or the code.
fn reason_of(status: &Status) -> String {
    let info = status.get_details_error_info();
    info.map_or_else(|| code(status.code()), |info| info.reason)
}

fn code(code: Code) -> String {
    format!("{code:?}")
}

/// Reports to the leader until the daemon ends.
pub async fn report(context: Arc<Context>) {
    loop {
        tokio::select! {
            () = context.notes.some.notified() => {}
            () = context.stopping.cancelled() => return,
        }
        tokio::select! {
            () = tokio::time::sleep(PAUSE) => {}
            // What is gathered goes along if there is time.
            () = context.stopping.cancelled() => {}
        }
        if *context.changes.level.borrow() < Level::USERS {
            // The log cannot hold them yet; the daemon's own log has them.
            context.notes.take();
            continue;
        }
        let records = context.notes.take();
        if let Err(error) = send(&context, records.clone()).await {
            tracing::debug!(%error, "refused calls are not in the audit trail yet");
            for record in records {
                context.notes.add(record);
            }
        }
    }
}

async fn send(context: &Context, records: Vec<AuditRecord>) -> Result<(), Status> {
    if records.is_empty() {
        return Ok(());
    }
    match context.leader() {
        None => {
            let command = Kind::TakeAudit(TakeAudit { records });
            context.propose(command).await.map(drop)
        }
        Some((id, address)) => {
            let mut leader = AccessServiceClient::new(context.channels.member(id, &address)?);
            let request = ReportCallsRequest { records };
            leader.report_calls(request).await.map(drop)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_refusals_is_a_few_records() {
        let notes = Notes::default();
        let refusal = Status::unauthenticated("no");
        let call = |user: String, resource: &str| {
            let caller = Caller {
                user,
                address: "10.0.0.1".into(),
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
        assert_eq!(records.len(), MOST + 1);
        assert_eq!(records.iter().map(|r| r.count).sum::<u64>(), 2_000);
        let ann = records.iter().find(|record| record.user == "ann").unwrap();
        assert_eq!((ann.count, &*ann.result), (1_000, "Unauthenticated"));
        assert!(notes.take().is_empty());
    }
}
