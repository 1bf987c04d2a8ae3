//! The Clusters page and the page of one cluster: current and target node counts, and the queue.

use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use prost_types::Timestamp;
use trainyard_proto::v1::cluster_service_client::ClusterServiceClient;
use trainyard_proto::v1::{
    AllocationState, Cluster, ClusterQueue, GetClusterQueueRequest, GetClusterRequest,
};
use trainyard_shared::names::ClusterName;

use crate::auth::visitor::Visitor;
use crate::data::calls;
use crate::failure::Failure;
use crate::pages::job::errors;
use crate::view::layout::Page;
use crate::view::text::{
    above, count, cut, ids, last, link, link_below, moment, now, number, relative,
};
use crate::view::widgets::{bar, refused};

/// Jobs of a queue that are shown.
const QUEUE: u32 = 100;
/// Clusters on the first page.
const BRIEF: usize = 8;
/// Characters of an error in the list.
const ERROR: usize = 160;
/// Clusters whose queues are counted.
const COUNTED: usize = 50;

/// All of them.
pub(crate) async fn page(visitor: Visitor) -> Result<Response, Failure> {
    let calls = visitor.calls();
    let clusters = calls::clusters(&calls).await?;
    let mut client = ClusterServiceClient::new(calls);
    let mut rows = Vec::new();
    for (place, cluster) in clusters.iter().enumerate() {
        let request = GetClusterQueueRequest {
            name: cluster.name.clone(),
            limit: 1,
            ..GetClusterQueueRequest::default()
        };
        let queue = if place < COUNTED {
            client.get_cluster_queue(request).await.ok()
        } else {
            None
        };
        rows.push((cluster, queue.map(|queue| queue.into_inner().length)));
    }
    let body = html! {
        h1 { "Clusters" }
        section #list data-part {
            @if rows.is_empty() { p.empty { "There are no clusters. Create one with " code { "trainyard cluster create" } "." } }
            @else {
                table.list {
                    thead { tr { th { "Cluster" } th { "Nodes" } th.bars { "" } th.number { "Queued jobs" }
                        th.wide { "Scaling" } th.wide { "State" } } }
                    tbody { @for (cluster, queue) in &rows { tr {
                        td.name {
                            (link(&cluster.name))
                            @if let Some(error) = cluster.errors.first() { p.problem { (cut(&error.message, ERROR)) } }
                        }
                        td.nowrap { (of_wanted(cluster)) }
                        td.bars { (node_bar(cluster)) }
                        td.number { @if let Some(length) = queue { (number(*length)) } }
                        td.wide { (scale(cluster)) }
                        td.wide { (state(cluster)) }
                    } } }
                }
            }
        }
    };
    let page = Page {
        title: "Clusters",
        section: "/ui/clusters",
        watches: &["workspaces/"],
    };
    Ok(page.draw(&visitor, &body))
}

/// The first of them, for the first page.
pub(crate) fn brief(clusters: &[Cluster]) -> Markup {
    html! {
        @if clusters.is_empty() { p.quiet { "There are no clusters yet." } }
        @else {
            table.plain {
                thead { tr { th { "Cluster" } th.number { "Nodes" } th.bars {} } }
                tbody { @for cluster in clusters.iter().take(BRIEF) { tr {
                    td.name { (link_below(&cluster.name)) }
                    td.number { (of_wanted(cluster)) }
                    td.bars { (node_bar(cluster)) }
                } } }
            }
            @if clusters.len() > BRIEF { p { a href="/ui/clusters" { "All " (clusters.len()) " clusters" } } }
        }
    }
}

/// One of them.
pub(crate) async fn one(
    visitor: Visitor,
    Path((workspace, id)): Path<(String, String)>,
) -> Result<Response, Failure> {
    let name = format!("workspaces/{workspace}/clusters/{id}");
    name.parse::<ClusterName>()
        .map_err(|_| Failure::no_page())?;
    let mut client = ClusterServiceClient::new(visitor.calls());
    let request = GetClusterRequest { name: name.clone() };
    let cluster = client.get_cluster(request).await?.into_inner();
    let request = GetClusterQueueRequest {
        name: name.clone(),
        limit: QUEUE,
        ..GetClusterQueueRequest::default()
    };
    let queue = client.get_cluster_queue(request).await;
    let now = now();
    let body = html! {
        div.title #head data-part { h1 { (last(&name)) } (state(&cluster)) span.quiet { (above(&name)) } }
        div.columns {
            section.card #queue data-part {
                h2 { "Queue" }
                @match &queue { Ok(queue) => (queued(queue.get_ref(), &now)), Err(status) => (refused(status)) }
            }
            section.card #facts data-part { h2 { "Nodes" } (facts(&cluster)) }
        }
    };
    let page = Page {
        title: last(&name),
        section: "/ui/clusters",
        watches: &["workspaces/", "nodes/"],
    };
    Ok(page.draw(&visitor, &body))
}

fn queued(queue: &ClusterQueue, now: &Timestamp) -> Markup {
    html! {
        @if queue.jobs.is_empty() { p.quiet { "No jobs are waiting for nodes." } }
        @else {
            table.plain {
                thead { tr { th.number { "Position" } th { "Job" } th { "Expected start" } } }
                tbody { @for job in &queue.jobs { tr {
                    td.number { (number(job.position)) }
                    td.name { (link(&job.job)) }
                    td {
                        @match job.estimated_start.as_ref().and_then(|start| start.time.as_ref()) {
                            Some(time) => (relative(time, now)),
                            None => span.quiet { "unknown" },
                        }
                    }
                } } }
            }
            @if queue.length > queue.jobs.len() as u64 { p.quiet { "Showing the first " (queue.jobs.len()) " of " (count(queue.length, "job")) "." } }
        }
    }
}

fn facts(cluster: &Cluster) -> Markup {
    let counts = cluster.node_state_counts.unwrap_or_default();
    html! {
        p.figure { strong { (number(cluster.current_node_count.into())) } " of " (number(cluster.target_node_count.into())) " requested" }
        (node_bar(cluster))
        ul.legend {
            li.used { strong { (number(counts.running_node_count.into())) } " busy" }
            li.free { strong { (number(counts.idle_node_count.into())) } " idle" }
            li.broken { strong { (number(counts.unusable_node_count.into())) } " unusable" }
            li.away { strong { (number((counts.preparing_node_count + counts.leaving_node_count).into())) } " preparing or leaving" }
        }
        @if !cluster.allocation_reason.is_empty() { p { (cluster.allocation_reason) } }
        (errors(&cluster.errors))
        dl.facts {
            dt { "Scaling" } dd { (scale(cluster)) }
            dt { "Node class" } dd { (cluster.node_class) }
            @if !cluster.shared_with.is_empty() {
                dt { "Shared with" } dd { (cluster.shared_with.iter().map(|guest| last(guest)).collect::<Vec<_>>().join(", ")) }
            }
            dt { "Created" } dd { (moment(cluster.creation_time.as_ref())) }
        }
        p {
            a href=(format!("/ui/nodes?cluster={}", ids(&cluster.name))) { "Node map" } " · "
            a href=(format!("/ui/jobs?state=running&cluster={}", ids(&cluster.name))) { "Running jobs" } " · "
            a href=(format!("/ui/jobs?cluster={}", ids(&cluster.name))) { "All jobs" }
        }
    }
}

/// Nodes that it has, and wants.
fn of_wanted(cluster: &Cluster) -> String {
    let [has, wants] = [cluster.current_node_count, cluster.target_node_count];
    format!("{} of {}", number(has.into()), number(wants.into()))
}

fn node_bar(cluster: &Cluster) -> Markup {
    let counts = cluster.node_state_counts.unwrap_or_default();
    bar(&[
        ("used", counts.running_node_count.into()),
        ("free", counts.idle_node_count.into()),
        ("broken", counts.unusable_node_count.into()),
        (
            "away",
            (counts.preparing_node_count + counts.leaving_node_count).into(),
        ),
    ])
}

fn state(cluster: &Cluster) -> Markup {
    let (word, sign) = match cluster.allocation_state() {
        AllocationState::Resizing => ("resizing", "preparing"),
        AllocationState::Steady | AllocationState::Unspecified => ("steady", "idle"),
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
