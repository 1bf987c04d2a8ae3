//! The Usage page: GPU-hours by user and by workspace, and quotas.

use std::collections::BTreeMap;

use axum::extract::Query;
use axum::response::Response;
use maud::{Markup, html};
use prost_types::Timestamp;
use tonic::Status;
use trainyard_proto::v1::usage_service_client::UsageServiceClient;
use trainyard_proto::v1::{ReportUsageRequest, Usage, UsageGrouping, UsageRow};

use crate::auth::visitor::Visitor;
use crate::data::calls;
use crate::pages::overview::card;
use crate::view::layout::Page;
use crate::view::text::{amount, jobs_of, last, link, now, number};
use crate::view::widgets::bar;

/// Most workspaces whose usage is added up.
const WORKSPACES: usize = 100;
/// Rows of a report.
const ROWS: usize = 50;

/// Days that a report can cover.
const PERIODS: [(i64, &str); 4] = [
    (1, "Last day"),
    (7, "Last week"),
    (30, "Last 30 days"),
    (0, "All time"),
];

/// Who used how much, and what is left of the limits.
pub(crate) async fn page(
    visitor: Visitor,
    Query(query): Query<BTreeMap<String, String>>,
) -> Response {
    let calls = visitor.calls();
    let days = query
        .get("days")
        .and_then(|days| days.parse().ok())
        .unwrap_or(7_i64);
    let now = now();
    let start = (days > 0).then(|| Timestamp {
        seconds: now.seconds.saturating_sub(days.saturating_mul(86_400)),
        nanos: 0,
    });
    // Whoever may not read the whole site sees the sum of his workspaces.
    let parents = visitor.rights().workspaces().unwrap_or_else(|| vec![""]);
    let report = async |grouping: UsageGrouping| {
        let mut client = UsageServiceClient::new(calls.clone());
        let mut rows = Vec::new();
        for parent in parents.iter().take(WORKSPACES) {
            let request = ReportUsageRequest {
                start_time: start,
                group_by: grouping.into(),
                parent: (*parent).to_owned(),
                ..ReportUsageRequest::default()
            };
            rows.extend(client.report_usage(request).await?.into_inner().rows);
        }
        Ok::<_, Status>(if parents.len() > 1 {
            summed(rows)
        } else {
            rows
        })
    };
    let (users, workspaces, limits) = tokio::join!(
        report(UsageGrouping::User),
        report(UsageGrouping::Workspace),
        calls::usages(&calls, "workspaces/-"),
    );
    let body = html! {
        h1 { "Usage" }
        p.tabs { @for (period, name) in PERIODS {
            a href=(format!("/ui/usage?days={period}")) aria-current=[(period == days).then_some("true")] { (name) } " "
        } }
        div.cards {
            (card("users", "By user", &users, |it| rows(it, |name| html! { a href=(jobs_of(name)) { (name) } })))
            (card("workspaces", "By workspace", &workspaces, |it| rows(it, link)))
            (card("limits", "Workspace quotas", &limits, |it| limits_of(it)))
        }
    };
    let page = Page {
        title: "Usage",
        section: "/ui/usage",
        watches: &[],
    };
    page.draw(&visitor, &body)
}

/// One row for each name, the largest first.
fn summed(rows: Vec<UsageRow>) -> Vec<UsageRow> {
    let mut sums: BTreeMap<String, UsageRow> = BTreeMap::new();
    for row in rows {
        let sum = sums.entry(row.name.clone()).or_default();
        sum.name = row.name;
        sum.gpu_hours += row.gpu_hours;
        sum.node_hours += row.node_hours;
        sum.attempts += row.attempts;
    }
    let mut rows: Vec<UsageRow> = sums.into_values().collect();
    rows.sort_by(|a, b| {
        b.gpu_hours
            .total_cmp(&a.gpu_hours)
            .then(b.node_hours.total_cmp(&a.node_hours))
    });
    rows
}

fn rows(rows: &[UsageRow], name: impl Fn(&str) -> Markup) -> Markup {
    let most = rows.first().map_or(0.0, |row| row.gpu_hours);
    let tenths = |hours: f64| (hours * 1_000.0) as u64;
    html! {
        @if rows.is_empty() { p.quiet { "No usage in this period." } }
        @else {
            table.plain {
                thead { tr { th { "" } th.number { "GPU-hours" } th.bars {} th.number { "Node-hours" } th.number { "Runs" } } }
                tbody { @for row in rows.iter().take(ROWS) { tr {
                    td.name { @if row.name.is_empty() { "others" } @else { (name(&row.name)) } }
                    td.number { (amount(row.gpu_hours)) }
                    td.bars { (bar(&[("used", tenths(row.gpu_hours)), ("none", tenths(most - row.gpu_hours))])) }
                    td.number { (amount(row.node_hours)) }
                    td.number { (number(row.attempts)) }
                } } }
            }
            @if rows.len() > ROWS { p.quiet { "And " (rows.len() - ROWS) " more: see " code { "trainyard usage report" } "." } }
        }
    }
}

fn limits_of(usages: &[Usage]) -> Markup {
    let limited: Vec<_> = usages
        .iter()
        .filter_map(|usage| Some((usage, usage.limit?)))
        .collect();
    html! {
        @if limited.is_empty() { p.quiet { "No workspace has a limit on its total usage. To see the limits for individual users, run " code { "trainyard usage quota show -w WORKSPACE" } "." } }
        @else {
            table.plain {
                thead { tr { th { "Workspace" } th { "Quota" } th.number { "Used" } th.bars {} } }
                tbody { @for (usage, limit) in limited.iter().take(ROWS) { tr {
                    td.name { (last(&usage.workspace)) }
                    td { (limit_in_words(&usage.name)) }
                    td.number { (amount(usage.current_value)) " of " (amount(*limit)) }
                    @let is_full = usage.current_value >= *limit;
                    td.bars {
                        @let used = (if is_full { "broken" } else { "used" }, usage.current_value as u64);
                        (bar(&[used, ("free", (limit - usage.current_value).max(0.0) as u64)]))
                        @if is_full { span.state.unusable { "reached" } }
                    }
                } } }
            }
        }
    }
}

fn limit_in_words(name: &str) -> &str {
    match name {
        "clusters" => "Clusters",
        "nodes" => "Nodes",
        "gpus" => "Concurrent GPUs",
        "runningJobs" => "Running jobs",
        "queuedJobs" => "Queued jobs",
        "gpuHours" => "GPU-hours",
        other => other,
    }
}
