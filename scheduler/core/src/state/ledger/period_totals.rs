//! Running totals for the quotas on GPU-hours. Every job start needs them, and a month has too many
//! records to add up each time.
//!
//! There is one set of totals for each period length, covering the period in which the latest
//! record ended. So the totals depend only on the records and the quotas, and a later period
//! without records has no usage. The records are added up again only for a time before the latest
//! record, which happens when the leader's clock is behind.

use std::collections::{BTreeMap, BTreeSet};

use super::{Ledger, Moment, Record, hours};
use crate::model::job::{PERIOD_S, start_of, workspace_of};

/// GPU × ns by workspace, by length of the period in seconds.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PeriodTotals(BTreeMap<i64, Period>);

impl Default for PeriodTotals {
    /// Without records and limits.
    fn default() -> Self {
        Self(BTreeMap::from([(PERIOD_S, Period::default())]))
    }
}

#[derive(Debug, Clone, Default, PartialEq)]
struct Period {
    start: i64,
    gpu_ns: BTreeMap<String, u128>,
}

impl Period {
    fn of(ledger: &Ledger, length: i64) -> Self {
        let mut period = Self {
            start: start_of(length, ledger.last_end().0),
            ..Self::default()
        };
        let ended = ledger.ended_before((period.start, 0));
        for record in ledger.from(ended) {
            period.add(record);
        }
        period
    }

    fn add(&mut self, record: &Record) {
        let from = (self.start, 0);
        if record.end < from {
            return;
        }
        let gpu_ns = record.charged_ns(from, record.end);
        let workspace = workspace_of(&record.job);
        match self.gpu_ns.get_mut(workspace) {
            Some(known) => *known += gpu_ns,
            None => {
                self.gpu_ns.insert(workspace.to_owned(), gpu_ns);
            }
        }
    }
}

impl PeriodTotals {
    /// Counts a record that has just been written into the ledger.
    pub(crate) fn add(&mut self, ledger: &Ledger, record: &Record) {
        let last = ledger.last_end().0;
        for (length, period) in &mut self.0 {
            if start_of(*length, last) == period.start {
                period.add(record);
            } else {
                *period = Period::of(ledger, *length);
            }
        }
    }

    /// Keeps sums for these lengths of periods, as limits have them, and for the default.
    pub(crate) fn follow(&mut self, ledger: &Ledger, lengths: impl Iterator<Item = i64>) {
        let lengths: BTreeSet<i64> = lengths.chain([PERIOD_S]).collect();
        self.0.retain(|length, _| lengths.contains(length));
        for length in lengths {
            self.0
                .entry(length)
                .or_insert_with(|| Period::of(ledger, length));
        }
    }

    /// Forgets all sums, since records were dropped or replaced: [`PeriodTotals::follow`] makes
    /// them again.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// GPU-hours by workspace in the period of this length that `now` is in. `live`: what attempts
    /// that have not ended have used.
    pub(crate) fn gpu_hours(
        &self,
        ledger: &Ledger,
        length: i64,
        now: Moment,
        live: &[Record],
    ) -> BTreeMap<String, f64> {
        let start = start_of(length, now.0);
        let from = (start, 0);
        let mut sums = BTreeMap::new();
        match self.0.get(&length).filter(|_| ledger.last_end() <= now) {
            Some(known) if known.start == start => sums.clone_from(&known.gpu_ns),
            // The latest record ended in an earlier period.
            Some(_) => {}
            None => add_all(&mut sums, ledger.from(ledger.ended_before(from)), from, now),
        }
        add_all(&mut sums, live.iter(), from, now);
        let sums = sums.into_iter();
        sums.map(|(workspace, gpu_ns)| (workspace, hours(gpu_ns)))
            .collect()
    }
}

fn add_all<'a>(
    sums: &mut BTreeMap<String, u128>,
    records: impl Iterator<Item = &'a Record>,
    from: Moment,
    to: Moment,
) {
    for record in records.filter(|record| record.touches(from, to)) {
        let gpu_ns = record.charged_ns(from, to);
        let workspace = workspace_of(&record.job);
        match sums.get_mut(workspace) {
            Some(known) => *known += gpu_ns,
            None => {
                sums.insert(workspace.to_owned(), gpu_ns);
            }
        }
    }
}
