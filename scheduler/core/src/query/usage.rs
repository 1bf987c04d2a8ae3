//! Reports the resources that attempts used in any period. Finished attempts come from the ledger,
//! and running attempts from the jobs.
//!
//! Totals are exact: times are clipped to the period in nanoseconds and converted to hours only at
//! the end.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Goodput, ReportUsageRequest, ReportUsageResponse, UsageGrouping, UsageRow,
};
use trainyard_shared::text::time;
use trainyard_store::v1::UsageRecord;

use crate::model::goodput;
use crate::model::job::workspace_of;
use crate::model::samples::Samples;
use crate::state::State;
use crate::state::ledger::{Ledger, Moment, Record, Sum, hours, nanoseconds, timestamp};

/// Most rows of a report, the one for the rest included.
const MAX_ROWS: usize = 10_000;

const DAY_S: i64 = 86_400;

/// The name of an unknown user or GPU model.
const UNKNOWN: &str = "-";

/// The records of finished and running attempts at one moment. Reports are computed from this copy,
/// without a lock on the state.
#[derive(Debug)]
pub struct Accounts {
    ledger: Ledger,
    live: Vec<Record>,
    now: Moment,
    /// The workspaces that reports cover; `None` for all.
    workspaces: Option<BTreeSet<String>>,
}

/// Identifies a row: a name, or the start of a month or a day.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Group<'a> {
    Name(&'a str),
    Month(i64),
    Day(i64),
}

/// The totals of a row. The unmeasured time is computed last, as the remainder.
#[derive(Debug, Default)]
struct Totals {
    sum: Sum,
    goodput: Goodput,
}

impl State {
    /// The records now. Attempts that have not ended count up to `now`.
    pub fn accounts(&self, samples: &Samples, now: &Timestamp) -> Accounts {
        Accounts {
            ledger: self.usage.clone(),
            live: self.live_usage(Some(samples), now),
            now: (now.seconds, now.nanos),
            workspaces: None,
        }
    }

    /// A report from the state alone, without the nodes' latest samples.
    pub fn report_usage(
        &self,
        request: &ReportUsageRequest,
        now: &Timestamp,
    ) -> ReportUsageResponse {
        self.accounts(&Samples::default(), now).report(request)
    }

    /// Records that `DropUsage` with `before` would drop, in order of end.
    pub fn usage_ended_before(
        &self,
        before: &Timestamp,
        skip: usize,
        limit: usize,
    ) -> Vec<UsageRecord> {
        let end = self.usage.ended_before((before.seconds, before.nanos));
        self.usage
            .from(0)
            .take(end)
            .skip(skip)
            .take(limit)
            .map(Record::to_message)
            .collect()
    }
}

impl Accounts {
    /// Limits reports to the workspaces with these resource names.
    pub fn limit_to(&mut self, workspaces: BTreeSet<String>) {
        self.workspaces = Some(workspaces);
    }

    /// Sums of a period, grouped.
    pub fn report(&self, request: &ReportUsageRequest) -> ReportUsageResponse {
        let prefix = match request.parent.as_str() {
            "" => String::new(),
            parent => format!("{parent}/"),
        };
        let to = request
            .end_time
            .map_or(self.now, |it| (it.seconds, it.nanos));
        let from = match request.start_time.as_ref() {
            Some(start) => (start.seconds, start.nanos),
            None => {
                let all = self.ledger.from(0).chain(&self.live);
                all.map(|record| record.start).fold(to, Moment::min)
            }
        };
        let mut rows = BTreeMap::new();
        let ended = self.ledger.ended_before(from);
        for record in self.ledger.from(ended).chain(&self.live) {
            if record.touches(from, to)
                && record.job.starts_with(&prefix)
                && self
                    .workspaces
                    .as_ref()
                    .is_none_or(|names| names.contains(workspace_of(&record.job)))
            {
                add(&mut rows, record, request.group_by(), from, to);
            }
        }
        ReportUsageResponse {
            rows: sorted(rows),
            start_time: Some(timestamp(from)),
            end_time: Some(timestamp(to)),
            complete_since: self.ledger.complete_since(),
            only_readable_workspaces: self.workspaces.is_some(),
        }
    }
}

/// Adds a record to its rows: to several if it spans months or days, or has GPUs of several models.
fn add<'a>(
    rows: &mut BTreeMap<Group<'a>, Totals>,
    record: &'a Record,
    by: UsageGrouping,
    from: Moment,
    to: Moment,
) {
    let known = |name: &'a str| if name.is_empty() { UNKNOWN } else { name };
    let name = match (by, &record.detail) {
        (UsageGrouping::Unspecified | UsageGrouping::Workspace, _) => workspace_of(&record.job),
        (UsageGrouping::Experiment, _) => record.job.split("/jobs/").next().unwrap_or_default(),
        (UsageGrouping::Job, _) => &record.job,
        (UsageGrouping::User, _) => known(&record.user),
        (UsageGrouping::GpuModel, None) => UNKNOWN,
        (UsageGrouping::GpuModel, Some(detail)) => {
            for (model, gpus) in &detail.models.counts {
                let row = rows.entry(Group::Name(known(model))).or_default();
                row.add(record, *gpus, from, to);
            }
            return;
        }
        (UsageGrouping::Month | UsageGrouping::Day, _) => {
            let mut start = from.max(record.start);
            while let Some((group, period)) = period_of(by, start.0) {
                let end = to.min((period.end, 0));
                let row = rows.entry(group).or_default();
                row.add(record, record.gpus, from.max((period.start, 0)), end);
                if end >= to.min(record.end) {
                    break;
                }
                start = end;
            }
            return;
        }
    };
    let row = rows.entry(Group::Name(name)).or_default();
    row.add(record, record.gpus, from, to);
}

/// The month or the day that contains this second.
fn period_of<'a>(by: UsageGrouping, seconds: i64) -> Option<(Group<'a>, Range<i64>)> {
    if by == UsageGrouping::Month {
        return time::month_of(seconds).map(|month| (Group::Month(month.start), month));
    }
    let start = seconds - seconds.rem_euclid(DAY_S);
    Some((Group::Day(start), start..start.checked_add(DAY_S)?))
}

impl Totals {
    /// Adds what `gpus` of the record's GPUs used within the period.
    fn add(&mut self, record: &Record, gpus: u32, from: Moment, to: Moment) {
        // An attempt counts with the first of its records in the period.
        let is_first = !record.continued || record.start <= from || self.sum.attempts == 0;
        let mut sum = Sum::default();
        record.add_to(&mut sum, from, to);
        let share = |all: u128| (all * u128::from(gpus)).checked_div(record.gpus.into());
        self.sum.gpu_ns += share(sum.gpu_ns).unwrap_or(0);
        self.sum.milli_node_ns += share(sum.milli_node_ns).unwrap_or(sum.milli_node_ns);
        self.sum.attempts += u64::from(is_first);
        let whole = record.detail.as_ref().and_then(|it| it.goodput.as_ref());
        if let Some(whole) = whole.filter(|_| sum.gpu_ns > 0) {
            let length = nanoseconds(record.start, record.end) as f64;
            let fraction = |at: Moment| nanoseconds(record.start, at) as f64 / length;
            let part = goodput::between(whole, fraction(from), fraction(to));
            let share = f64::from(gpus) / f64::from(record.gpus);
            goodput::add(&mut self.goodput, &part, share);
        }
    }
}

/// Months and days in order, other rows greatest first. Rows beyond the limit become one row
/// without a name.
fn sorted(rows: BTreeMap<Group<'_>, Totals>) -> Vec<UsageRow> {
    let mut rows: Vec<(Group<'_>, Totals)> = rows.into_iter().collect();
    // Stable: by name among equals.
    rows.sort_by_key(|(group, Totals { sum, .. })| match group {
        Group::Name(_) => std::cmp::Reverse((sum.gpu_ns, sum.milli_node_ns)),
        Group::Month(_) | Group::Day(_) => std::cmp::Reverse((0, 0)),
    });
    if rows.len() > MAX_ROWS {
        let mut rest = Totals::default();
        for (_, more) in rows.drain(MAX_ROWS - 1..) {
            rest.sum.gpu_ns += more.sum.gpu_ns;
            rest.sum.milli_node_ns += more.sum.milli_node_ns;
            rest.sum.attempts += more.sum.attempts;
            goodput::add(&mut rest.goodput, &more.goodput, 1.0);
        }
        rows.push((Group::Name(""), rest));
    }
    let date = |start: i64, length: usize| -> String {
        let text = time::format(&timestamp((start, 0)));
        text.chars().take(length).collect()
    };
    let row = |(group, Totals { sum, mut goodput }): (Group<'_>, Totals)| {
        let known = goodput::accounted_hours(&goodput);
        goodput.unmeasured_gpu_hours = (hours(sum.gpu_ns) - known).max(0.0);
        UsageRow {
            name: match group {
                Group::Name(name) => name.to_owned(),
                Group::Month(start) => date(start, "2026-11".len()),
                Group::Day(start) => date(start, "2026-11-05".len()),
            },
            gpu_hours: hours(sum.gpu_ns),
            node_hours: hours(sum.milli_node_ns) / 1000.0,
            attempts: sum.attempts,
            goodput: Some(goodput),
        }
    };
    rows.into_iter().map(row).collect()
}
