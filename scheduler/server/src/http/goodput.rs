//! The metrics of goodput: this month's GPU-hours by how they were spent, for each workspace, user
//! and GPU model.
//!
//! They are gauges, because productive time becomes lost time when an attempt is interrupted.

use std::collections::BTreeMap;
use std::time::Instant;

use prost_types::Timestamp;
use trainyard_core::census::{MAX_ROWS, OTHERS};
use trainyard_proto::v1::{ReportUsageRequest, UsageGrouping, UsageRow};
use trainyard_runtime::daemon::prometheus::Page;
use trainyard_shared::job::goodput::{Part, PerPart, parts};
use trainyard_shared::text::time::month_of;

use crate::context::Context;
use crate::context::term::Leadership;

/// Each metric with its label and its grouping.
const METRICS: [(&str, &str, UsageGrouping); 3] = [
    (
        "trainyard_workspace_month_gpu_seconds",
        "workspace",
        UsageGrouping::Workspace,
    ),
    (
        "trainyard_user_month_gpu_seconds",
        "user",
        UsageGrouping::User,
    ),
    (
        "trainyard_model_month_gpu_seconds",
        "model",
        UsageGrouping::GpuModel,
    ),
];
/// Reports are used again for this many times the time that they took, which bounds their share of
/// a CPU.
const REUSE: u32 = 20;

/// Writes the metrics.
pub(super) fn write(page: &mut Page, context: &Context, leadership: &Leadership) {
    let mut cache = leadership.usage.reports.lock();
    cache.take_if(|(until, _)| *until <= Instant::now());
    let (_, reports) = cache.get_or_insert_with(|| {
        let started = Instant::now();
        let reports = reports(context, leadership);
        (started + started.elapsed() * REUSE, reports)
    });
    for ((name, label, _), rows) in METRICS.into_iter().zip(reports.iter()) {
        let mut sums: BTreeMap<&str, PerPart<f64>> = BTreeMap::new();
        for (place, row) in rows.iter().filter(|row| row.gpu_hours > 0.0).enumerate() {
            let key = if place + 1 < MAX_ROWS {
                row.name.trim_start_matches("workspaces/")
            } else {
                OTHERS
            };
            let hours = parts(&row.goodput.unwrap_or_default());
            for (sum, hours) in sums.entry(key).or_default().iter_mut().zip(hours) {
                *sum += hours * 3_600.0;
            }
        }
        if sums.is_empty() {
            // A sum over the metric is then 0 instead of absent.
            sums.insert("-", [0.0; Part::ALL.len()]);
        }
        // The uses are `productive`, `idle`, `startup`, `lost`, `stalled`, `unmeasured` and
        // `unknown`. It includes running jobs, whose productive time can become lost time.
        let help = format!("GPU time of this calendar month (UTC), by {label} and by use.");
        let mut metric = page.gauge(name, &help);
        for (key, seconds) in sums {
            for (part, seconds) in Part::ALL.into_iter().zip(seconds) {
                metric.with(&[(label, key), ("use", part.name())], seconds);
            }
        }
    }
}

fn reports(context: &Context, leadership: &Leadership) -> [Vec<UsageRow>; 3] {
    let (samples, now) = (leadership.usage.samples(), context.clock.now());
    let accounts = context.state().accounts(&samples, &now);
    let seconds = month_of(now.seconds).map_or(0, |month| month.start);
    METRICS.map(|(_, _, grouping)| {
        let request = ReportUsageRequest {
            start_time: Some(Timestamp { seconds, nanos: 0 }),
            group_by: grouping.into(),
            ..ReportUsageRequest::default()
        };
        accounts.report(&request).rows
    })
}
