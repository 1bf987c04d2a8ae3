//! The usage ledger: one record for each finished attempt, or for each size of an elastic attempt,
//! in the order of their end times.
//!
//! Records outlive their jobs and are removed by age. The ledger must never lose a record silently:
//! `complete_since` is the time from which it is complete.

mod period_totals;
mod user_history;

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::Vector;
use prost_types::Timestamp;
use trainyard_proto::v1::Goodput;
use trainyard_store::v1::{GpuModels, UsageRecord};

pub(crate) use period_totals::PeriodTotals;
pub(crate) use user_history::{RunTimes, UserHistories, UserHistory};

/// Seconds and nanoseconds since 1970.
pub(crate) type Moment = (i64, i32);

/// The records, in order of their end.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Ledger {
    records: Vector<Record>,
    complete_since: Option<Timestamp>,
    /// Each user once.
    users: BTreeSet<Arc<str>>,
}

/// What one attempt held, and how long. Names are shared with the table of jobs and among records.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Record {
    pub(crate) job: Arc<str>,
    pub(crate) user: Arc<str>,
    pub(crate) start: Moment,
    pub(crate) end: Moment,
    pub(crate) gpus: u32,
    /// Further GPUs that count in quotas and fair share.
    pub(crate) blocked_gpus: u32,
    pub(crate) milli_nodes: u32,
    /// The attempt was cut short or resized, so this length says nothing about the job's run time.
    pub(crate) interrupted: bool,
    /// An earlier record belongs to the same attempt.
    pub(crate) continued: bool,
    /// `None`: the attempt had no GPUs, or ended before the feature level for this.
    pub(crate) detail: Option<Arc<Detail>>,
}

/// Which GPUs an attempt held and how it spent their time. Consecutive records share equal details.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Detail {
    pub(crate) models: Arc<GpuModels>,
    /// `None`: all of the time is unmeasured.
    pub(crate) goodput: Option<Goodput>,
}

/// GPU × ns and thousandths of nodes × ns.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Sum {
    pub(crate) gpu_ns: u128,
    pub(crate) milli_node_ns: u128,
    pub(crate) attempts: u64,
}

impl Ledger {
    /// For the snapshot.
    pub(crate) fn records(&self) -> Vec<UsageRecord> {
        let mut previous = GpuModels::default();
        let records = self.records.iter().map(|record| {
            let mut message = record.to_message();
            let models = message.gpu_models.take().unwrap_or_default();
            if models != previous {
                message.gpu_models = Some(models.clone());
                previous = models;
            }
            message
        });
        records.collect()
    }

    /// Records that ended before were dropped; `None`: none were.
    pub(crate) fn complete_since(&self) -> Option<Timestamp> {
        self.complete_since
    }

    /// What [`Ledger::records`] gave. `share` gives the name of a job as it is kept already, if it
    /// is.
    pub(crate) fn from_records(
        records: Vec<UsageRecord>,
        complete_since: Option<Timestamp>,
        share: impl Fn(&str) -> Option<Arc<str>>,
    ) -> Self {
        let mut ledger = Self {
            complete_since,
            ..Self::default()
        };
        let mut models = Arc::<GpuModels>::default();
        for record in records {
            if let Some(own) = record.gpu_models {
                models = Arc::new(own);
            }
            let detail = ledger.detail(Detail {
                models: Arc::clone(&models),
                goodput: record.goodput,
            });
            let job = share(&record.job).unwrap_or_else(|| record.job.as_str().into());
            let user = ledger.user(&record.user);
            ledger.records.push_back(Record {
                job,
                user,
                start: moment(record.start_time.as_ref()),
                end: moment(record.end_time.as_ref()),
                gpus: record.gpus,
                blocked_gpus: record.blocked_gpus,
                milli_nodes: record.milli_nodes,
                interrupted: record.interrupted,
                continued: record.continued,
                detail,
            });
        }
        ledger
    }

    /// Drops the records that ended earlier. Returns whether there were any.
    pub(crate) fn drop_before(&mut self, before: Moment) -> bool {
        let end = self.ended_before(before);
        if end == 0 {
            return false;
        }
        self.records = self.records.skip(end);
        let known = self.complete_since.as_ref().map(|t| moment(Some(t)));
        self.complete_since = Some(timestamp(known.map_or(before, |k| k.max(before))));
        self.users = self.records.iter().map(|r| r.user.clone()).collect();
        true
    }

    /// The name of a user as the ledger keeps it.
    pub(crate) fn user(&mut self, name: &str) -> Arc<str> {
        match self.users.get(name) {
            Some(known) => Arc::clone(known),
            None => {
                let user: Arc<str> = name.into();
                self.users.insert(Arc::clone(&user));
                user
            }
        }
    }

    /// A detail as the ledger keeps it: shared with the last record as far as they are equal.
    pub(crate) fn detail(&self, mut detail: Detail) -> Option<Arc<Detail>> {
        match self.records.last().and_then(|last| last.detail.as_ref()) {
            _ if detail.models.counts.is_empty() => return None,
            Some(last) if **last == detail => return Some(Arc::clone(last)),
            Some(last) if last.models == detail.models => detail.models = Arc::clone(&last.models),
            Some(_) | None => {}
        }
        Some(Arc::new(detail))
    }

    /// Adds a record. A leader's clock may be behind its predecessor's, so that it may belong
    /// before the last.
    pub(crate) fn push(&mut self, record: Record) {
        let place = self.place(|r| r.end <= record.end);
        self.records.insert(place, record);
    }

    /// Number of records that ended earlier.
    pub(crate) fn ended_before(&self, before: Moment) -> usize {
        self.place(|r| r.end < before)
    }

    /// Number of records at the front that all are `before` something.
    fn place(&self, before: impl Fn(&Record) -> bool) -> usize {
        let (Ok(place) | Err(place)) = self.records.binary_search_by(|r| {
            if before(r) {
                std::cmp::Ordering::Less
            } else {
                std::cmp::Ordering::Greater
            }
        });
        place
    }

    /// When the latest record ended; 1970 without one.
    fn last_end(&self) -> Moment {
        self.records.last().map_or((0, 0), |record| record.end)
    }

    /// Records from this place on.
    pub(crate) fn from(&self, place: usize) -> impl Iterator<Item = &Record> {
        self.records.focus().narrow(place..).into_iter()
    }
}

impl Record {
    pub(crate) fn to_message(&self) -> UsageRecord {
        UsageRecord {
            job: self.job.to_string(),
            user: self.user.to_string(),
            start_time: Some(timestamp(self.start)),
            end_time: Some(timestamp(self.end)),
            gpus: self.gpus,
            blocked_gpus: self.blocked_gpus,
            milli_nodes: self.milli_nodes,
            interrupted: self.interrupted,
            continued: self.continued,
            goodput: self.detail.as_ref().and_then(|it| it.goodput),
            gpu_models: self.detail.as_ref().map(|it| GpuModels::clone(&it.models)),
        }
    }

    /// The GPUs that count in quotas and fair share.
    pub(crate) fn charged_gpus(&self) -> u32 {
        self.gpus.saturating_add(self.blocked_gpus)
    }

    /// Charged GPUs × ns within the period.
    pub(crate) fn charged_ns(&self, from: Moment, to: Moment) -> u128 {
        nanoseconds(self.start.max(from), self.end.min(to)) * u128::from(self.charged_gpus())
    }

    /// Whether it ran within the period at all.
    pub(crate) fn touches(&self, from: Moment, to: Moment) -> bool {
        self.start < to && (self.end > from || (self.end == self.start && self.start >= from))
    }

    /// Adds what it used within the period.
    pub(crate) fn add_to(&self, sum: &mut Sum, from: Moment, to: Moment) {
        let length = nanoseconds(self.start.max(from), self.end.min(to));
        sum.gpu_ns += length * u128::from(self.gpus);
        sum.milli_node_ns += length * u128::from(self.milli_nodes);
        sum.attempts += 1;
    }
}

/// Hours of a time in nanoseconds.
pub(crate) fn hours(ns: u128) -> f64 {
    ns as f64 / 3.6e12
}

/// Nanoseconds between two moments, or 0 if `to` is earlier.
pub(crate) fn nanoseconds(from: Moment, to: Moment) -> u128 {
    let at = |m: Moment| i128::from(m.0) * 1_000_000_000 + i128::from(m.1);
    u128::try_from(at(to) - at(from)).unwrap_or(0)
}

/// For comparisons; 1970 without a time.
pub(crate) fn moment(time: Option<&Timestamp>) -> Moment {
    time.map_or((0, 0), |t| (t.seconds, t.nanos))
}

/// The time as messages have it.
pub(crate) fn timestamp((seconds, nanos): Moment) -> Timestamp {
    Timestamp { seconds, nanos }
}
