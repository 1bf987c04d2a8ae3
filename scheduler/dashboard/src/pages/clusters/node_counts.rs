//! How many nodes of each cluster are in each of the states that the pages of nodes show. A
//! cluster's own counts take a drained or silent node for a working one.

use std::collections::BTreeMap;

use maud::{Html, html};
use prost_types::Timestamp;
use trainyard_proto::v1::{Cluster, Node};

use crate::view::node_state::Condition;
use crate::view::text::number;
use crate::view::widgets::bar;

/// By the resource name of the cluster.
#[derive(Debug)]
pub(crate) struct NodeCounts<'a>(BTreeMap<&'a str, BTreeMap<Condition, u64>>);

impl<'a> NodeCounts<'a> {
    pub(crate) fn of(nodes: &'a [Node], now: &Timestamp) -> Self {
        let mut all = BTreeMap::<_, BTreeMap<_, u64>>::new();
        for node in nodes {
            let counts = all.entry(node.cluster.as_str()).or_default();
            *counts.entry(Condition::of(node, now)).or_default() += 1;
        }
        Self(all)
    }

    /// The working nodes first.
    fn parts(&self, cluster: &Cluster) -> impl Iterator<Item = (&'static str, u64, Condition)> {
        let counts = self.0.get(cluster.name.as_str()).into_iter().flatten();
        counts.rev().map(|(condition, count)| {
            let class = match condition {
                Condition::Busy => "used",
                Condition::Idle => "free",
                _ if condition.is_bad() => "broken",
                _ => "away",
            };
            (class, *count, *condition)
        })
    }

    pub(super) fn bar(&self, cluster: &Cluster) -> Html {
        bar(&Vec::from_iter(
            self.parts(cluster).map(|(class, count, _)| (class, count)),
        ))
    }

    pub(super) fn legend(&self, cluster: &Cluster) -> Html {
        html! { ul.legend { @for (class, count, condition) in self.parts(cluster) {
            li class=(class) { strong { (number(count)) } " " (condition.word()) }
        } } }
    }
}
