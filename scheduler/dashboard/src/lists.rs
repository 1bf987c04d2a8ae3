//! Pages that are one table each: file servers, usage, and the schedulers themselves.

use std::collections::BTreeMap;

use axum::extract::Query;
use axum::response::Response;
use maud::{Markup, html};
use prost_types::Timestamp;
use tonic::Status;
use trainyard_proto::v1::file_server_service_client::FileServerServiceClient;
use trainyard_proto::v1::usage_service_client::UsageServiceClient;
use trainyard_proto::v1::{
    FileServer, ListFileServersRequest, Member, MemberRole, ProvisioningState, ReportUsageRequest,
    Usage, UsageGrouping, UsageRow, file_server,
};
use trainyard_shared::health;

use crate::calls;
use crate::failure::Failure;
use crate::findings;
use crate::frame::Page;
use crate::job::errors;
use crate::overview::card;
use crate::session::Visitor;
use crate::text::{amount, bytes, count, jobs_of, last, link, now, number};
use crate::widgets::{bar, refused};

/// Workspaces whose file servers are listed.
const WORKSPACES: usize = 100;
/// Workspaces that could not be read and are named.
const UNREAD: usize = 3;
/// Rows of a report.
const ROWS: usize = 50;
/// Days that a report can cover.
const PERIODS: [(i64, &str); 4] = [
    (1, "Last day"),
    (7, "Last week"),
    (30, "Last 30 days"),
    (0, "Everything known"),
];

/// File servers.
pub(crate) async fn storage(
    visitor: Visitor,
    Query(query): Query<BTreeMap<String, String>>,
) -> Result<Response, Failure> {
    let calls = visitor.calls();
    let wanted = query.get("workspace");
    let workspaces = calls::workspaces(&calls).await?;
    let workspaces = workspaces
        .iter()
        .filter(|it| wanted.is_none_or(|wanted| last(&it.name) == wanted));
    let mut client = FileServerServiceClient::new(calls);
    let mut servers = Vec::new();
    // One workspace that cannot be read does not hide the others.
    let mut unread = Vec::new();
    for workspace in workspaces.take(WORKSPACES) {
        let request = ListFileServersRequest {
            parent: workspace.name.clone(),
            page_size: calls::MOST,
            ..ListFileServersRequest::default()
        };
        match client.list_file_servers(request).await {
            Ok(found) => servers.extend(found.into_inner().file_servers),
            Err(status) => unread.push((last(&workspace.name), status)),
        }
    }
    let body = html! {
        h1 { "Storage" }
        section #list data-part {
            @for (workspace, status) in unread.iter().take(UNREAD) { div.remark { strong { (workspace) } (refused(status)) } }
            @if unread.len() > UNREAD { p.quiet { "And " (count((unread.len() - UNREAD) as u64, "workspace")) " more that cannot be read." } }
            @if servers.is_empty() {
                @if unread.is_empty() { p.empty { "There is no file server. " code { "trainyard file-server create" } " makes one." } }
            } @else {
                table.list {
                    thead { tr { th { "File server" } th { "State" } th { "Where" } th.bars { "Used" } } }
                    tbody { @for server in &servers { (server_row(server)) } }
                }
            }
        }
    };
    let page = Page {
        title: "Storage",
        section: "/ui/storage",
        watches: &["workspaces/"],
    };
    Ok(page.draw(&visitor, &body))
}

fn server_row(server: &FileServer) -> Markup {
    let (word, sign) = match server.provisioning_state() {
        ProvisioningState::Succeeded => ("ready", "idle"),
        ProvisioningState::Failed => ("failed", "failed"),
        ProvisioningState::Deleting => ("deleting", "terminating"),
        _ => ("being set up", "preparing"),
    };
    let place = match &server.kind {
        Some(file_server::Kind::External(it)) => format!("{}:{}", it.address, it.export),
        Some(file_server::Kind::Managed(it)) => format!("{} {}", last(&it.node), it.directory),
        None => String::new(),
    };
    let used = server.capacity_bytes.saturating_sub(server.free_bytes);
    let is_full = server.free_bytes < server.capacity_bytes / 20;
    html! {
        tr {
            td.name { (crate::text::ids(&server.name)) }
            td { span class=(format!("state {sign}")) { (word) } (errors(&server.errors)) }
            td { code { (place) } }
            td.bars { @if server.capacity_bytes > 0 {
                (bar(&[(if is_full { "broken" } else { "used" }, used), ("free", server.free_bytes)]))
                (bytes(server.free_bytes)) " free of " (bytes(server.capacity_bytes))
                @if is_full { " " span.state.unusable { "nearly full" } }
            } }
        }
    }
}

/// Who used how much, and what is left of the limits.
pub(crate) async fn usage(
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
            (card("limits", "Limits of workspaces", &limits, |it| limits_of(it)))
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
        @if rows.is_empty() { p.quiet { "Nothing was used." } }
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
        @if limited.is_empty() { p.quiet { "No workspace has a limit." } }
        @else {
            table.plain {
                thead { tr { th { "Workspace" } th { "Limit" } th.number { "Used" } th.bars {} } }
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
        "gpus" => "GPUs at a time",
        "runningJobs" => "Running jobs",
        "queuedJobs" => "Waiting jobs",
        "gpuHours" => "GPU-hours",
        other => other,
    }
}

/// The schedulers.
pub(crate) async fn members(visitor: Visitor) -> Result<Response, Failure> {
    let found = calls::members(&visitor.calls()).await?;
    let findings = health::of_site(Some(&found.members), &[], &now());
    let body = html! {
        h1 { "Schedulers" }
        section #list data-part {
            (findings::list(&findings, &now()))
            table.list {
                thead { tr { th { "Member" } th { "Role" } th { "Address" }
                    th.wide { "Release" } th.number.wide { "Behind by" } th.number.wide { "Disk" } } }
                tbody { @for member in &found.members { (member_row(member)) } }
            }
            p.quiet { (count(found.members.len() as u64, "member")) ", term " (found.term) ". Any of them serves these pages." }
        }
    };
    let page = Page {
        title: "Schedulers",
        section: "/ui/members",
        // Schedulers are not watched, but the stream breaks when a leader is lost, and a live page also refreshes on a timer.
        watches: &["nodes/"],
    };
    Ok(page.draw(&visitor, &body))
}

fn member_row(member: &Member) -> Markup {
    let part = match member.role() {
        MemberRole::Leader => "leads",
        MemberRole::Follower => "follows",
        MemberRole::Learner => "catches up",
        MemberRole::Unspecified => "unknown",
    };
    html! {
        tr {
            td.name { (member.id) }
            td {
                @if member.healthy { span.state.idle { (part) } } @else { span.state.silent { "does not answer" } }
            }
            td { code { (member.address) } }
            td.wide { (member.version) }
            td.number.wide { (count(member.lag_entries, "entry")) }
            td.number.wide { @if member.disk_bytes > 0 { (bytes(member.disk_bytes)) } }
        }
    }
}
