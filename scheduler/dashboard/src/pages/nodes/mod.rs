//! The Nodes page: a map of all GPUs, coloured by job and node state, or a table.

pub(crate) mod actions;
mod detail;
mod maintenance;
mod map;
mod table;

use std::collections::BTreeMap;

use axum::extract::Query;
use axum::response::Response;
use maud::{Html, html};
use trainyard_proto::v1::Node;

use crate::auth::visitor::Visitor;
use crate::data::{calls, holdings};
use crate::failure::Failure;
use crate::view::layout::Page;
use crate::view::node_state::{Condition, needs_attention};
use crate::view::text::{self, count, last, link, now, number};
use map::{Jobs, Names};

pub(crate) use detail::{metrics, page as one};
pub(crate) use table::{table, test_result};

/// Nodes on a page.
const NODES: usize = 1_000;
/// With more nodes than this, the tiles are compact.
const ROOMY: usize = 200;
/// With at most this many, the tiles are large and name the users of their jobs.
const FEW: usize = 48;

/// Draws the map.
pub(crate) async fn page(
    visitor: Visitor,
    Query(query): Query<BTreeMap<String, String>>,
) -> Result<Response, Failure> {
    let calls = visitor.calls();
    let (nodes, held) = tokio::join!(calls::nodes(&calls), holdings::list(&calls, ""));
    let (nodes, held) = (nodes?, held.unwrap_or_default());
    let jobs = Jobs::of(&held);
    let value = |name: &str| query.get(name).map_or("", |value| value.trim());
    let (state, cluster, from) = (value("state"), value("cluster"), value("from"));
    let (name, view, sort) = (value("name"), value("view"), value("sort"));
    let is_table = view == "table";
    let now = now();
    let conditions = nodes.iter().map(|node| (Condition::of(node, &now), node));
    let of_cluster = |name: &str| match cluster {
        "" => true,
        "pool" => name.is_empty(),
        cluster => text::ids(name) == cluster || last(name) == cluster,
    };
    let conditions: Vec<_> = conditions
        .filter(|(_, node)| {
            of_cluster(&node.cluster)
                && last(&node.name)
                    .to_lowercase()
                    .contains(&name.to_lowercase())
        })
        .collect();
    let mut counts: BTreeMap<Condition, u64> = BTreeMap::new();
    for (condition, _) in &conditions {
        *counts.entry(*condition).or_default() += 1;
    }
    let bad = conditions
        .iter()
        .filter(|(_, node)| needs_attention(node, &now))
        .count() as u64;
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
    let next = shown
        .last()
        .filter(|_| !rest.is_empty())
        .map(|(_, node)| node.name.as_str());
    if sort == "state" {
        shown.sort_by_cached_key(|(condition, node)| (!needs_attention(node, &now), *condition));
    }
    let address_in = |view: &str, state: &str, from: &str| {
        let pairs = [
            ("state", state),
            ("cluster", cluster),
            ("name", name),
            ("view", view),
            ("sort", sort),
            ("from", from),
        ];
        text::address("/ui/nodes", &pairs)
    };
    let address = |state: &str, from: &str| address_in(view, state, from);
    let body = html! {
        div.title {
            h1 { "Nodes" }
            @if !cluster.is_empty() { span.quiet { "in " (cluster) } a href="/ui/nodes" { "Show all" } }
            nav.segments aria-label="View" {
                a href=(address_in("", state, "")) aria-current=[(!is_table).then_some("true")] { "Map" }
                a href=(address_in("table", state, "")) aria-current=[is_table.then_some("true")] { "Table" }
            }
            span.space {}
            form.inline method="get" action="/ui/nodes" role="search" {
                @for (key, value) in [("state", state), ("cluster", cluster), ("view", view)] {
                    @if !value.is_empty() { input type="hidden" name=(key) value=(value); }
                }
                input name="name" value=(name) placeholder="Name" aria-label="Name" autocomplete="off" spellcheck="false";
                button type="submit" { "Find" }
            }
        }
        section #map data-part {
            p.tabs {
                a href=(address("", "")) aria-current=[state.is_empty().then_some("true")] { "All " strong { (number(counts.values().sum())) } }
                @if bad > 0 {
                    a href=(address("bad", "")) aria-current=[(state == "bad").then_some("true")] { span.state.warning { "need attention" } " " strong { (number(bad)) } }
                }
                @for (condition, count) in &counts {
                    " " a href=(address(condition.word(), "")) aria-current=[(state == condition.word()).then_some("true")] {
                        (condition.badge()) " " strong { (number(*count)) }
                    }
                }
            }
            @if nodes.is_empty() { p.empty { "There are no nodes yet. On each host that should run jobs, run " code { "trainyard-agent join" } "." } }
            @else if shown.is_empty() { p.empty { "No nodes match the filter." } }
            @else if is_table { div.card { (table(&shown, &now)) } }
            @else { (legend()) }
            @let groups = groups(if is_table { &[] } else { &shown });
            @for (cluster, nodes) in &groups {
                @if groups.len() > 1 { h2.group {
                    @if cluster.is_empty() { "In the pool" } @else { (link(cluster)) }
                    " " span.quiet { (count(nodes.len() as u64, "node")) }
                } }
                @let is_dense = shown.len() > ROOMY;
                @let names = if is_dense { Names::of(nodes.iter().map(|(_, node)| last(&node.name))) } else { Names::default() };
                ul.map.dense[is_dense].large[shown.len() <= FEW] {
                    @for (condition, node) in nodes { (map::tile(node, *condition, &jobs, &names, shown.len() <= FEW, &now)) }
                }
            }
            @if let Some(next) = next {
                nav.pages { a rel="next" href=(address(state, next)) { "Next: " (count(rest.len() as u64, "node")) } }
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

fn legend() -> Html {
    html! {
        p.quiet.key {
            "Each box is a GPU:"
            span { (map::sample("free")) "free" }
            span { (map::sample("c1")) (map::sample("c2")) "used, coloured by job" }
            span { (map::sample("c1 idle")) "held but idle" }
            span { (map::sample("c1 stalled")) "stalled" }
            span { (map::sample("other")) "used by another workspace" }
            span { (map::sample("broken")) "broken" }
            span { (map::sample("away")) "not available" }
        }
    }
}
