//! The page of one node: its hardware, jobs, problems and maintenance actions.

use axum::extract::{Path, RawQuery};
use axum::response::{self, Response};
use maud::{Html, html};
use prost_types::Timestamp;
use trainyard_proto::v1::{GetNodeRequest, ListNodeMetricsRequest, Node, NodeMetrics, NodeState};
use trainyard_shared::health::{self, Kind, Severity};

use super::actions::OUTDATED;
use super::maintenance;
use super::map::{Jobs, boxes, sample};
use super::table::test_result;
use crate::auth::visitor::Visitor;
use crate::data::{calls, holdings};
use crate::failure::Failure;
use crate::pages::events;
use crate::view::layout::Page;
use crate::view::node_state::{Condition, reservation};
use crate::view::text::{
    ago, bytes, count, gpus, href, last, length, link, moment, now, relative, sentence,
};
use crate::view::widgets::{bar, card, crumbs, posted};

/// Events that are read. They include those of the nodes whose names start with this node's name.
const EVENTS: u32 = 1_000;
/// Events on the page.
const SHOWN_EVENTS: usize = 10;

pub(crate) async fn page(
    visitor: Visitor,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Response, Failure> {
    let calls = visitor.calls();
    let name = format!("nodes/{id}");
    let mut client = calls.nodes();
    let request = GetNodeRequest { name: name.clone() };
    let (node, held, recent) = tokio::join!(
        client.get_node(request),
        holdings::list(&calls, ""),
        calls::events(&calls, &name, EVENTS)
    );
    let (node, held) = (node?.into_inner(), held.unwrap_or_default());
    let jobs = Jobs::of(&held);
    let recent = recent.map(|mut all| {
        all.retain(|it| it.event.as_ref().is_some_and(|event| event.name == name));
        all.truncate(SHOWN_EVENTS);
        all
    });
    let now = now();
    let condition = Condition::of(&node, &now);
    let since = match condition {
        Condition::Drained => health::drain(&node, &now).and_then(|it| it.start_time),
        Condition::Reserved => reservation(&node, &now).and_then(|it| it.start_time),
        Condition::Silent => node.silent_since,
        Condition::Idle => [node.idle_since, node.state_transition_time]
            .into_iter()
            .flatten()
            .max_by_key(|time| time.seconds),
        // Neither is a state of its own, so its start is not recorded.
        Condition::Busy | Condition::Leaving => None,
        Condition::Off => node.power_state_transition_time,
        _ => node.state_transition_time,
    };
    let body = html! {
        (crumbs(&[("/ui/nodes", "Nodes")]))
        div.title #head data-part {
            h1 { (last(&node.name)) }
            (condition.badge())
            @if since.is_some() { span.quiet { "since " (ago(since.as_ref(), &now)) } }
        }
        @if query.as_deref() == Some(OUTDATED) {
            p.remark role="status" { "That drain or reservation had already been ended or changed, so your request changed nothing." }
            (posted(&href(&name)))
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
                        @match jobs.on(&node.name).iter().find(|part| part.holding.allocation.job == job) {
                            None => li { (link(job)) },
                            Some(part) => li {
                                (sample(&part.class())) " " (link(job)) span.quiet { " " (part.holding.allocation.user) ", " (gpus(&part.gpus)) }
                                @if part.holding.stalled_since.is_some() { " " span.tag.bad { "stalled" } }
                                @if !part.idle.is_empty() { " " span.tag.warn { (gpus(&part.idle)) " idle" } }
                            },
                        }
                    } }
                }
                @if visitor.rights().read_site() && !condition.is_bad() && condition != Condition::Off && node.state() != NodeState::Lost {
                    section.card {
                        h2 { "Current use" }
                        div #use data-load=(format!("{}/metrics", href(&name))) data-every="true" { p.quiet { "Loading…" } }
                    }
                }
                section.card #actions data-part { h2 { "Maintenance" } (maintenance::draw(&visitor, &node, condition, &now)) }
            }
            div {
                section.card #facts data-part { h2 { "Host" } (host(&node, &now)) }
                (card("events", "Recent events", &recent, |it| events::brief(it, &now)))
            }
        }
    };
    let page = Page {
        title: last(&node.name),
        section: "/ui/nodes",
        watches: &[name.as_str(), "workspaces/"],
    };
    Ok(page.draw(&visitor, &body))
}

/// Its problems, worst first.
fn state(node: &Node, now: &Timestamp) -> Html {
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

/// The HTML fragment with the node's current usage.
pub(crate) async fn metrics(
    visitor: Visitor,
    Path(id): Path<String>,
) -> Result<response::Html<String>, Failure> {
    // Prevent injection into the filter.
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
    let mut client = visitor.calls().nodes();
    let nodes = client.list_node_metrics(request).await?.into_inner().nodes;
    Ok(response::Html(
        html! { @for node in &nodes { (current_use(node)) } }.into_string(),
    ))
}

fn current_use(node: &NodeMetrics) -> Html {
    let row = |label: &str, percent: u64, used: u64, total: u64, idle_seconds: u64| {
        html! { tr {
            td.nowrap { (label) @if idle_seconds > 0 { " " span.place { "idle for " (length(idle_seconds)) } } }
            td { span.meter { (bar(&[("used", percent), ("none", 100_u64.saturating_sub(percent))])) span { (percent) " %" } } }
            td.number { @if total > 0 { (bytes(used)) span.quiet.wide { " of " (bytes(total)) } } }
        } }
    };
    html! {
        @if !node.error.is_empty() { p.problem { "The node has not answered (" (node.error) ")." } }
        @else {
            table.plain {
                thead { tr { th { "Device" } th { "Utilisation" } th.number { "Memory" } } }
                tbody {
                    @for gpu in &node.gpus { (row(&format!("GPU {}", gpu.index), gpu.busy_percent.into(), gpu.memory_bytes, gpu.total_memory_bytes, gpu.idle_seconds)) }
                    @if node.total_cpus > 0 {
                        (row("CPUs", (100.0 * node.cpus / f64::from(node.total_cpus)).round() as u64, node.memory_bytes, node.total_memory_bytes, 0))
                    }
                }
            }
        }
    }
}

fn host(node: &Node, now: &Timestamp) -> Html {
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
            dt { "Last test" } dd { (test_result(node, now)) }
            dt { "Registered" } dd { (moment(node.creation_time.as_ref())) }
            @if !node.exports.is_empty() { dt { "Exports" } dd { (count(node.exports.len() as u64, "file server")) } }
        }
    }
}
