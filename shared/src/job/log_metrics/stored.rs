//! Reads the summaries that a job stores. Pure.

use trainyard_proto::v1::{Job, PrintedMetric};

use super::names::is_loss;
use crate::job::trial;

/// The metrics of a job: the extremes over all attempts, and the last value from the latest attempt
/// that printed the metric. Within an attempt, the first node that printed a metric counts, unless
/// a loss has turned from finite to NaN or infinity on another. A stopped trial does not count.
#[must_use]
pub fn metrics(job: &Job) -> Vec<PrintedMetric> {
    let mut found: Vec<PrintedMetric> = Vec::new();
    for attempt in trial::without_stopped(&job.attempts).iter().rev() {
        let statuses = attempt.nodes.iter().filter_map(|node| node.status.as_ref());
        let mut seen: Vec<&str> = Vec::new();
        let printed = statuses.flat_map(|status| &status.metrics);
        let diverged: Vec<_> = printed
            .clone()
            .filter(|it| !it.last.is_finite() && range(it).is_some() && is_loss(&it.name))
            .collect();
        for metric in printed {
            if seen.contains(&metric.name.as_str()) {
                continue;
            }
            seen.push(&metric.name);
            let metric = diverged
                .iter()
                .find(|it| it.name == metric.name)
                .map_or(metric, |it| it);
            match found.iter_mut().find(|known| known.name == metric.name) {
                Some(known) => {
                    known.lowest = known.lowest.min(metric.lowest);
                    known.highest = known.highest.max(metric.highest);
                }
                None => found.push(metric.clone()),
            }
        }
    }
    found
}

/// The last value, which may be NaN or infinite.
#[must_use]
pub fn last_value(metric: &PrintedMetric) -> f64 {
    if metric.last_is_nan {
        f64::NAN
    } else {
        metric.last
    }
}

/// The lowest and the highest finite value. `None`: no value was finite, or all are from unfinished
/// passes.
#[must_use]
pub fn range(metric: &PrintedMetric) -> Option<(f64, f64)> {
    (metric.lowest <= metric.highest).then_some((metric.lowest, metric.highest))
}

/// A loss whose last value is not finite. Other metrics do not show divergence: an infinite
/// gradient norm is normal in mixed precision.
#[must_use]
pub fn diverged_loss(metrics: &[PrintedMetric]) -> Option<&PrintedMetric> {
    let has_diverged = |it: &&PrintedMetric| !it.last.is_finite() && is_loss(&it.name);
    metrics.iter().find(has_diverged)
}
