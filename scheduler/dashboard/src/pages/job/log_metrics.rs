//! The Metrics tab: a curve for each metric that a job prints, with its last, lowest and highest
//! value.
//!
//! The numbers are those that `job show` prints. While the job runs, the log can be newer than its
//! node's last report, and then counts.

use axum::Extension;
use axum::extract::Path;
use axum::response;
use maud::{Html, html};
use trainyard_proto::v1::{Job, PrintedMetric};
use trainyard_shared::job::log_metrics::{COUNTERS, last_value, metrics, range, relevance, short};

use super::curves::{self, Curve, CurveCache, Curves};
use super::lookup::{Ids, get, is_live, name};
use crate::auth::visitor::Visitor;
use crate::failure::Failure;
use crate::view::chart::{Axis, Chart, Series};
use crate::view::text::href;
use crate::view::widgets::refused;

/// The page loads the curves separately, because a log takes longer to read than the rest.
pub(super) fn tab(job: &Job) -> Html {
    let every = if is_live(job) { "20 s" } else { "" };
    html! {
        div #printed data-load=(format!("{}/curves", href(&job.name))) data-every=(every) { (draw(job, None)) }
    }
}

/// The content of the tab.
pub(crate) async fn curves(
    visitor: Visitor,
    Extension(known): Extension<CurveCache>,
    Path(ids): Path<Ids>,
) -> Result<response::Html<String>, Failure> {
    let calls = visitor.calls();
    let job = get(&calls, &name(&ids)?).await?;
    let drawn = match curves::of(&calls, &known, &job).await {
        Ok(curves) => draw(&job, Some(curves.as_ref())),
        Err(status) => html! { (refused(&status)) (draw(&job, None)) },
    };
    Ok(response::Html(drawn.into_string()))
}

/// `curves` is `None` if the log has not been read.
fn draw(job: &Job, curves: Option<&Curves>) -> Html {
    let stored = metrics(job);
    let find = |name: &str| stored.iter().find(|it| it.name == name);
    let read = curves
        .into_iter()
        .flat_map(|it| &it.all)
        .map(|it| it.name.as_str());
    let mut names: Vec<&str> = stored
        .iter()
        .map(|it| it.name.as_str())
        .chain(read.filter(|name| find(name).is_none()))
        .collect();
    names.retain(|name| !COUNTERS.contains(name));
    names.sort_by_key(|name| relevance(name));
    let counters = COUNTERS.into_iter().filter_map(|name| {
        let read = curves
            .into_iter()
            .flat_map(|it| &it.counters)
            .find(|(own, _)| *own == name);
        Some((
            name,
            latest(job, find(name), read.map(|(_, value)| *value))?,
        ))
    });
    html! {
        @if names.is_empty() {
            p.card.quiet { "The job has not printed any metrics. Metrics printed as " code { "loss=0.1" } " or as JSON lines are plotted here." }
        }
        div.cards.halves.job-cards {
            @for name in &names { (card(job, name, find(name), curves.and_then(|it| it.find(name)))) }
        }
        p.quiet {
            @for (name, value) in counters { "Last " (name) ": " strong { (short(value)) } ". " }
            @if curves.is_some_and(|it| it.is_sampled) { "The log is long, so the curves are drawn from evenly spaced parts of it. " }
            @if job.attempts.len() > 1 && !names.is_empty() { "Curves cover all attempts, and a later attempt replaces the steps that it repeats. " }
            @for number in curves.into_iter().flat_map(|curves| &curves.missing) { "The files of attempt " (number) " could not be read. " }
        }
    }
}

fn latest(job: &Job, stored: Option<&PrintedMetric>, read: Option<f64>) -> Option<f64> {
    let stored = stored.map(last_value);
    if is_live(job) {
        read.or(stored)
    } else {
        stored.or(read)
    }
}

fn lines(curve: &Curve) -> Vec<Series> {
    let mut lines = vec![Series::new(&curve.name, curve.points.clone())];
    if !curve.abandoned.is_empty() {
        lines.push(Series::new("earlier attempts", curve.abandoned.clone()).tone("away"));
    }
    lines
}

fn card(job: &Job, name: &str, stored: Option<&PrintedMetric>, curve: Option<&Curve>) -> Html {
    let points = curve.map_or(&[][..], |it| &it.points);
    let lags = stored.is_some() && curve.is_some_and(|curve| curve.is_recorded);
    let read = points.last().filter(|_| !lags).map(|(_, value)| *value);
    let last = latest(job, stored, read).unwrap_or(f64::NAN);
    let values = points
        .iter()
        .map(|(_, value)| (*value, *value))
        .filter(|(value, _)| value.is_finite());
    let extremes = values
        .chain(stored.and_then(range))
        .reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
    let since = curve
        .filter(|it| !it.along.is_empty())
        .and_then(|it| Some((it.along, it.diverged_at?)));
    html! {
        section.card {
            p.metric {
                span.name { (name) }
                @if let Some((lowest, highest)) = extremes { span.quiet { (short(lowest)) " to " (short(highest)) } " " }
                strong.diverged[!last.is_finite()] title="Last value" {
                    (short(last))
                    @if let Some((counter, at)) = since.filter(|_| !last.is_finite()) { " since " (counter) " " (short(at)) }
                }
            }
            @if let Some(curve) = curve {
                (Chart { id: name, title: name, x: Axis::Number(curve.axis()), series: lines(curve), ..Chart::default() }.draw())
            }
        }
    }
}
