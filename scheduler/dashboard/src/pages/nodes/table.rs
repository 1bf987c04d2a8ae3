//! Nodes as a table, with the reasons that `trainyard node list` gives.

use maud::{Html, html};
use prost_types::Timestamp;
use trainyard_proto::v1::{Node, NodeTestResult};
use trainyard_shared::health;

use crate::view::node_state::{Condition, Gpus, needs_attention};
use crate::view::text::{ago, cut, link};

/// Characters of a reason.
const REASON: usize = 200;

/// One row for each node.
pub(crate) fn table(nodes: &[(Condition, &Node)], now: &Timestamp) -> Html {
    html! {
        table.plain {
            thead { tr {
                th { "Node" } th { "State" } th.number { "GPUs used" } th.wide { "Cluster" } th.wide { "Node class" }
                th.wide { "Agent" } th.wide { "Last test" }
            } }
            tbody { @for (condition, node) in nodes { (row(*condition, node, now)) } }
        }
    }
}

fn row(condition: Condition, node: &Node, now: &Timestamp) -> Html {
    let mut gpus = Gpus::default();
    gpus.add(node, now);
    let reason = health::reason(node, now);
    html! {
        tr {
            td.name { (link(&node.name)) }
            td.name {
                (condition.badge())
                @if !condition.is_bad() && needs_attention(node, now) { " " span.tag.warn { "warning" } }
                @if !reason.is_empty() { div.place { (cut(&reason, REASON)) } }
            }
            td.number { (gpus.used) " of " (gpus.total) @if gpus.broken > 0 { div { span.tag.bad { (gpus.broken) " broken" } } } }
            td.wide { @if node.cluster.is_empty() { span.quiet { "pool" } } @else { (link(&node.cluster)) } }
            td.wide { (node.node_class) }
            td.wide { (node.agent_version) }
            td.wide.nowrap { (test_result(node, now)) }
        }
    }
}

/// The result and the age of the node's last test.
pub(crate) fn test_result(node: &Node, now: &Timestamp) -> Html {
    html! {
        @match &node.last_test {
            None => span.quiet { "never" },
            Some(test) => {
                @match test.result() {
                    NodeTestResult::Passed => span.tag.good { "passed" },
                    NodeTestResult::Failed => span.tag.bad { "failed" },
                    NodeTestResult::Pending => span.tag.warn { "pending" },
                    NodeTestResult::Incomplete | NodeTestResult::Unspecified => span.tag.warn { "incomplete" },
                }
                " " span.quiet { (ago(test.time.as_ref(), now)) }
            },
        }
    }
}
