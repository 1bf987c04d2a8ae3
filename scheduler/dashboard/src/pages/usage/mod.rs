//! The Usage page: GPU-hours by day, user, workspace and experiment, how they were spent, and
//! quotas.

pub(crate) mod report;

use std::collections::BTreeMap;

use axum::extract::Query;
use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use maud::{Html, html};
use prost_types::Timestamp;
use trainyard_proto::v1::{UsageGrouping, Workspace};
use trainyard_shared::job::goodput::Part;
use trainyard_shared::text::time;

use crate::auth::visitor::Visitor;
use crate::data::calls;
use crate::failure::Failure;
use crate::view::chart::{Axis, Chart, Kind, Series, Unit};
use crate::view::goodput;
use crate::view::layout::Page;
use crate::view::quotas;
use crate::view::text::{amount, jobs_of, last, link, moment, now, number};
use crate::view::widgets::{card, linked_card};
use report::{DAY_S, Mistake, Report, Row, Selection, WORKSPACES, date, month_start};

/// Rows of a table.
const ROWS: usize = 25;
/// Days in the chart. Of a longer period it shows the end.
const BARS: i64 = 366;
const CSV: &str = "/ui/usage.csv";

pub(crate) async fn page(
    visitor: Visitor,
    Query(query): Query<BTreeMap<String, String>>,
) -> Response {
    let now = now();
    let selection = Selection::of(&query, &now);
    let checked = selection.check();
    let calls = visitor.calls();
    let (workspaces, reports) = tokio::join!(calls::workspaces(&calls), async {
        Some(reports(&visitor, &selection, checked.ok()?, &now).await)
    });
    let body = html! {
        div.title { h1 { "Usage" } span.space {} (presets(&selection, &now)) }
        (form(&selection, &workspaces.unwrap_or_default(), checked.err()))
        @if let Some(reports) = reports { (reports) }
    };
    let page = Page {
        title: "Usage",
        section: "/ui/usage",
        watches: &["workspaces/"],
    };
    page.draw(&visitor, &body)
}

/// One report as a CSV file. `by` takes the values of `trainyard usage report --by`.
pub(crate) async fn csv(
    visitor: Visitor,
    Query(query): Query<BTreeMap<String, String>>,
) -> Result<Response, Failure> {
    let invalid = |text: &str| Failure::new(StatusCode::BAD_REQUEST, text);
    let selection = Selection::of(&query, &now());
    let period = selection.check().map_err(|(_, text)| invalid(text))?;
    let by = query.get("by").map_or("workspace", String::as_str);
    let grouping = match by {
        "workspace" => UsageGrouping::Workspace,
        "experiment" => UsageGrouping::Experiment,
        "job" => UsageGrouping::Job,
        "user" => UsageGrouping::User,
        "gpu-model" => UsageGrouping::GpuModel,
        "month" => UsageGrouping::Month,
        "day" => UsageGrouping::Day,
        _ => {
            return Err(invalid(
                "`by` must be workspace, experiment, job, user, gpu-model, month or day.",
            ));
        }
    };
    let report = report::read(&visitor, &selection.workspace, period, grouping).await?;
    let file = format!(
        "attachment; filename=\"usage-by-{by}-{}-{}.csv\"",
        selection.from, selection.to
    );
    let headers = [
        (CONTENT_TYPE, "text/csv; charset=utf-8".to_owned()),
        (CONTENT_DISPOSITION, file),
    ];
    Ok((headers, report::csv(&report.rows)).into_response())
}

fn presets(selection: &Selection, now: &Timestamp) -> Html {
    let (today, month) = (now.seconds, month_start(now.seconds));
    let presets = [
        ("Today", today, today),
        ("This month", month, today),
        ("Last month", month_start(month - 1), month - 1),
        ("7 days", today - 6 * DAY_S, today),
        ("30 days", today - 29 * DAY_S, today),
    ];
    html! {
        nav.segments aria-label="Period" { @for (label, from, to) in presets {
            @let preset = Selection { from: date(from), to: date(to), workspace: selection.workspace.clone() };
            a href=(preset.address("/ui/usage", "")) aria-current=[(preset == *selection).then_some("true")] { (label) }
        } }
    }
}

fn form(selection: &Selection, workspaces: &[Workspace], mistake: Option<Mistake>) -> Html {
    let invalid = |field: &str| {
        mistake
            .is_some_and(|(wrong, _)| wrong == field)
            .then_some("true")
    };
    let is_listed = workspaces
        .iter()
        .any(|it| last(&it.name) == selection.workspace);
    html! {
        form.fields-row method="get" action="/ui/usage" {
            @for (field, label, value) in [("from", "First day (UTC)", &selection.from), ("to", "Last day", &selection.to)] {
                // A date field would discard the text that the reader has to correct.
                label { (label) input type=(if invalid(field).is_some() { "text" } else { "date" }) name=(field) value=(value) aria-invalid=[invalid(field)]; }
            }
            label { "Workspace"
                select name="workspace" aria-invalid=[invalid("workspace")] {
                    option value="" { "All" }
                    // The usage of a deleted workspace is kept.
                    @if !is_listed && !selection.workspace.is_empty() { option selected { (selection.workspace) } }
                    @for workspace in workspaces { option selected[last(&workspace.name) == selection.workspace] { (last(&workspace.name)) } }
                }
            }
            button type="submit" { "Show" }
        }
        @if let Some((_, text)) = mistake { p.field-error role="alert" { (text) } }
    }
}

async fn reports(
    visitor: &Visitor,
    selection: &Selection,
    period: (i64, i64),
    now: &Timestamp,
) -> Html {
    let read = |period, grouping| report::read(visitor, &selection.workspace, period, grouping);
    let calls = visitor.calls();
    let chart_end = period
        .1
        .min(now.seconds + DAY_S - now.seconds % DAY_S)
        .max(period.0 + DAY_S);
    let charted = (period.0.max(chart_end - BARS * DAY_S), chart_end);
    let (days, users, experiments, limits) = tokio::join!(
        read(charted, UsageGrouping::Day),
        read(period, UsageGrouping::User),
        read(period, UsageGrouping::Experiment),
        calls::usages(&calls, "workspaces/-"),
    );
    let workspaces = match selection.workspace.as_str() {
        "" => Some(read(period, UsageGrouping::Workspace).await),
        _ => None,
    };
    let of_site = if visitor.rights().read_site() {
        calls::usages(&calls, "").await.unwrap_or_default()
    } else {
        Vec::new()
    };
    let limits = limits.map(|mut usages| {
        usages.retain(|it| {
            selection.workspace.is_empty() || last(&it.workspace) == selection.workspace
        });
        [of_site, usages].concat()
    });
    let is_cut = workspaces.is_some()
        && visitor
            .rights()
            .workspaces()
            .is_some_and(|all| all.len() > WORKSPACES);
    let file = |by: &str| selection.address(CSV, by);
    let of_workspace = |name: &str| {
        let selected = Selection {
            workspace: last(name).to_owned(),
            ..selection.clone()
        };
        html! { a href=(selected.address("/ui/usage", "")) { (last(name)) } }
    };
    html! {
        @if is_cut { p.remark { "These totals cover only your first " (WORKSPACES) " workspaces. Select a workspace to see another." } }
        (linked_card("total", "Total", (&file("job"), "CSV by job"), &users, total))
        (linked_card("days", "GPU-hours by day", (&file("day"), "CSV"), &days, |days| bars(days, charted)))
        div.halves {
            div {
                (linked_card("users", "By user", (&file("user"), "CSV"), &users, |it| rows(it, "User", |name| html! { a href=(jobs_of(name)) { (name) } })))
                @if let Some(workspaces) = &workspaces {
                    (linked_card("workspaces", "By workspace", (&file("workspace"), "CSV"), workspaces, |it| rows(it, "Workspace", of_workspace)))
                }
            }
            div {
                (linked_card("experiments", "By experiment", (&file("experiment"), "CSV"), &experiments, |it| rows(it, "Experiment", link)))
                (card("limits", "Quotas", &limits, |it| quotas::table(it, true)))
            }
        }
    }
}

/// The sum of a report's rows, and how it was spent.
pub(crate) fn total(report: &Report) -> Html {
    let mut sum = Row::default();
    for row in &report.rows {
        sum.add(row);
    }
    html! {
        @if report.rows.is_empty() { p.quiet { "No usage in this period." } }
        @else {
            p.figure { strong { (amount(sum.gpu_hours)) } " GPU-hours · " (amount(sum.node_hours)) " node-hours · " (number(sum.attempts)) " attempts" }
            (goodput::split(sum.parts))
        }
        @if report.complete_since.is_some() { p.remark { "Records that ended before " (moment(report.complete_since.as_ref())) " were deleted, and are missing here." } }
    }
}

fn bars(report: &Report, (from, to): (i64, i64)) -> Html {
    let days: BTreeMap<i64, &Row> = (report.rows.iter())
        .filter_map(|row| Some((time::parse(&row.name).ok()?.seconds, row)))
        .collect();
    let styles = Part::ALL.map(goodput::style);
    let series = styles
        .iter()
        .enumerate()
        .filter_map(|(part, (label, colour))| {
            let hours = |day: i64| days.get(&day).map_or(0.0, |row| row.parts[part]);
            let points: Vec<(f64, f64)> = (from..to)
                .step_by(DAY_S as usize)
                .map(|day| (day as f64, hours(day)))
                .collect();
            points
                .iter()
                .any(|(_, hours)| *hours > 0.0)
                .then(|| Series::new(*label, points).tone(colour))
        });
    let chart = Chart {
        id: "hours-by-day",
        title: "GPU-hours by day",
        kind: Kind::StackedBars,
        x: Axis::Days,
        unit: Unit::Count("GPU-hours"),
        series: series.collect(),
        ..Chart::default()
    };
    chart.draw()
}

fn rows(report: &Report, heading: &str, name: impl Fn(&str) -> Html) -> Html {
    let most = report.rows.first().map_or(0.0, |row| row.gpu_hours);
    html! {
        @if report.rows.is_empty() { p.quiet { "No usage in this period." } }
        @else {
            table.plain {
                thead { tr { th { (heading) } th.number { "GPU-hours" } th.bars {} th.number.wide { "Node-hours" } th.number.wide { "Attempts" } } }
                tbody { @for row in report.rows.iter().take(ROWS) { tr {
                    td.name { @match row.name.as_str() { "" => "Others", "-" => "Unknown", known => (name(known)) } }
                    td.number { (amount(row.gpu_hours)) }
                    td.bars { (goodput::hours_bar(row.parts, most)) }
                    td.number.wide { (amount(row.node_hours)) }
                    td.number.wide { (number(row.attempts)) }
                } } }
            }
            @if report.rows.len() > ROWS { p.quiet { "The CSV file has " (number((report.rows.len() - ROWS) as u64)) " more rows." } }
        }
    }
}
