//! The page of one node: its hardware, jobs, problems and maintenance actions.

use axum::Json;
use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use prost_types::Timestamp;
use serde_json::{Value, json};
use trainyard_proto::v1::node_service_client::NodeServiceClient;
use trainyard_proto::v1::{GetNodeRequest, ListNodeMetricsRequest, Node, NodeState};
use trainyard_shared::health::{self, Kind, Severity};

use super::map::{Jobs, boxes, colour, sample};
use crate::actions::is_drain;
use crate::assets;
use crate::auth::visitor::{Visitor, hidden};
use crate::data::calls;
use crate::failure::Failure;
use crate::view::layout::Page;
use crate::view::node_state::{Condition, reservation};
use crate::view::text::{
    ago, bytes, count, gpus, href, last, link, moment, now, relative, sentence,
};
use crate::view::widgets::button;

/// Draws it.
pub(crate) async fn page(visitor: Visitor, Path(id): Path<String>) -> Result<Response, Failure> {
    let calls = visitor.calls();
    let name = format!("nodes/{id}");
    let mut client = NodeServiceClient::new(calls.clone());
    let request = GetNodeRequest { name: name.clone() };
    let (node, jobs) = tokio::join!(client.get_node(request), calls::running(&calls));
    let (node, jobs) = (node?.into_inner(), Jobs::of(&jobs.unwrap_or_default()));
    let now = now();
    let condition = Condition::of(&node, &now);
    let since = match condition {
        Condition::Drained => health::drain(&node, &now).and_then(|it| it.start_time),
        Condition::Reserved => reservation(&node, &now).and_then(|it| it.start_time),
        Condition::Silent => node.silent_since,
        _ => node.state_transition_time,
    };
    let body = html! {
        div.title #head data-part {
            h1 { (last(&node.name)) }
            (condition.badge())
            span.quiet { (ago(since.as_ref(), &now)) }
        }
        div.columns {
            div {
                section.card #state data-part {
                    h2 { "State" }
                    (state(&node, &now))
                    p.gpus.large { (boxes(&node, condition, &jobs)) }
                }
                section.card #jobs data-part {
                    h2 { "Jobs" }
                    @if node.attempts.is_empty() { p.quiet { "None." } }
                    ul.rows { @for attempt in &node.attempts {
                        @let job = attempt.split('#').next().unwrap_or_default();
                        li {
                            (sample(&colour(job))) " " (link(job))
                            @match jobs.on(&node.name).find(|(holder, _)| *holder == job) {
                                Some((_, Some(held))) if !held.is_empty() => span.quiet { " " (gpus(held)) },
                                Some((_, None)) => span.quiet { " the whole node" },
                                _ => {},
                            }
                        }
                    } }
                }
                @if visitor.rights().read_site() && !condition.is_bad() && condition != Condition::Off && node.state() != NodeState::Lost {
                    section.card #metrics data-source=(format!("{}/metrics", href(&name))) {
                        h2 { "Resource usage" }
                        div #curves { p.quiet { "Loading…" } }
                        p.quiet { "From 0 to 100 %, since this page was opened." }
                    }
                }
                section.card #actions data-part { h2 { "Maintenance" } (maintenance(visitor.rights().operate().then_some(&visitor), &node, condition, &now)) }
            }
            section.card #facts data-part { h2 { "Host" } (host(&node)) }
        }
        script src=(assets::address("job.js")) defer {}
    };
    let page = Page {
        title: last(&node.name),
        section: "/ui/nodes",
        watches: &[name.as_str()],
    };
    Ok(page.draw(&visitor, &body))
}

/// Its problems, worst first.
fn state(node: &Node, now: &Timestamp) -> Markup {
    let mut problems = health::of_node(node, now);
    problems.retain(|problem| problem.kind != Kind::Isolation);
    html! {
        @if problems.is_empty() {
            p { @if node.state_reason.is_empty() { "No problems." } @else { (sentence(&node.state_reason)) } }
        }
        @for problem in &problems {
            p class=(if problem.severity == Severity::Error { "problem" } else { "remark" }) {
                @if problem.condition.is_empty() { (sentence(&problem.message)) }
                @else { strong { (problem.condition) } " " (problem.message) }
                " " span.quiet { (ago(problem.since.as_ref(), now)) }
            }
        }
        @if let Some(lost) = &node.lost_time { p.quiet { "The node will be marked lost " (relative(lost, now)) " unless its agent responds." } }
    }
}

/// What it uses now, as the page draws it.
pub(crate) async fn metrics(
    visitor: Visitor,
    Path(id): Path<String>,
) -> Result<Json<Value>, Failure> {
    // A name in a filter must not become a part of it.
    if !id
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    {
        return Err(Failure::no_page());
    }
    let request = ListNodeMetricsRequest {
        filter: format!("name = \"{id}\""),
        ..ListNodeMetricsRequest::default()
    };
    let mut client = NodeServiceClient::new(visitor.calls());
    let nodes = client.list_node_metrics(request).await?.into_inner().nodes;
    let mut series = Vec::new();
    for node in &nodes {
        series.extend(node.gpus.iter().map(|gpu| {
            json!({
                "label": format!("GPU {}", gpu.index),
                "percent": gpu.busy_percent,
                "memory": gpu.memory_bytes,
            })
        }));
        if node.total_cpus > 0 {
            series.push(json!({
                "label": "CPUs",
                "percent": (100.0 * node.cpus / f64::from(node.total_cpus)).round(),
                "cpus": node.cpus,
                "memory": node.memory_bytes,
            }));
        }
    }
    let problems: Vec<&str> = nodes
        .iter()
        .map(|node| node.error.as_str())
        .filter(|it| !it.is_empty())
        .collect();
    Ok(Json(json!({ "series": series, "problems": problems })))
}

/// Reservations, and for operators what can be done.
fn maintenance(
    operator: Option<&Visitor>,
    node: &Node,
    condition: Condition,
    now: &Timestamp,
) -> Markup {
    let lasting = reservation(node, now);
    html! {
        @for reservation in &node.reservations {
            p {
                @if reservation.workspace.is_empty() { "Drained" } @else { "Reserved for " (last(&reservation.workspace)) }
                " from " (moment(reservation.start_time.as_ref()))
                @if let Some(end) = &reservation.end_time { " to " (moment(Some(end))) }
                @if !reservation.user.is_empty() { " by " (reservation.user) }
                @if !reservation.reason.is_empty() { ": " (reservation.reason) }
                @if let Some(deadline) = &reservation.deadline { ", deadline " (moment(Some(deadline))) }
            }
        }
        @match operator {
            None if node.reservations.is_empty() => p.quiet { "No maintenance is scheduled. Operators can drain the node." },
            None => {},
            Some(visitor) => (offers(visitor, node, condition, lasting.is_some())),
        }
    }
}

fn offers(visitor: &Visitor, node: &Node, condition: Condition, is_reserved: bool) -> Markup {
    let address = href(&node.name);
    html! {
        @if !is_reserved {
            form.inline method="post" action=(format!("{address}/drain")) {
                (hidden(visitor))
                label { "Reason " input name="reason" required maxlength="200" autocomplete="off"; }
                button type="submit" { "Drain" }
            }
            p.quiet { "A drained node accepts no new jobs. Running jobs continue until they finish." }
        }
        @if node.reservations.iter().any(is_drain) { (button(visitor, &format!("{address}/undrain"), "Undrain", None)) }
        @if condition == Condition::Unusable { (button(visitor, &format!("{address}/retry"), "Retry setup", None)) }
    }
}

fn host(node: &Node) -> Markup {
    let has = node.inventory.clone().unwrap_or_default();
    let mut models: Vec<&str> = has.gpus.iter().map(|gpu| gpu.model.as_str()).collect();
    models.dedup();
    html! {
        dl.facts {
            dt { "Cluster" } dd { @if node.cluster.is_empty() { "none (in the pool)" } @else { (link(&node.cluster)) } }
            dt { "GPUs" } dd { (has.gpus.len()) " " (models.join(", ")) }
            dt { "CPUs" } dd { (has.cpus) }
            dt { "Memory" } dd { (bytes(has.memory_bytes)) }
            dt { "Node class" } dd { (node.node_class) }
            dt { "Address" } dd { (has.address) }
            @if !has.topology.is_empty() { dt { "Topology" } dd { (has.topology) } }
            @if !has.labels.is_empty() { dt { "Labels" } dd { (has.labels.join(", ")) } }
            dt { "Operating system" } dd { (has.os) }
            dt { "Kernel" } dd { (has.kernel) }
            dt { "Agent version" } dd { (node.agent_version) }
            dt { "Registered" } dd { (moment(node.creation_time.as_ref())) }
            @if !node.exports.is_empty() { dt { "Exports" } dd { (count(node.exports.len() as u64, "file server")) } }
        }
    }
}
