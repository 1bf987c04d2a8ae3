//! The Metrics card: a curve for each metric that a job prints, with its last, lowest and highest value.

use axum::Extension;
use axum::extract::Path;
use axum::response::Html;
use maud::{Markup, html};
use trainyard_proto::v1::Job;
use trainyard_shared::job::log_metrics::{
    COUNTERS, diverged_loss, last_value, metrics, range, short,
};

use super::curves::{self, CurveCache, Curves};
use super::lookup::{Ids, get, is_live, name};
use crate::auth::visitor::Visitor;
use crate::failure::Failure;
use crate::view::chart::chart;
use crate::view::text::href;
use crate::view::widgets::refused;

/// The place of the curves. They are fetched by the page, since a log takes longer than the rest.
pub(super) fn card(job: &Job) -> Markup {
    let every = if is_live(job) { "20 s" } else { "" };
    html! {
        @if !metrics(job).is_empty() || is_live(job) {
            section.card #printed {
                h2 { "Metrics" }
                div #scripts data-load=(format!("{}/curves", href(&job.name))) data-every=(every) { p.quiet { "Reading the log…" } }
            }
        }
    }
}

/// The curves.
pub(crate) async fn curves(
    visitor: Visitor,
    Extension(known): Extension<CurveCache>,
    Path(ids): Path<Ids>,
) -> Result<Html<String>, Failure> {
    let calls = visitor.calls();
    let job = get(&calls, &name(&ids)?).await?;
    let curves = curves::of(&calls, &known, &job).await;
    let drawn = html! {
        @match &curves {
            Ok(curves) => (draw(&job, curves)),
            Err(status) => { (draw(&job, &Curves::default())) (refused(status)) },
        }
    };
    Ok(Html(drawn.into_string()))
}

fn draw(job: &Job, curves: &Curves) -> Markup {
    let kept = metrics(job);
    let diverged = diverged_loss(&kept).cloned();
    let is_counter = |name: &str| COUNTERS.contains(&name);
    let (counters, numbers): (Vec<_>, Vec<_>) = kept
        .into_iter()
        .partition(|metric| is_counter(&metric.name));
    let new = curves
        .all
        .iter()
        .filter(|curve| !numbers.iter().any(|metric| metric.name == curve.name));
    let plot = |name: &str| {
        let curve = curves.find(name);
        curve.map(|curve| chart("", &[(name, curve.points.as_slice())], curve.along))
    };
    html! {
        @if numbers.is_empty() && curves.all.is_empty() {
            p.quiet { "The job has not printed any metrics yet. Metrics printed as " code { "loss=0.1" } " or as JSON lines are plotted here." }
        }
        @if let Some(loss) = &diverged {
            p.problem { "The job has diverged: " (loss.name) " is " (short(last_value(loss))) "." }
        }
        @if !counters.is_empty() {
            p.quiet { @for metric in &counters { (metric.name) " " strong { (short(last_value(metric))) } " " } }
        }
        @for metric in &numbers {
            p.metric {
                span.name { (metric.name) } strong { (short(last_value(metric))) }
                @if let Some((lowest, highest)) = range(metric) { span.quiet { (short(lowest)) " to " (short(highest)) } }
            }
            @if let Some(plot) = plot(&metric.name) { (plot) }
        }
        @for curve in new {
            p.metric {
                span.name { (curve.name) }
                @if let Some((_, value)) = curve.points.last() { strong { (short(*value)) } }
            }
            @if let Some(plot) = plot(&curve.name) { (plot) }
        }
    }
}
