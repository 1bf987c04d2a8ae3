//! The Workspaces page and the page of one workspace: experiments, members, share, limits and
//! storage.

use std::collections::BTreeMap;

use axum::extract::{Path, Query};
use axum::response::Response;
use maud::{Html, html};
use tonic::{Response as Reply, Status};
use trainyard_proto::v1::{
    GetQuotaRequest, GetWorkspaceRequest, ListClustersRequest, ListExperimentsRequest,
    ListExperimentsResponse, ListWorkspaceMembersRequest, ListWorkspaceMembersResponse, Quota,
    Role, SchedulingPriority, Usage, UsageGrouping, UserLimits, Workspace,
};
use trainyard_shared::names::WorkspaceName;

use crate::auth::visitor::Visitor;
use crate::data::calls;
use crate::data::holdings::{self, Holding, Totals};
use crate::failure::Failure;
use crate::pages::usage::report::{self, Report, month_start};
use crate::pages::{clusters, overview, storage, usage};
use crate::view::history::Period;
use crate::view::layout::Page;
use crate::view::quotas;
use crate::view::text::{address, amount, compare_address, count, href, last, link, now, number};
use crate::view::widgets::{card, crumbs, linked_card};

/// Rows of a table in a card.
const ROWS: usize = 50;

/// The list of workspaces.
pub(crate) async fn page(visitor: Visitor) -> Result<Response, Failure> {
    let calls = visitor.calls();
    let (workspaces, usages) = tokio::try_join!(
        calls::workspaces(&calls),
        calls::usages(&calls, "workspaces/-")
    )?;
    let by_name: BTreeMap<(&str, &str), &Usage> = (usages.iter())
        .map(|it| ((it.workspace.as_str(), it.name.as_str()), it))
        .collect();
    let body = html! {
        h1 { "Workspaces" }
        section #list data-part {
            @if workspaces.is_empty() { p.empty { "There are no workspaces. Create one with " code { "trainyard workspace create" } "." } }
            @else {
                table.list {
                    thead { tr { th { "Workspace" } th.number { "GPUs" } th.number { "Running" } th.number { "Queued" }
                        th.number.wide { "Weight" } th.number.wide { "Guaranteed nodes" } th.wide {} } }
                    tbody { @for workspace in &workspaces { tr {
                        td.name { (link(&workspace.name)) }
                        @for name in ["gpus", "runningJobs", "queuedJobs"] { td.number {
                            @if let Some(usage) = by_name.get(&(workspace.name.as_str(), name)) {
                                (amount(usage.current_value))
                                @if let Some(limit) = usage.limit { span.quiet { " of " (amount(limit)) } }
                            }
                        } }
                        td.number.wide { (workspace.weight.unwrap_or(1)) }
                        td.number.wide { (workspace.guaranteed_nodes) }
                        td.number.wide { (shortcuts(last(&workspace.name))) }
                    } } }
                }
            }
        }
    };
    let page = Page {
        title: "Workspaces",
        section: "/ui/workspaces",
        watches: &["workspaces/"],
    };
    Ok(page.draw(&visitor, &body))
}

fn shortcuts(id: &str) -> Html {
    let query = [("workspace", id)];
    html! { a href=(address("/ui/jobs", &query)) { "Jobs" } " · " a href=(address("/ui/usage", &query)) { "Usage" } }
}

/// The page of one workspace.
pub(crate) async fn one(
    visitor: Visitor,
    Path(id): Path<String>,
    Query(query): Query<BTreeMap<String, String>>,
) -> Result<Response, Failure> {
    let name = format!("workspaces/{id}");
    name.parse::<WorkspaceName>()
        .map_err(|_| Failure::no_page())?;
    let (calls, period, now) = (visitor.calls(), Period::of(&query), now());
    let mut client = calls.workspaces();
    let workspace = client
        .get_workspace(GetWorkspaceRequest { name: name.clone() })
        .await?
        .into_inner();
    let settings = async {
        let mut experiments = calls.experiments();
        let mut summaries = calls.summaries();
        let mut usages = calls.usage();
        let mut clusters = calls.clusters();
        let (parent, page_size) = (name.clone(), calls::MOST);
        tokio::join!(
            experiments.list_experiments(ListExperimentsRequest {
                parent: parent.clone(),
                page_size,
                ..Default::default()
            }),
            summaries.list_workspace_members(ListWorkspaceMembersRequest {
                workspace: name.clone()
            }),
            usages.get_quota(GetQuotaRequest {
                name: format!("{name}/quota")
            }),
            clusters.list_clusters(ListClustersRequest {
                parent,
                page_size,
                include_shared: true,
                ..Default::default()
            }),
        )
    };
    let activity = async {
        let month = (month_start(now.seconds), now.seconds + 1);
        tokio::join!(
            calls::nodes(&calls),
            calls::usages(&calls, &name),
            calls::queue_lengths(&calls),
            holdings::list(&calls, &name),
            report::read(&visitor, &id, month, UsageGrouping::Experiment),
            calls::finished(&calls, &name, period.start(&now)),
            period.history(&calls, &name, &now),
        )
    };
    let (settings, activity) = tokio::join!(Box::pin(settings), Box::pin(activity));
    let (all_experiments, all_members, quota, all_clusters) = settings;
    let (nodes, usages, queues, held, month, finished, history) = activity;
    let idle = held.as_ref().ok().map(|held| Totals::of(held).idle);
    // These tables would otherwise show that no one holds a GPU.
    let all_experiments = held.as_ref().map_err(Status::clone).and(all_experiments);
    let all_members = held.as_ref().map_err(Status::clone).and(all_members);
    let held = held.unwrap_or_default();
    let quota = quota.map(Reply::into_inner);
    let body = html! {
        (crumbs(&[("/ui/workspaces", "Workspaces")]))
        div.title { h1 { (id) } span { (shortcuts(&id)) } span.space {} (period.tabs()) }
        ul.stats #totals data-part { @if let Ok(usages) = &usages {
            @for (name, label) in [("gpus", "GPUs held"), ("runningJobs", "Running jobs"), ("queuedJobs", "Queued jobs")] {
                li { span { (label) } strong { (amount(quotas::total(usages, name))) } }
            }
            @if let Some(idle) = idle { li { span { "Idle GPUs" } strong.warn[idle > 0] { (number(idle)) } } }
        } }
        (period.charts(&history, &now))
        div.halves {
            div {
                (card("experiments", "Experiments", &all_experiments, |it| experiments(&id, it.get_ref(), &held, month.as_ref().ok())))
                (card("failed", &format!("Finished in the last {}", period.label), &finished, |it| overview::finished_jobs(it, &id, &now)))
                (card("members", "Members", &all_members, |it| members(&id, it.get_ref(), &held)))
            }
            div {
                (linked_card("month", "Usage this month", (&address("/ui/usage", &[("workspace", &id)]), "Details"), &month, usage::total))
                (card("limits", "Limits", &usages, |usages| html! {
                    (quotas::table(usages, false))
                    @if let Ok(quota) = &quota { (user_limits(quota)) }
                }))
                section.card #share data-part { h2 { "Share" } (share(&workspace)) }
                (card("clusters", "Clusters", &all_clusters, |it| clusters::brief(&it.get_ref().clusters, &clusters::NodeCounts::of(nodes.as_deref().unwrap_or_default(), &now), queues.as_ref().ok())))
                section.card #storage data-part {
                    header { h2 { "Bound storage" } a href=(address("/ui/storage", &[("workspace", &id)])) { "File servers" } }
                    (storage::bindings(std::slice::from_ref(&workspace), false))
                }
            }
        }
    };
    let watched = format!("{name}/");
    let page = Page {
        title: &id,
        section: "/ui/workspaces",
        watches: &[&watched],
    };
    Ok(page.draw(&visitor, &body))
}

/// Those that hold GPUs first, then the largest of this month, then the newest.
fn experiments(
    workspace: &str,
    all: &ListExperimentsResponse,
    held: &[Holding],
    month: Option<&Report>,
) -> Html {
    let mut gpus: BTreeMap<&str, u64> = BTreeMap::new();
    for holding in held {
        let experiment = holding
            .allocation
            .job
            .rsplit_once("/jobs/")
            .unwrap_or_default()
            .0;
        *gpus.entry(experiment).or_default() += holding.totals.gpus;
    }
    let rows = month.into_iter().flat_map(|report| &report.rows);
    let hours: BTreeMap<&str, f64> = rows.map(|row| (row.name.as_str(), row.gpu_hours)).collect();
    let mut rows: Vec<_> = (all.experiments.iter())
        .map(|it| {
            (
                it,
                gpus.get(it.name.as_str()).copied().unwrap_or(0),
                hours.get(it.name.as_str()).copied().unwrap_or(0.0),
            )
        })
        .collect();
    rows.sort_by_key(|(it, gpus, hours)| {
        std::cmp::Reverse((
            *gpus,
            (hours * 1e3) as u64,
            it.creation_time.unwrap_or_default().seconds,
        ))
    });
    html! {
        @if rows.is_empty() { p.quiet { "There are no experiments yet." } }
        @else {
            table.plain {
                thead { tr { th { "Experiment" } th.number { "GPUs now" } th.number { "GPU-hours" span.wide { " this month" } } th {} } }
                tbody { @for (experiment, gpus, hours) in rows.iter().take(ROWS) { tr {
                    @let id = last(&experiment.name);
                    td.name { a href=(href(&experiment.name)) { (id) } }
                    td.number { (number(*gpus)) }
                    td.number { @if month.is_some() { (amount(*hours)) } }
                    td.number { a href=(compare_address(workspace, id, "")) { "Best runs" } }
                } } }
            }
            @if rows.len() > ROWS {
                p.quiet { "Showing " (ROWS) " of " @if !all.next_page_token.is_empty() { "the first " } (count(rows.len() as u64, "experiment")) "." }
            }
        }
    }
}

fn members(workspace: &str, all: &ListWorkspaceMembersResponse, held: &[Holding]) -> Html {
    let role = |role: Role| {
        role.as_str_name()
            .trim_start_matches("ROLE_")
            .to_lowercase()
    };
    html! {
        @if all.members.is_empty() && all.groups.is_empty() { p.quiet { "No user has a role in this workspace." } }
        @else {
            table.plain {
                thead { tr { th { "Name" } th { "Role" } th.number { "GPUs now" } } }
                tbody {
                    @for group in all.groups.iter().take(ROWS) { tr { td.name { (group.name) " " span.tag { "group" } } td { (role(group.role())) } td {} } }
                    @for member in all.members.iter().take(ROWS) { tr {
                        td.name { a href=(address("/ui/jobs", &[("workspace", workspace), ("user", &member.name)])) { (member.name) } }
                        td { (role(member.role())) }
                        td.number { (number(Totals::of(held.iter().filter(|it| it.allocation.user == member.name)).gpus)) }
                    } }
                }
            }
        }
        p.quiet {
            @if all.member_count > ROWS as u64 { "Showing " (ROWS) " of " (count(all.member_count, "user")) ". " }
            "Users with a site-wide role also have access."
        }
    }
}

fn user_limits(quota: &Quota) -> Html {
    let limit = |value: Option<u32>, is_default: bool| match value {
        Some(value) => number(value.into()),
        None if is_default => "unlimited".to_owned(),
        None => "default".to_owned(),
    };
    let row = |user: Option<&str>, limits: &UserLimits| {
        html! { tr {
            td.name { @match user { Some(user) => (user), None => em { "Each user" } } }
            td.number { (limit(limits.gpus, user.is_none())) }
            td.number { (limit(limits.running_jobs, user.is_none())) }
            // The schedulers' settings apply where a quota has no value.
            td.number { (limit(limits.queued_jobs, false)) }
            td.number { (limit(limits.stored_mib, false)) }
            td { @match limits.max_priority() {
                SchedulingPriority::High => "high",
                SchedulingPriority::Normal => "normal",
                _ => "default",
            } }
        } }
    };
    html! {
        @if quota.each_user.is_some() || !quota.users.is_empty() {
            h3 { "Limits for each user" }
            table.plain {
                thead { tr { th { "User" } th.number { "GPUs" } th.number { "Running jobs" } th.number { "Queued jobs" } th.number { "Stored MiB" } th { "Highest priority" } } }
                tbody {
                    @if let Some(limits) = &quota.each_user { (row(None, limits)) }
                    @for (user, limits) in quota.users.iter().take(ROWS) { (row(Some(user), limits)) }
                }
            }
            @if quota.users.len() > ROWS { p.quiet { "Showing " (ROWS) " of " (count(quota.users.len() as u64, "user")) "." } }
        }
    }
}

fn share(workspace: &Workspace) -> Html {
    html! {
        dl.facts {
            dt { "Weight" } dd { (workspace.weight.unwrap_or(1)) }
            dt { "Guaranteed nodes" } dd { (workspace.guaranteed_nodes) }
            @for share in &workspace.shares {
                @if share.cluster.is_empty() {
                    dt { @if share.node_class.is_empty() { "Any node class" } @else { (share.node_class) } }
                    dd {
                        "holds " (count(share.nodes.into(), "node")) "; its share is " (share.share) " of " (share.shared_nodes)
                        @if share.nodes > share.share { " " span.tag.warn { (share.nodes - share.share) " borrowed" } }
                    }
                } @else {
                    dt { "Shared cluster" } dd { (link(&share.cluster)) ", " (count(share.shared_nodes.into(), "node")) }
                }
                @if share.guaranteed_nodes > share.shared_nodes {
                    dt {} dd { span.state.warning { "All guarantees add up to " (count(share.guaranteed_nodes.into(), "node")) "." } }
                }
            }
        }
    }
}
