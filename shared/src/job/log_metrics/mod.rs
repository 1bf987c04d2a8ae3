//! Metrics that scripts print, such as `loss=0.12`: finds them in log lines, summarises them, and reads the summaries that a job stores.
//! Agents, the CLI and the dashboard all use this module. Pure.
//!
//! NaN is never stored as a number, because a status that contains it would differ from itself and be reported forever. Read the last
//! value of a stored metric with [`last_value`].

mod names;
mod pairs;
mod parser;
mod summary;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;

use trainyard_proto::v1::{Job, PrintedMetric};

pub use names::{COUNTERS, is_less_better, relevance, resolve};
pub use parser::{Evidence, Parser, Reading, Source, may_have_readings};
pub use summary::{METRICS_MAX, Summary};

/// The metrics of a job: the extremes over all attempts, and the last value from the latest attempt that printed the metric. Within an
/// attempt, the first node that printed a metric counts.
#[must_use]
pub fn metrics(job: &Job) -> Vec<PrintedMetric> {
    let mut found: Vec<PrintedMetric> = Vec::new();
    for attempt in job.attempts.iter().rev() {
        let statuses = attempt.nodes.iter().filter_map(|node| node.status.as_ref());
        let mut seen: Vec<&str> = Vec::new();
        for metric in statuses.flat_map(|status| &status.metrics) {
            if seen.contains(&metric.name.as_str()) {
                continue;
            }
            seen.push(&metric.name);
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
    match metric.last_is_nan {
        true => f64::NAN,
        false => metric.last,
    }
}

/// The lowest and the highest finite value. `None`: no value was finite.
#[must_use]
pub fn range(metric: &PrintedMetric) -> Option<(f64, f64)> {
    (metric.lowest <= metric.highest).then_some((metric.lowest, metric.highest))
}

/// A loss whose last value is not finite. Other metrics do not show divergence: an infinite gradient norm is normal in mixed precision.
#[must_use]
pub fn diverged_loss(metrics: &[PrintedMetric]) -> Option<&PrintedMetric> {
    let has_diverged = |it: &&PrintedMetric| !it.last.is_finite() && names::is_loss(&it.name);
    metrics.iter().find(has_diverged)
}

/// How a job did by one metric.
#[derive(Debug, Clone, Copy)]
pub struct Score {
    /// The best finite value, or the last value if none was finite.
    pub best: f64,
    /// The last value.
    pub last: f64,
    /// The last value of this metric or of a loss is not finite.
    pub has_diverged: bool,
    is_least: bool,
}

impl Score {
    /// `is_least`: lower values are better. `None`: the job has not printed the metric.
    #[must_use]
    pub fn of(job: &Job, name: &str, is_least: bool) -> Option<Self> {
        let metrics = metrics(job);
        let metric = metrics.iter().find(|metric| metric.name == name)?;
        let last = last_value(metric);
        let (lowest, highest) = range(metric).unwrap_or((last, last));
        Some(Self {
            best: if is_least { lowest } else { highest },
            last,
            has_diverged: !last.is_finite() || diverged_loss(&metrics).is_some(),
            is_least,
        })
    }

    /// Orders the better score first. A job that has diverged comes after all others.
    #[must_use]
    pub fn rank(&self, other: &Self) -> Ordering {
        let group = |score: &Self| (score.has_diverged, !score.best.is_finite());
        group(self).cmp(&group(other)).then(match self.is_least {
            true => self.best.total_cmp(&other.best),
            false => other.best.total_cmp(&self.best),
        })
    }
}

/// The value with the digits that matter.
#[must_use]
pub fn short(value: f64) -> String {
    if value.is_nan() {
        return "NaN".to_owned();
    }
    let size = value.abs();
    if value == 0.0 || value.fract() == 0.0 && size < 1e9 || (0.001..1e9).contains(&size) {
        let text = format!("{value:.4}");
        return text.trim_end_matches('0').trim_end_matches('.').to_owned();
    }
    format!("{value:.3e}")
}
