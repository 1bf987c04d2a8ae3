//! A cluster's running, queued and held jobs on one time line, with the reasons for waiting, and
//! the actions Hold and Release.

use axum::extract::Path;
use axum::response::Redirect;
use maud::{Html, html};
use prost_types::Timestamp;
use trainyard_proto::v1::{
    ChangeJobsRequest, ClusterSchedule, EstimateBasis, JobAction, JobChange, ScheduledJob,
    SchedulingPriority,
};
use trainyard_shared::names::ClusterName;
use trainyard_shared::rpc::redact;

use crate::actions::Action;
use crate::auth::visitor::{Visitor, hidden};
use crate::data::waiting::label;
use crate::failure::Failure;
use crate::view::text::{count, href, length, link, link_below, number, sentence};
use crate::view::widgets::estimate;

const HOUR_S: i64 = 3_600;
/// Lengths of the time line. Each has four equal parts.
const SPANS_H: [i64; 7] = [1, 4, 12, 24, 48, 96, 192];

/// The time line, which starts now.
struct Timeline {
    now: i64,
    span: i64,
}

impl Timeline {
    /// The shortest one on which the last estimated start, and the first time limit, are visible.
    fn new(schedule: &ClusterSchedule, now: &Timestamp) -> Self {
        let last_start = schedule.queued.iter().filter_map(start).max();
        let first_end = schedule.running.first().and_then(end);
        let needed = last_start
            .or(first_end)
            .map_or(0, |time| time.saturating_sub(now.seconds));
        let hours = SPANS_H
            .into_iter()
            .find(|hours| hours * HOUR_S * 3 / 4 >= needed);
        Self {
            now: now.seconds,
            span: hours.unwrap_or(SPANS_H[SPANS_H.len() - 1]) * HOUR_S,
        }
    }

    /// Where a time is, from 0 to 100.
    fn percent(&self, time: i64) -> f64 {
        (100.0 * time.saturating_sub(self.now) as f64 / self.span as f64).clamp(0.0, 100.0)
    }

    fn axis(&self) -> Html {
        html! { div.axis { span { "now" } @for part in 1..4 { span { "+" (length((self.span * part / 4).unsigned_abs())) } } } }
    }

    fn bar(&self, job: &ScheduledJob, class: &str) -> Html {
        html! {
            svg.span width="100%" height="14" aria-hidden="true" {
                @for x in ["0%", "25%", "50%", "75%"] { line x1=(x) x2=(x) y1="0" y2="14" {} }
                @if let Some((start, end)) = start(job).zip(end(job)) {
                    @let from = self.percent(start).min(99.0);
                    rect class=(class) x=(format!("{from:.1}%")) width=(format!("{:.1}%", (self.percent(end) - from).max(1.0))) y="2" height="10" rx="2" {}
                }
            }
        }
    }
}

fn start(job: &ScheduledJob) -> Option<i64> {
    let known = job
        .estimated_start
        .as_ref()
        .filter(|start| start.basis() != EstimateBasis::Guess);
    let estimated = known.and_then(|start| start.time);
    Some(job.start_time.or(estimated)?.seconds)
}

fn end(job: &ScheduledJob) -> Option<i64> {
    Some(start(job)?.saturating_add(job.time_limit?.seconds))
}

/// The table. The queue comes first, because a large cluster has many running jobs.
pub(super) fn table(
    visitor: &Visitor,
    cluster: &str,
    schedule: &ClusterSchedule,
    now: &Timestamp,
) -> Html {
    let timeline = Timeline::new(schedule, now);
    let groups = [
        ("Queued", &schedule.queued, schedule.queued_count),
        (
            "On hold or waiting for dependencies",
            &schedule.blocked,
            schedule.blocked_count,
        ),
        ("Running", &schedule.running, schedule.running_count),
    ];
    if groups.iter().all(|(_, jobs, _)| jobs.is_empty()) {
        return html! { p.quiet { "No jobs are running or queued." } };
    }
    html! {
        div.scroll { table.plain.schedule {
            thead { tr {
                th.number { "#" } th.subject { "Job" } th.wide { "User" } th.wide { "Size" } th { "Status" } th.wide.timeline { (timeline.axis()) }
                th { span.hidden-label { "Actions" } }
            } }
            @for (title, jobs, total) in groups { @if !jobs.is_empty() { tbody {
                tr.heading { th colspan="7" scope="rowgroup" {
                    (title) " " span.tag { (number(total)) }
                    @if total > jobs.len() as u64 { span.quiet { " showing " (jobs.len()) } }
                } }
                @for job in jobs { tr {
                    td.number.quiet { @if job.position > 0 { (number(job.position)) } }
                    td.name {
                        @if job.job == redact::JOB { (link(&job.job)) } @else { (link_below(&job.job)) }
                        @match job.priority() {
                            SchedulingPriority::High => { " " span.tag.warn { "high priority" } },
                            SchedulingPriority::Low => { " " span.tag { "low priority" } },
                            _ => {},
                        }
                    }
                    td.wide.user { (job.user) }
                    td.wide.nowrap { (size(job)) }
                    td { (status(job, now)) }
                    td.wide.timeline { (timeline.bar(job, if job.start_time.is_some() { "used" } else { "planned" })) }
                    td.actions { (offer(visitor, cluster, job)) }
                } }
            } } }
        } }
        p.quiet { "A bar ends at the job's time limit. Estimates marked with ~ assume that jobs finish earlier, and can change." }
    }
}

fn size(job: &ScheduledJob) -> String {
    let nodes = count(job.node_count.into(), "node");
    match job.gpus_per_node {
        Some(gpus) => format!("{nodes} × {}", count(gpus.into(), "GPU")),
        None => nodes,
    }
}

fn status(job: &ScheduledJob, now: &Timestamp) -> Html {
    html! {
        @if job.start_time.is_some() {
            @if job.stalled { span.tag.bad { "stalled" } " " }
            @if let Some(seconds) = end(job) { "time limit in " (length(seconds.saturating_sub(now.seconds).max(0).unsigned_abs())) }
        } @else {
            @if let Some(start) = &job.estimated_start { span.nowrap { "starts " (estimate(start, now)) } }
            @match &job.blocker {
                Some(blocker) if job.estimated_start.is_some() => div.place title=(blocker.remedy) { (label(Some(blocker))) },
                Some(blocker) => {
                    (label(Some(blocker)))
                    @if job.position > 0 { div.place { (sentence(&blocker.remedy)) } }
                },
                None if job.job == redact::JOB => {},
                None if start(job).is_some_and(|start| start <= now.seconds) => {},
                None => div.place { a.subtle href=(href(&job.job)) { "Why is it waiting?" } },
            }
        }
    }
}

fn offer(visitor: &Visitor, cluster: &str, scheduled: &ScheduledJob) -> Html {
    let (action, text) = if scheduled.held {
        ("release", "Release")
    } else {
        ("hold", "Hold")
    };
    html! {
        // Holding needs the same role as retrying.
        @if scheduled.start_time.is_none() && scheduled.job != redact::JOB && visitor.rights().retry(&scheduled.job, &scheduled.user) {
            form.inline method="post" action=(format!("{}/{action}", href(cluster))) {
                (hidden(visitor))
                input type="hidden" name="job" value=(scheduled.job);
                button.small type="submit" { (text) }
            }
        }
    }
}

/// Puts a job of the queue on hold.
pub(crate) async fn hold(
    Path(ids): Path<(String, String)>,
    action: Action,
) -> Result<Redirect, Failure> {
    change(ids, &action, JobAction::Hold).await
}

/// Lets a held job start.
pub(crate) async fn release(
    Path(ids): Path<(String, String)>,
    action: Action,
) -> Result<Redirect, Failure> {
    change(ids, &action, JobAction::Release).await
}

async fn change(
    ids: (String, String),
    action: &Action,
    change: JobAction,
) -> Result<Redirect, Failure> {
    let cluster = cluster_name(&ids)?;
    let request = ChangeJobsRequest {
        names: vec![action.field("job").to_owned()],
        change: Some(JobChange {
            action: change.into(),
            ..JobChange::default()
        }),
        ..ChangeJobsRequest::default()
    };
    action.visitor.calls().jobs().change_jobs(request).await?;
    Ok(Redirect::to(&href(&cluster)))
}

/// The resource name of the cluster that a URL names.
pub(super) fn cluster_name((workspace, id): &(String, String)) -> Result<String, Failure> {
    let name = format!("workspaces/{workspace}/clusters/{id}");
    name.parse::<ClusterName>()
        .map_err(|_| Failure::no_page())?;
    Ok(name)
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::StartEstimate;

    use super::*;

    #[test]
    fn the_time_line_shows_the_last_start_and_clips_what_lies_outside() {
        let queued = |hours: i64| ScheduledJob {
            estimated_start: Some(StartEstimate {
                time: Some(Timestamp {
                    seconds: hours * HOUR_S,
                    nanos: 0,
                }),
                ..StartEstimate::default()
            }),
            ..ScheduledJob::default()
        };
        let of = |queued| {
            let schedule = ClusterSchedule {
                queued,
                ..ClusterSchedule::default()
            };
            Timeline::new(&schedule, &Timestamp::default())
        };
        let timeline = of(vec![queued(1), queued(6)]);
        assert_eq!(timeline.span, 12 * HOUR_S);
        let places = [-5, 6 * HOUR_S, i64::MAX].map(|time| timeline.percent(time));
        assert_eq!(format!("{places:?}"), "[0.0, 50.0, 100.0]");
        assert_eq!(of(vec![queued(9_000)]).span, 192 * HOUR_S);
    }
}
