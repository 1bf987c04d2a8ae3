//! The Resources tab: how a job's GPU-hours were spent, its curves of GPU, CPU and memory use, and
//! what each GPU does now.

use axum::extract::Path;
use axum::response;
use maud::{Html, html};
use tonic::Status;
use trainyard_http::Calls;
use trainyard_proto::v1::{
    ExecutionState, GetJobUsageRequest, Job, JobUsage, ListNodeMetricsRequest, UsagePoint,
};
use trainyard_shared::job::curve::spans;
use trainyard_shared::job::log_metrics::short;

use super::attempts;
use super::lookup::{Ids, name};
use crate::auth::visitor::Visitor;
use crate::failure::Failure;
use crate::view::chart::{Chart, Series, Unit};
use crate::view::text::{bytes, href, length, link};
use crate::view::widgets::{bar, goodput, refused};

/// GPUs that get a row.
const GPUS: usize = 128;
/// Attempts that are drawn, the latest ones.
const ATTEMPTS: usize = 16;
const MIB: f64 = 1_048_576.0;

/// Reads one value of a sample.
type Measure = fn(&UsagePoint) -> Option<f64>;

pub(crate) const GPU_PERCENT: Measure = |it| it.gpu_percent.map(f64::from);
const CHARTS: [(&str, &str, Unit<'static>, Measure); 4] = [
    ("gpu", "GPU utilisation", Unit::Percent, GPU_PERCENT),
    ("gpu-memory", "Memory per GPU", Unit::Bytes, |it| {
        it.gpu_percent.map(|_| f64::from(it.gpu_memory_mib) * MIB)
    }),
    ("cpus", "Busy CPUs", Unit::Count("CPUs"), |it| {
        Some(it.cpus.into())
    }),
    ("memory", "Memory", Unit::Bytes, |it| {
        Some(f64::from(it.memory_mib) * MIB)
    }),
];

pub(crate) async fn read(calls: &Calls, job: &Job) -> Result<JobUsage, Status> {
    let request = GetJobUsageRequest {
        name: job.name.clone(),
    };
    Ok(calls.usage().get_job_usage(request).await?.into_inner())
}

/// A measure over Unix time. Each step is a plateau, and time without samples is a gap.
pub(crate) fn points(usage: &JobUsage, measure: Measure) -> Vec<(f64, f64)> {
    let mut points: Vec<(f64, f64)> = Vec::new();
    for attempt in usage.attempts.iter().rev().take(ATTEMPTS).rev() {
        let start = attempt.start_time.unwrap_or_default().seconds as f64;
        for (from, to, point) in attempt
            .usage
            .iter()
            .flat_map(|it| &it.curve)
            .flat_map(spans)
        {
            let Some(value) = measure(point) else {
                continue;
            };
            if points.last().is_some_and(|(end, _)| *end < start + from) {
                points.push((start + from, f64::NAN));
            }
            points.extend([(start + from, value), (start + to, value)]);
        }
    }
    points
}

/// The average over the sampled time, and the peak.
fn summary(usage: &JobUsage, measure: Measure) -> Option<[f64; 2]> {
    let curves = usage
        .attempts
        .iter()
        .filter_map(|it| it.usage.as_ref()?.curve.as_ref());
    let samples = curves
        .flat_map(|it| &it.points)
        .filter_map(|it| Some((measure(it)?, f64::from(it.sampled_seconds))));
    let (sum, seconds, peak) =
        samples.fold((0.0, 0.0, 0.0_f64), |(sum, all, peak), (value, seconds)| {
            (sum + value * seconds, all + seconds, peak.max(value))
        });
    (seconds > 0.0).then(|| [sum / seconds, peak])
}

pub(super) async fn tab(calls: &Calls, job: &Job) -> Html {
    let usage = read(calls, job).await;
    let every = if job.execution_state() == ExecutionState::Running {
        "20 s"
    } else {
        ""
    };
    html! {
        div #resources data-part {
            @match &usage {
                Ok(usage) => (history(job, usage)),
                Err(status) => section.card { (refused(status)) },
            }
        }
        div #gpus-now data-load=(format!("{}/gpus", href(&job.name))) data-every=(every) {}
        (attempts::card(job))
    }
}

fn history(job: &Job, usage: &JobUsage) -> Html {
    let statuses = job
        .attempts
        .iter()
        .flat_map(|it| &it.nodes)
        .filter_map(|it| it.status.as_ref());
    let peak = statuses
        .map(|it| it.peak_memory_bytes)
        .max()
        .filter(|peak| *peak > 0);
    let curves = usage
        .attempts
        .iter()
        .filter_map(|it| it.usage.as_ref()?.curve.as_ref());
    let step = curves.map(|it| it.step_seconds).max();
    html! {
        @if let Some(split) = usage.goodput.as_ref().filter(|_| usage.gpu_hours >= 0.000_5) {
            section.card { h2 { "Goodput of " (short((usage.gpu_hours * 1_000.0).round() / 1_000.0)) " GPU-hours" } (goodput(split)) }
        }
        div.cards.halves.job-cards {
            @for (id, title, unit, measure) in CHARTS {
                @if let Some(values) = summary(usage, measure) {
                    @let [average, peak] = values.map(|value| match unit {
                        Unit::Percent => format!("{value:.0} %"),
                        Unit::Bytes => bytes(value as u64),
                        _ => format!("{value:.1}"),
                    });
                    section.card {
                        p.metric { span.name { (title) } span.quiet { "average " (average) ", peak " (peak) } }
                        (Chart { id, title, unit, series: vec![Series::new(title, points(usage, measure)).filled()], ..Chart::default() }.draw())
                    }
                }
            }
        }
        p.quiet {
            @if let Some(step) = step { "Each step is an average over up to " (length(step.into())) ". " }
            @else if job.attempts.is_empty() { "Resource usage is recorded while the job runs. " }
            @else { "No usage has been recorded. Nodes take a sample every few seconds while the job runs. " }
            @if let Some(peak) = peak { "The highest memory usage on a node was " (bytes(peak)) "." }
        }
    }
}

/// What the job's GPUs do now. The page loads this separately, because it asks the nodes.
pub(crate) async fn gpus(
    visitor: Visitor,
    Path(ids): Path<Ids>,
) -> Result<response::Html<String>, Failure> {
    let job = name(&ids)?;
    let request = ListNodeMetricsRequest {
        job: job.clone(),
        ..ListNodeMetricsRequest::default()
    };
    let nodes = match visitor.calls().nodes().list_node_metrics(request).await {
        // The job is not running.
        Err(status) if status.code() == tonic::Code::FailedPrecondition => Vec::new(),
        found => found?.into_inner().nodes,
    };
    let all = nodes
        .iter()
        .flat_map(|node| node.gpus.iter().map(move |gpu| (node, gpu)));
    let own: Vec<_> = all.filter(|(_, gpu)| gpu.job == job).collect();
    let drawn = html! {
        @if !own.is_empty() { section.card {
            h2 { "GPUs now" }
            table.plain {
                thead { tr { th { "Node" } th { "GPU" } th.number { "Utilisation" } th.bars.wide {} th.number { "Memory" } } }
                tbody { @for (node, gpu) in own.iter().take(GPUS) { tr {
                    @let busy = u64::from(gpu.busy_percent.min(100));
                    td { (link(&node.node)) } td { (gpu.index) } td.number { (busy) " %" }
                    td.bars.wide { (bar(&[("used", busy), ("none", 100 - busy)])) }
                    td.number { (bytes(gpu.memory_bytes)) " of " (bytes(gpu.total_memory_bytes)) }
                } } }
            }
            @if own.len() > GPUS { p.quiet { "And " (own.len() - GPUS) " more; " code { "trainyard job top" } " lists all." } }
        } }
        @for node in nodes.iter().filter(|node| !node.error.is_empty()).take(3) { p.remark { (link(&node.node)) ": " (node.error) } }
    };
    Ok(response::Html(drawn.into_string()))
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{AttemptUsage, JobAttemptUsage, UsageCurve};

    use super::*;

    #[test]
    fn time_without_samples_is_a_gap_and_no_part_of_the_average() {
        let point = |offset_seconds, percent, sampled_seconds| UsagePoint {
            offset_seconds,
            sampled_seconds,
            gpu_percent: Some(percent),
            ..UsagePoint::default()
        };
        let curve = UsageCurve {
            step_seconds: 10,
            points: vec![point(0, 90.0, 10.0), point(30, 0.0, 5.0)],
            end_seconds: 35.0,
            ..Default::default()
        };
        let attempt = JobAttemptUsage {
            usage: Some(AttemptUsage {
                curve: Some(curve),
                ..AttemptUsage::default()
            }),
            ..JobAttemptUsage::default()
        };
        let usage = JobUsage {
            attempts: vec![attempt],
            ..JobUsage::default()
        };
        let drawn = format!("{:?}", points(&usage, GPU_PERCENT));
        assert_eq!(
            drawn,
            "[(0.0, 90.0), (10.0, 90.0), (30.0, NaN), (30.0, 0.0), (35.0, 0.0)]"
        );
        assert_eq!(summary(&usage, GPU_PERCENT), Some([60.0, 90.0]));
    }
}
