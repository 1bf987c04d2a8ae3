//! The Nodes page: a map of all GPUs, coloured by job and node state.

mod detail;
mod map;

use std::collections::BTreeMap;

use axum::extract::Query;
use axum::response::Response;
use maud::{Markup, html};
use trainyard_proto::v1::Node;

use crate::auth::visitor::Visitor;
use crate::data::calls;
use crate::failure::Failure;
use crate::view::layout::Page;
use crate::view::node_state::{Condition, needs_attention};
use crate::view::text::{count, last, link, now, number};
use map::{Jobs, Names};

pub(crate) use detail::{metrics, page as one};

/// Nodes on a page.
const NODES: usize = 1_000;
/// With more than these on a page they stand closer.
const ROOMY: usize = 200;

/// Draws the map.
pub(crate) async fn page(
    visitor: Visitor,
    Query(query): Query<BTreeMap<String, String>>,
) -> Result<Response, Failure> {
    let calls = visitor.calls();
    let (nodes, jobs) = tokio::join!(calls::nodes(&calls, ""), calls::running(&calls));
    // Whoever may not see the jobs sees the nodes all the same.
    let (nodes, jobs) = (nodes?, Jobs::of(&jobs.unwrap_or_default()));
    let value = |name: &str| query.get(name).map_or("", |value| value.trim());
    let (state, cluster, from) = (value("state"), value("cluster"), value("from"));
    let name = value("name");
    let now = now();
    let conditions = nodes.iter().map(|node| (Condition::of(node, &now), node));
    let of_cluster = |name: &str| match cluster {
        "" => true,
        "pool" => name.is_empty(),
        cluster => crate::view::text::ids(name) == cluster || last(name) == cluster,
    };
    let conditions: Vec<_> = conditions
        .filter(|(_, node)| of_cluster(&node.cluster) && last(&node.name).contains(name))
        .collect();
    let mut counts: BTreeMap<Condition, u64> = BTreeMap::new();
    for (condition, _) in &conditions {
        *counts.entry(*condition).or_default() += 1;
    }
    let is_wanted = |condition: Condition, node: &Node| match state {
        "" => true,
        "bad" => needs_attention(node, &now),
        word => condition.word() == word,
    };
    let mut shown: Vec<_> = conditions
        .into_iter()
        .filter(|(condition, node)| is_wanted(*condition, node) && node.name.as_str() > from)
        .collect();
    let rest = shown.split_off(shown.len().min(NODES));
    let address = |state: &str, from: &str| {
        let mut query = form_urlencoded::Serializer::new(String::new());
        for (key, value) in [
            ("state", state),
            ("cluster", cluster),
            ("name", name),
            ("from", from),
        ] {
            if !value.is_empty() {
                query.append_pair(key, value);
            }
        }
        format!("/ui/nodes?{}", query.finish())
    };
    let body = html! {
        div.title {
            h1 { "Nodes" }
            @if !cluster.is_empty() { span.quiet { "in " (cluster) } a href="/ui/nodes" { "Show all" } }
            span.space {}
            form.inline method="get" action="/ui/nodes" role="search" {
                @for (key, value) in [("state", state), ("cluster", cluster)] {
                    @if !value.is_empty() { input type="hidden" name=(key) value=(value); }
                }
                input name="name" value=(name) placeholder="Name" aria-label="Name" autocomplete="off" spellcheck="false";
                button type="submit" { "Find" }
            }
        }
        section #map data-part {
            p.tabs {
                a href=(address("", "")) aria-current=[state.is_empty().then_some("true")] { "All " strong { (number(counts.values().sum())) } }
                @for (condition, count) in &counts {
                    " " a href=(address(condition.word(), "")) aria-current=[(state == condition.word()).then_some("true")] {
                        (condition.badge()) " " strong { (number(*count)) }
                    }
                }
            }
            @if nodes.is_empty() { p.empty { "There are no nodes yet. On each host that should run jobs, run " code { "trainyard-agent join" } "." } }
            @else if shown.is_empty() { p.empty { "No nodes match the filter." } }
            @else { (legend()) }
            @let groups = groups(&shown);
            @for (cluster, nodes) in &groups {
                @if groups.len() > 1 { h2.group {
                    @if cluster.is_empty() { "In the pool" } @else { (link(cluster)) }
                    " " span.quiet { (count(nodes.len() as u64, "node")) }
                } }
                @let is_dense = shown.len() > ROOMY;
                @let names = if is_dense { Names::of(nodes.iter().map(|(_, node)| last(&node.name))) } else { Names::default() };
                ul.map.dense[is_dense] {
                    @for (condition, node) in nodes { (map::tile(node, *condition, &jobs, &names, &now)) }
                }
            }
            @if let (Some((_, last)), false) = (shown.last(), rest.is_empty()) {
                nav.pages { a rel="next" href=(address(state, &last.name)) { "Next: " (count(rest.len() as u64, "node")) } }
            }
        }
    };
    let page = Page {
        title: "Nodes",
        section: "/ui/nodes",
        watches: &["nodes/", "workspaces/"],
    };
    Ok(page.draw(&visitor, &body))
}

/// The nodes of each cluster; those of the pool come last.
fn groups<'a>(shown: &[(Condition, &'a Node)]) -> Vec<(&'a str, Vec<(Condition, &'a Node)>)> {
    let mut groups: BTreeMap<(bool, &str), Vec<_>> = BTreeMap::new();
    for (condition, node) in shown {
        let cluster = node.cluster.as_str();
        let group = groups.entry((cluster.is_empty(), cluster)).or_default();
        group.push((*condition, *node));
    }
    let groups = groups.into_iter();
    groups
        .map(|((_, cluster), nodes)| (cluster, nodes))
        .collect()
}

fn legend() -> Markup {
    html! {
        p.quiet.key {
            "Each box is a GPU:"
            span { (map::sample("free")) "free" }
            span { (map::sample("c1")) (map::sample("c2")) "used, coloured by job" }
            span { (map::sample("broken")) "broken" }
            span { (map::sample("away")) "not available" }
        }
    }
}
