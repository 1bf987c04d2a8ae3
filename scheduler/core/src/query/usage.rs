//! Reports the resources that attempts used in any period. Finished attempts come from the ledger, and running attempts from the jobs.
//!
//! Totals are exact: times are clipped to the period in nanoseconds and converted to hours only at the end.

use std::collections::BTreeMap;

use prost_types::Timestamp;
use trainyard_proto::store::v1::UsageRecord;
use trainyard_proto::v1::{ReportUsageRequest, ReportUsageResponse, UsageGrouping, UsageRow};

use crate::model::job::workspace_of;
use crate::state::State;
use crate::state::ledger::{Record, Sum, hours, timestamp};

/// Most rows of a report, the one for the rest included.
const MAX_ROWS: usize = 10_000;

/// What stands for a user that is not known.
const NOBODY: &str = "-";

impl State {
    /// Sums of a period, grouped. Attempts that have not ended count up to `now`.
    pub fn report_usage(
        &self,
        request: &ReportUsageRequest,
        now: &Timestamp,
    ) -> ReportUsageResponse {
        let prefix = match request.parent.as_str() {
            "" => String::new(),
            parent => format!("{parent}/"),
        };
        let to = request.end_time.as_ref().unwrap_or(now);
        let to = (to.seconds, to.nanos);
        let live = self.live_usage(now);
        let from = match request.start_time.as_ref() {
            Some(start) => (start.seconds, start.nanos),
            None => self
                .usage
                .from(0)
                .chain(&live)
                .map(|r| r.start)
                .min()
                .unwrap_or(to)
                .min(to),
        };
        let mut sums: BTreeMap<&str, Sum> = BTreeMap::new();
        let ended = self.usage.ended_before(from);
        for record in self.usage.from(ended).chain(&live) {
            if record.touches(from, to) && record.job.starts_with(&prefix) {
                let group = group(record, request.group_by());
                record.add_to(sums.entry(group).or_default(), from, to);
            }
        }
        ReportUsageResponse {
            rows: rows(sums),
            start_time: Some(timestamp(from)),
            end_time: Some(timestamp(to)),
            complete_since: self.usage.complete_since(),
        }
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

fn group(record: &Record, by: UsageGrouping) -> &str {
    match by {
        UsageGrouping::Unspecified | UsageGrouping::Workspace => workspace_of(&record.job),
        UsageGrouping::Experiment => record
            .job
            .split_once("/jobs/")
            .map_or(&*record.job, |(experiment, _)| experiment),
        UsageGrouping::Job => &record.job,
        UsageGrouping::User if record.user.is_empty() => NOBODY,
        UsageGrouping::User => &record.user,
    }
}

/// Greatest first; what is too much becomes one row without a name.
fn rows(sums: BTreeMap<&str, Sum>) -> Vec<UsageRow> {
    let mut sums: Vec<(&str, Sum)> = sums.into_iter().collect();
    // Stable: by name among equals.
    sums.sort_by_key(|(_, sum)| std::cmp::Reverse((sum.gpu_ns, sum.milli_node_ns)));
    if sums.len() > MAX_ROWS {
        let rest = sums.split_off(MAX_ROWS - 1);
        let sum = rest.iter().fold(Sum::default(), |a, (_, b)| Sum {
            gpu_ns: a.gpu_ns + b.gpu_ns,
            milli_node_ns: a.milli_node_ns + b.milli_node_ns,
            attempts: a.attempts + b.attempts,
        });
        sums.push(("", sum));
    }
    sums.into_iter()
        .map(|(name, sum)| UsageRow {
            name: name.to_owned(),
            gpu_hours: hours(sum.gpu_ns),
            node_hours: hours(sum.milli_node_ns) / 1000.0,
            attempts: sum.attempts,
        })
        .collect()
}
