//! The curves of the compared jobs. The page loads them separately, because they are read from the
//! jobs' logs.

use std::sync::Arc;

use axum::Extension;
use axum::extract::{Path, Query};
use axum::response;
use maud::{Html, html};
use tokio::task::JoinSet;
use tonic::Status;
use trainyard_proto::v1::{Job, JobUsage};

use super::parameters::label;
use super::query::CompareQuery;
use super::ranking::get_all;
use crate::auth::visitor::Visitor;
use crate::failure::Failure;
use crate::pages::job::curves::{self, CurveCache, Curves};
use crate::pages::job::resource_usage::{self, GPU_PERCENT};
use crate::view::chart::{Axis, Chart, LINES, Series, Unit};
use crate::view::text::href;

/// Metrics that get a small chart below the large one.
pub(super) const SMALL: usize = 3;

/// What was read of one job.
struct Run {
    label: String,
    job: Job,
    curves: Result<Arc<Curves>, Status>,
    usage: JobUsage,
}

impl Run {
    fn series(&self, points: Vec<(f64, f64)>) -> Series {
        Series::new(&self.label, points).link(href(&self.job.name))
    }
}

/// The curves of `metric` and of each `also`, and the GPU utilisation.
pub(crate) async fn curves(
    visitor: Visitor,
    Extension(known): Extension<CurveCache>,
    place: Option<Path<(String, String)>>,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<response::Html<String>, Failure> {
    let mut wanted = CompareQuery::read(place.map(|it| it.0), &query);
    wanted.jobs.truncate(LINES);
    let jobs = get_all(&visitor.calls(), &wanted.jobs).await?;
    let mut asked = JoinSet::new();
    for (place, job) in jobs.iter().enumerate() {
        let label = label(job, jobs.iter());
        let (calls, known, job) = (visitor.calls(), known.clone(), job.clone());
        asked.spawn(async move {
            let (curves, usage) = tokio::join!(
                curves::of(&calls, &known, &job),
                resource_usage::read(&calls, &job)
            );
            (
                place,
                Run {
                    label,
                    job,
                    curves,
                    usage: usage.unwrap_or_default(),
                },
            )
        });
    }
    let mut runs = asked.join_all().await;
    runs.sort_by_key(|(place, _)| *place);
    let runs: Vec<Run> = runs.into_iter().map(|(_, run)| run).collect();
    let others = query.iter().filter(|(key, _)| key == "also").take(SMALL);
    let drawn = html! {
        @if let Some(chart) = metric(&runs, &wanted.metric, true) { (chart) }
        @else { p.quiet { "The logs have no curve of this metric." } }
        @for run in &runs { @if let Err(status) = &run.curves { p.remark { (trainyard_shared::job::accessors::short_name(&run.job)) ": " (status.message()) } } }
        div.small-charts {
            @for (_, name) in others { @if let Some(chart) = metric(&runs, name, false) { div { h2 { (name) } (chart) } } }
            @if let Some(chart) = utilisation(&runs) { div { h2 { "GPU utilisation" } (chart) } }
        }
    };
    Ok(response::Html(drawn.into_string()))
}

/// `None` if no log has the metric.
fn metric(runs: &[Run], name: &str, is_large: bool) -> Option<Html> {
    let curves: Vec<_> = runs
        .iter()
        .map(|run| run.curves.as_ref().ok()?.find(name))
        .collect();
    let axis = curves.iter().flatten().next()?.axis();
    // Curves along different counters would say nothing about each other.
    let is_mixed = curves.iter().flatten().any(|curve| curve.axis() != axis);
    let series = runs.iter().zip(&curves).map(|(run, curve)| {
        let points = curve.map_or(&[][..], |curve| &curve.points);
        let (first, last) = (
            points.first().map_or(0.0, |it| it.0),
            points.last().map_or(0.0, |it| it.0),
        );
        let progress = |(x, y): &(f64, f64)| {
            (
                100.0 * (x - first) / (last - first).max(f64::MIN_POSITIVE),
                *y,
            )
        };
        run.series(if is_mixed {
            points.iter().map(progress).collect()
        } else {
            points.to_vec()
        })
    });
    let x = Axis::Number(if is_mixed { "% of the run" } else { axis });
    Some(
        Chart {
            id: &format!("metric-{name}"),
            title: name,
            x,
            series: series.collect(),
            is_large,
            ..Chart::default()
        }
        .draw(),
    )
}

/// `None` if no GPU was measured.
fn utilisation(runs: &[Run]) -> Option<Html> {
    let all: Vec<_> = runs
        .iter()
        .map(|run| resource_usage::points(&run.usage, GPU_PERCENT))
        .collect();
    all.iter().flatten().next()?;
    let series = runs.iter().zip(all).map(|(run, points)| {
        let start = points.first().map_or(0.0, |it| it.0);
        run.series(
            points
                .into_iter()
                .map(|(x, y)| ((x - start) / 60.0, y))
                .collect(),
        )
    });
    let chart = Chart {
        id: "gpus",
        title: "GPU utilisation",
        x: Axis::Number("minute"),
        unit: Unit::Percent,
        series: series.collect(),
        ..Chart::default()
    };
    Some(chart.draw())
}
