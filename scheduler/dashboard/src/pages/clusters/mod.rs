//! The Clusters page and the page of one cluster: its nodes, its queue and its history.

mod node_counts;
mod queue;

use std::collections::BTreeMap;

use axum::extract::{Path, Query};
use axum::response::Response;
use maud::{Html, html};
use trainyard_proto::v1::{
    AllocationState, Cluster, GetClusterRequest, GetClusterScheduleRequest, QueueOrder,
};

use crate::auth::rights::workspace_of;
use crate::auth::visitor::Visitor;
use crate::data::calls;
use crate::failure::Failure;
use crate::pages::job::errors;
use crate::view::history::Period;
use crate::view::layout::Page;
use crate::view::text::{
    above, cut, href, ids, last, length, link_below, moment, now, number, sentence,
};
use crate::view::widgets::{card, crumbs};

pub(crate) use node_counts::NodeCounts;
pub(crate) use queue::{hold, release};

/// Clusters in a card.
const BRIEF: usize = 8;
/// Characters of an error in the list.
const ERROR: usize = 160;

/// The list of clusters.
pub(crate) async fn page(visitor: Visitor) -> Result<Response, Failure> {
    let calls = visitor.calls();
    let (clusters, nodes, queues) = tokio::join!(
        calls::clusters(&calls),
        calls::nodes(&calls),
        calls::queue_lengths(&calls)
    );
    let (clusters, nodes) = (clusters?, nodes?);
    let counts = NodeCounts::of(&nodes, &now());
    let body = html! {
        h1 { "Clusters" }
        section #list data-part {
            @if clusters.is_empty() { p.empty { "There are no clusters. Create one with " code { "trainyard cluster create" } "." } }
            @else {
                table.list {
                    thead { tr { th { "Cluster" } th.wide { "State" } th.number { "Nodes" } th.bars {} th.number { "Queued jobs" }
                        th.wide { "Node class" } th.wide { "Scaling" } } }
                    tbody { @for cluster in &clusters { tr {
                        td.name {
                            (link_below(&cluster.name))
                            @if !cluster.shared_with.is_empty() { " " span.tag { "shared" } }
                            @if let Some(error) = cluster.errors.first() { p.problem { (cut(&error.message, ERROR)) } }
                        }
                        td.wide { (state(cluster)) }
                        td.number { (of_wanted(cluster)) }
                        td.bars { (counts.bar(cluster)) }
                        td.number { @if let Ok(queues) = &queues { (queued(queues, cluster)) } }
                        td.wide { (cluster.node_class) }
                        td.wide { (scale(cluster)) }
                    } } }
                }
                ul.legend { li.used { "busy" } li.free { "idle" } li.broken { "lost, silent or unusable" } li.away { "drained, reserved, preparing, leaving or off" } }
            }
        }
    };
    let page = Page {
        title: "Clusters",
        section: "/ui/clusters",
        watches: &["workspaces/", "nodes/"],
    };
    Ok(page.draw(&visitor, &body))
}

/// The first few clusters, for a card.
pub(crate) fn brief(
    clusters: &[Cluster],
    counts: &NodeCounts<'_>,
    queues: Option<&BTreeMap<String, u64>>,
) -> Html {
    html! {
        @if clusters.is_empty() { p.quiet { "There are no clusters yet." } }
        @else {
            table.plain {
                thead { tr { th { "Cluster" } th.number { "Nodes" } th.bars {} th.number { "Queued" } } }
                tbody { @for cluster in clusters.iter().take(BRIEF) { tr {
                    td.name { (link_below(&cluster.name)) }
                    td.number { (of_wanted(cluster)) }
                    td.bars { (counts.bar(cluster)) }
                    td.number { @if let Some(queues) = queues { (queued(queues, cluster)) } }
                } } }
            }
            @if clusters.len() > BRIEF { p { a href="/ui/clusters" { "All " (clusters.len()) " clusters" } } }
        }
    }
}

fn queued(queues: &BTreeMap<String, u64>, cluster: &Cluster) -> String {
    number(queues.get(&cluster.name).copied().unwrap_or(0))
}

/// The page of one cluster.
pub(crate) async fn one(
    visitor: Visitor,
    Path(ids): Path<(String, String)>,
    Query(query): Query<BTreeMap<String, String>>,
) -> Result<Response, Failure> {
    let name = queue::cluster_name(&ids)?;
    let (calls, period, now) = (visitor.calls(), Period::of(&query), now());
    // The history of a shared cluster includes the jobs of all its workspaces.
    let is_own = visitor.rights().read(workspace_of(&name));
    let mut clusters = calls.clusters();
    let mut summaries = calls.summaries();
    let (nodes, cluster, schedule, history) = tokio::join!(
        calls::nodes(&calls),
        clusters.get_cluster(GetClusterRequest { name: name.clone() }),
        summaries.get_cluster_schedule(GetClusterScheduleRequest { name: name.clone() }),
        async {
            if is_own {
                Some(period.history(&calls, &name, &now).await)
            } else {
                None
            }
        },
    );
    let (cluster, nodes) = (cluster?.into_inner(), nodes?);
    let body = html! {
        (crumbs(&[("/ui/clusters", "Clusters")]))
        div.title #head data-part {
            h1 { (last(&name)) } (state(&cluster))
            @if is_own { a.subtle.quiet href=(href(workspace_of(&name))) { (above(&name)) } } @else { span.quiet { "shared by " (above(&name)) } }
            span.space {}
            @if is_own { (period.tabs()) }
        }
        div.halves {
            section.card #facts data-part { (node_counts(&cluster, &NodeCounts::of(&nodes, &now))) }
            section.card #policy data-part { h2 { "Policy" } (policy(&cluster)) }
        }
        (card("queue", "Queue", &schedule, |it| queue::table(&visitor, &name, it.get_ref(), &now)))
        @if let Some(history) = &history { (period.charts(history, &now)) }
    };
    let page = Page {
        title: last(&name),
        section: "/ui/clusters",
        watches: &["workspaces/", "nodes/"],
    };
    Ok(page.draw(&visitor, &body))
}

fn node_counts(cluster: &Cluster, counts: &NodeCounts<'_>) -> Html {
    html! {
        header { h2 { "Nodes" } a href=(format!("/ui/nodes?cluster={}", ids(&cluster.name))) { "Node map" } }
        p.figure { strong { (number(cluster.current_node_count.into())) } " of " (number(cluster.target_node_count.into())) " requested" }
        (counts.bar(cluster))
        (counts.legend(cluster))
        @if !cluster.allocation_reason.is_empty() { p.remark { (sentence(&cluster.allocation_reason)) } }
        (errors(&cluster.errors))
        p { a href=(format!("/ui/jobs?cluster={}", ids(&cluster.name))) { "All jobs of this cluster" } }
    }
}

fn policy(cluster: &Cluster) -> Html {
    let scheduling = cluster.scheduling_policy.unwrap_or_default();
    let limits = cluster.job_limits.unwrap_or_default();
    let idle = cluster.idle_gpu_policy.as_ref();
    let stall_timeout = trainyard_shared::job::stall::describe_timeout(cluster);
    let times = [
        ("Default time limit", limits.default_time),
        ("Maximum time limit", limits.max_time),
        (
            "Idle GPU timeout",
            idle.filter(|it| !it.dry_run).and_then(|it| it.timeout),
        ),
    ];
    html! {
        dl.facts {
            dt { "Scaling" } dd { (scale(cluster)) }
            dt { "Node class" } dd { (cluster.node_class) }
            dt { "Queue order" } dd {
                @match scheduling.order() {
                    QueueOrder::Fifo => "first in, first out",
                    QueueOrder::Unspecified | QueueOrder::Fairshare => "fair share",
                    QueueOrder::Multifactor => "multifactor",
                    QueueOrder::Leastattained => "least expected GPU time",
                }
                @if scheduling.preemption.is_some_and(|it| it.by_priority) { ", with preemption by priority" }
            }
            @for (label, time) in times { @if let Some(time) = time { dt { (label) } dd { (length(time.seconds.unsigned_abs())) } } }
            @if !stall_timeout.is_empty() { dt { "Stall timeout" } dd { (stall_timeout) } }
            @if !cluster.shared_with.is_empty() {
                dt { "Shared with" } dd { (cluster.shared_with.iter().map(|guest| last(guest)).collect::<Vec<_>>().join(", ")) }
            }
            dt { "Created" } dd { (moment(cluster.creation_time.as_ref())) }
        }
    }
}

/// The cluster's current and target node counts.
fn of_wanted(cluster: &Cluster) -> String {
    let [has, wants] = [cluster.current_node_count, cluster.target_node_count];
    format!("{} of {}", number(has.into()), number(wants.into()))
}

fn state(cluster: &Cluster) -> Html {
    let (word, sign) = match cluster.allocation_state() {
        AllocationState::Resizing => ("resizing", "preparing"),
        AllocationState::Steady | AllocationState::Unspecified => ("steady", "succeeded"),
    };
    html! { span class=(format!("state {sign}")) { (word) } }
}

fn scale(cluster: &Cluster) -> String {
    let settings = cluster.scale_settings.as_ref();
    match settings.and_then(|settings| settings.auto_scale.as_ref()) {
        Some(auto) => format!(
            "autoscale, {} to {}",
            auto.minimum_node_count, auto.maximum_node_count
        ),
        None => "fixed".to_owned(),
    }
}
