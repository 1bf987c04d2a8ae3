//! Metrics that scripts print, such as `loss=0.12`: finds them in log lines, summarises them, and reads the summaries that a job stores.
//! Agents, the CLI and the dashboard all use this module. Pure.
//!
//! NaN is never stored as a number, because a status that contains it would differ from itself and be reported forever. Read the last
//! value of a stored metric with [`last_value`].

mod direction;
mod names;
mod pairs;
mod parser;
mod passes;
mod rounds;
mod score;
mod summary;
mod tables;
#[cfg(test)]
mod tests;

use trainyard_proto::v1::{AttemptNodePhase, AttemptNodeStatus, Job, JobSpec, PrintedMetric};

use super::accessors::has_ended;
pub use direction::Direction;
pub use names::{COUNTERS, is_loss, relevance, resolve};
pub use parser::{Evidence, Parser, Reading, Source, may_have_readings};
pub use score::Score;
pub use summary::{METRICS_MAX, NAME_MAX, Summary};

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

/// The lowest and the highest finite value. `None`: no value was finite, or all are from unfinished passes.
#[must_use]
pub fn range(metric: &PrintedMetric) -> Option<(f64, f64)> {
    (metric.lowest <= metric.highest).then_some((metric.lowest, metric.highest))
}

/// A loss whose last value is not finite. Other metrics do not show divergence: an infinite gradient norm is normal in mixed precision.
#[must_use]
pub fn diverged_loss(metrics: &[PrintedMetric]) -> Option<&PrintedMetric> {
    let has_diverged = |it: &&PrintedMetric| !it.last.is_finite() && is_loss(&it.name);
    metrics.iter().find(has_diverged)
}

/// What the user of a job should know about its metrics: an option that has nothing to act on, and metrics that may be missing.
#[must_use]
pub fn warnings(job: &Job) -> Vec<String> {
    let is_full = statuses(job).any(|status| status.metrics.len() >= METRICS_MAX);
    let full = is_full.then(|| {
        format!("A node keeps only {METRICS_MAX} metrics; when an attempt ends, its execution.log names any that were left out.")
    });
    unchecked(job).into_iter().chain(full).collect()
}

/// A warning if the job has run with `--fail-on-nan`, and has no loss.
#[must_use]
pub fn unchecked(job: &Job) -> Option<String> {
    let has_run = |status: &AttemptNodeStatus| {
        status.phase() == AttemptNodePhase::Running || status.exit_code.is_some()
    };
    let mut metrics = statuses(job).flat_map(|status| &status.metrics);
    let is_unchecked = job.spec.as_ref().is_some_and(fails_on_nan)
        && statuses(job).any(has_run)
        && !metrics.any(|metric| is_loss(&metric.name));
    is_unchecked.then(|| no_loss(has_ended(job)))
}

fn statuses(job: &Job) -> impl Iterator<Item = &AttemptNodeStatus> {
    let nodes = job.attempts.iter().flat_map(|attempt| &attempt.nodes);
    nodes.filter_map(|node| node.status.as_ref())
}

/// Whether the job has `--fail-on-nan`.
#[must_use]
pub fn fails_on_nan(spec: &JobSpec) -> bool {
    let constraints = spec.constraints.as_ref();
    constraints.is_some_and(|constraints| constraints.fail_on_nan)
}

/// Says that `--fail-on-nan` has nothing to check.
#[must_use]
pub fn no_loss(has_ended: bool) -> String {
    let found = if has_ended {
        "found no loss in the job's output, so it checked nothing"
    } else {
        "has found no loss in the job's output yet, so it cannot stop the job"
    };
    format!("--fail-on-nan {found}; print the loss as `loss=0.5`.")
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
