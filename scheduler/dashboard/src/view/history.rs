//! Charts of GPU allocation, use and queue length over a day, a week or a month, from the answers
//! of `trainyard usage history`.

use std::collections::BTreeMap;

use maud::{Html, html};
use prost_types::Timestamp;
use tonic::Status;
use trainyard_http::Calls;
use trainyard_proto::v1::{GetUsageHistoryRequest, UsageHistory, UsageHistoryPoint};
use trainyard_shared::names::WorkspaceName;
use trainyard_shared::text::time;

use crate::view::chart::{Chart, Series, Unit};
use crate::view::text::last;
use crate::view::widgets::card;

/// The periods that a reader can choose. The first is the default.
const PERIODS: [Period; 3] = [
    Period {
        key: "day",
        label: "24 hours",
        seconds: 86_400,
    },
    Period {
        key: "week",
        label: "7 days",
        seconds: 7 * 86_400,
    },
    Period {
        key: "month",
        label: "30 days",
        seconds: 30 * 86_400,
    },
];
/// The schedulers choose a coarser step for a period that is even one second longer than a finer
/// step covers.
const MARGIN_S: i64 = 60;
/// A chart starts with the first record, but covers at least this time.
const SHORTEST_S: i64 = 300;

/// A period that ends now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Period {
    key: &'static str,
    pub(crate) label: &'static str,
    seconds: i64,
}

impl Period {
    /// The one that `period` in the query names.
    pub(crate) fn of(query: &BTreeMap<String, String>) -> Self {
        let wanted = query.get("period").map_or("", String::as_str);
        let found = PERIODS.into_iter().find(|it| it.key == wanted);
        found.unwrap_or(PERIODS[0])
    }

    /// When it starts.
    pub(crate) fn start(self, now: &Timestamp) -> Timestamp {
        time::from_seconds(now.seconds - self.seconds + MARGIN_S)
    }

    /// Links to the same page with each period.
    pub(crate) fn tabs(self) -> Html {
        html! {
            nav.segments aria-label="Period" { @for period in PERIODS {
                a href=(format!("?period={}", period.key)) aria-current=[(period == self).then_some("true")] { (period.label) }
            } }
        }
    }

    /// The history of a workspace or a cluster, or of everything that the visitor can read (empty).
    pub(crate) async fn history(
        self,
        calls: &Calls,
        name: &str,
        now: &Timestamp,
    ) -> Result<UsageHistory, Status> {
        let read = async |start: Timestamp| {
            let request = GetUsageHistoryRequest {
                name: name.to_owned(),
                start_time: Some(start),
                end_time: None,
            };
            Ok::<_, Status>(calls.usage().get_usage_history(request).await?.into_inner())
        };
        let history = read(self.start(now)).await?;
        // A history that is much shorter than the period may be available in finer steps.
        match first_time(&history)
            .filter(|first| (1..self.seconds / 4).contains(&(now.seconds - first)))
        {
            Some(seconds) => read(time::from_seconds(seconds)).await,
            None => Ok(history),
        }
    }

    /// The two cards.
    pub(crate) fn charts(self, history: &Result<UsageHistory, Status>, now: &Timestamp) -> Html {
        let first = history.as_ref().ok().and_then(first_time);
        let start = first.map_or(self.start(now).seconds, |first| {
            first.min(now.seconds - SHORTEST_S)
        });
        let span = Some((start as f64, now.seconds as f64));
        let chart = |id, title, noun, series| {
            let unit = Unit::Count(noun);
            Chart {
                id,
                title,
                unit,
                series,
                span,
                ..Chart::default()
            }
            .draw()
        };
        html! {
            div.split {
                (card("gpu-history", "GPU allocation and use", history, |history| {
                    chart("gpus-over-time", "GPUs over time", "GPUs", gpu_series(history))
                }))
                (card("queue-history", "Jobs over time", history, |history| {
                    let running = Series::new("Running", line(history, |it| Some(it.running_jobs)));
                    let queued = Series::new("Queued", line(history, |it| Some(it.queued_jobs)));
                    chart("jobs-over-time", "Jobs over time", "jobs", vec![running.tone("used"), queued.tone("warn")])
                }))
            }
        }
    }
}

fn first_time(history: &UsageHistory) -> Option<i64> {
    let firsts = history
        .series
        .iter()
        .filter_map(|it| it.points.first()?.time);
    firsts.map(|time| time.seconds).min()
}

fn gpu_series(history: &UsageHistory) -> Vec<Series> {
    let of_workspace = |name: &str| name.parse::<WorkspaceName>().is_ok();
    let (allocated_label, total_label) = match &history.series[..] {
        [one] if of_workspace(&one.name) => (
            format!("Allocated to {}", last(&one.name)),
            Some("Capacity, including GPUs that other workspaces hold"),
        ),
        [] | [_] => ("Allocated".to_owned(), Some("Capacity")),
        // A sum would count a shared cluster once for each workspace.
        _ => ("Allocated to your workspaces".to_owned(), None),
    };
    let total = line(history, |it| (it.gpus > 0.0).then_some(it.gpus));
    // Declared GPUs are not measured.
    let busy = line(history, |it| {
        it.gpu_percent.map(|_| it.measured_gpus - it.idle_gpus)
    });
    let allocated = line(history, |it| Some(it.allocated_gpus));
    let is_known = |points: &[(f64, f64)]| points.iter().any(|(_, y)| y.is_finite());
    let mut series = vec![
        Series::new(allocated_label, allocated)
            .tone("used")
            .filled(),
    ];
    if is_known(&busy) {
        series.push(Series::new("Busy", busy).tone("good"));
    }
    if let Some(label) = total_label.filter(|_| is_known(&total)) {
        series.push(Series::new(label, total).tone("away"));
    }
    series
}

/// The sum of all series at each step, with a gap where nothing was recorded.
fn line(
    history: &UsageHistory,
    value: impl Fn(&UsageHistoryPoint) -> Option<f64>,
) -> Vec<(f64, f64)> {
    let mut sums: BTreeMap<i64, Option<f64>> = BTreeMap::new();
    for point in history.series.iter().flat_map(|series| &series.points) {
        let sum = sums
            .entry(point.time.unwrap_or_default().seconds)
            .or_default();
        *sum = value(point)
            .map(|value| value + sum.unwrap_or(0.0))
            .or(*sum);
    }
    let step = history.step.unwrap_or_default().seconds;
    let (mut points, mut expected) = (Vec::new(), None);
    for (time, sum) in sums {
        if let Some(missing) = expected.filter(|expected| *expected < time) {
            points.push((missing as f64, f64::NAN));
        }
        points.push((time as f64, sum.unwrap_or(f64::NAN)));
        expected = Some(time + step);
    }
    points
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::UsageSeries;

    use super::*;

    #[test]
    fn the_capacity_of_a_shared_cluster_is_neither_called_free_nor_counted_twice() {
        let drawn = |names: &[&str]| {
            let series = names.iter().map(|name| UsageSeries {
                name: (*name).to_owned(),
                points: vec![UsageHistoryPoint {
                    gpus: 32.0,
                    allocated_gpus: 12.0,
                    ..UsageHistoryPoint::default()
                }],
            });
            let history = UsageHistory {
                step: None,
                series: series.collect(),
            };
            PERIODS[0]
                .charts(&Ok(history), &Timestamp::default())
                .into_string()
        };
        let site = drawn(&[""]);
        assert!(
            site.contains("Capacity") && !site.contains("workspaces"),
            "{site}"
        );
        let one = drawn(&["workspaces/a"]);
        assert!(
            one.contains("Allocated to a") && one.contains("other workspaces hold"),
            "{one}"
        );
        assert!(!drawn(&["workspaces/a", "workspaces/b"]).contains("Capacity"));
    }

    #[test]
    fn workspaces_are_added_up_and_an_outage_is_a_gap() {
        let series = |points: &[(i64, f64)]| UsageSeries {
            name: String::new(),
            points: (points.iter())
                .map(|&(seconds, allocated_gpus)| UsageHistoryPoint {
                    time: Some(Timestamp { seconds, nanos: 0 }),
                    allocated_gpus,
                    ..UsageHistoryPoint::default()
                })
                .collect(),
        };
        let history = UsageHistory {
            step: Some(prost_types::Duration {
                seconds: 60,
                nanos: 0,
            }),
            series: vec![series(&[(0, 1.0), (180, 2.0)]), series(&[(0, 4.0)])],
        };
        let points = line(&history, |it| Some(it.allocated_gpus));
        assert_eq!(
            format!("{points:?}"),
            "[(0.0, 5.0), (60.0, NaN), (180.0, 2.0)]"
        );
    }
}
