//! Which of a set of nodes one job can use together. They have one architecture, and each of the
//! job's segments lies in one topology domain.
//!
//! [`Shape::options`] is the only statement of this rule. Fitting, reserving, preempting, growing
//! and explaining differ only in the nodes that they offer, and in their order.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use trainyard_proto::v1::Node;

use crate::model::architecture::Architecture;
use crate::model::capacity::{Shape, place};

/// A node's architecture and topology label.
pub(crate) type Location<'a> = (Architecture, &'a str);

/// A node, alone or paired with the caller's data.
pub(crate) trait Located<'a>: Copy {
    fn location(self) -> Location<'a>;
}

impl<'a> Located<'a> for &'a Node {
    fn location(self) -> Location<'a> {
        let label = self
            .inventory
            .as_ref()
            .map_or("", |inventory| &inventory.topology);
        (Architecture::of(self), label)
    }
}

impl<'a> Located<'a> for Location<'a> {
    fn location(self) -> Self {
        self
    }
}

impl<'a, T: Copy, N: Located<'a>> Located<'a> for (T, N) {
    fn location(self) -> Location<'a> {
        self.1.location()
    }
}

impl Shape {
    /// For each architecture, the nodes that form whole segments, one segment after another. Stops
    /// reading when an architecture has `enough`.
    fn options<'a, N: Located<'a>>(
        self,
        nodes: impl IntoIterator<Item = N>,
        enough: u32,
    ) -> [Vec<N>; 3] {
        let mut options: [Vec<N>; 3] = Default::default();
        let mut incomplete: BTreeMap<Location<'a>, Vec<N>> = BTreeMap::new();
        for node in nodes {
            let (architecture, domain) = node.location();
            let usable = &mut options[architecture as usize];
            if self.segment == 1 {
                usable.push(node);
            } else if !domain.is_empty() {
                let segment = incomplete.entry((architecture, domain)).or_default();
                segment.push(node);
                if segment.len() == place(self.segment) {
                    usable.append(segment);
                }
            }
            if usable.len() >= place(enough) {
                break;
            }
        }
        options
    }

    /// The first of these nodes with which the job can start, or as many as it can use.
    pub(crate) fn first_usable<'a, N: Located<'a>>(
        self,
        nodes: impl IntoIterator<Item = N>,
    ) -> Vec<N> {
        let options = self.options(nodes, self.fewest).into_iter();
        options
            .min_by_key(|nodes| Reverse(nodes.len()))
            .unwrap_or_default()
    }

    /// Whether the job can start with some of these nodes.
    pub(crate) fn fits_on<'a, N: Located<'a>>(self, nodes: impl IntoIterator<Item = N>) -> bool {
        self.first_usable(nodes).len() >= place(self.fewest)
    }

    /// All the segments among which the job can choose.
    pub(crate) fn all_usable<'a, N: Located<'a>>(
        self,
        nodes: impl IntoIterator<Item = N>,
    ) -> Vec<N> {
        let options = self.options(nodes, u32::MAX).into_iter();
        options
            .min_by_key(|nodes| Reverse(nodes.len().min(place(self.nodes))))
            .unwrap_or_default()
    }

    /// Like [`Shape::first_usable`], with the segments that have the lowest `cost`.
    pub(crate) fn cheapest<'a, N: Located<'a>, K: Ord>(
        self,
        mut nodes: Vec<N>,
        cost: impl Fn(&[N]) -> K,
    ) -> Vec<N> {
        nodes.sort_by_cached_key(|node| cost(&[*node]));
        let options = self.options(nodes, u32::MAX).into_iter().map(|nodes| {
            let mut segments: Vec<&[N]> = nodes.chunks(place(self.segment)).collect();
            segments.sort_by_cached_key(|segment| cost(segment));
            segments.truncate(place(self.fewest / self.segment));
            segments.concat()
        });
        options
            .min_by_key(|nodes| (Reverse(nodes.len()), cost(nodes)))
            .unwrap_or_default()
    }

    /// Whether one node can take the place of the other.
    pub(crate) fn are_alike(self, one: &Node, other: &Node) -> bool {
        let pair = Self {
            segment: self.segment.min(2),
            ..self.with_nodes(2)
        };
        pair.fits_on([one, other])
    }
}

/// A cost for [`Shape::cheapest`]: the nodes' own costs, of which the highest decides.
pub(crate) fn worst_first<K: Ord + Copy, N>(nodes: &[(K, N)]) -> Vec<K> {
    let mut costs: Vec<K> = nodes.iter().map(|(cost, _)| *cost).collect();
    costs.sort_unstable_by_key(|cost| Reverse(*cost));
    costs
}
