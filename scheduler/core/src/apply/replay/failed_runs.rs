//! Finds the node that the failed attempts of similar multi-node jobs have in common.
//!
//! The node whose task exits first need not be the cause: if a rank hangs, a healthy peer times
//! out. The two cannot be told apart until they have run with other nodes. From then on, the faulty
//! node has been in more failed attempts than any of its peers.

use trainyard_store::v1::{FailedRun, SimilarJobs};

/// Failed attempts after which one of several nodes that were in all of them is chosen.
const FOR_A_CHOICE: usize = 3;

/// The failed multi-node attempts of a set of similar jobs. They are compared when one was added,
/// before the set's tallies count it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FailedRuns<'a>(&'a SimilarJobs);

impl<'a> FailedRuns<'a> {
    pub(crate) fn of(set: &'a SimilarJobs) -> Self {
        Self(set)
    }

    /// The attempts that have failed in a row with this node.
    pub(crate) fn with(self, node: &str) -> impl Iterator<Item = &'a FailedRun> {
        self.0.failed_runs.iter().filter(move |run| has(run, node))
    }

    /// The node of the last attempt that explains its failure best, unless that is the node that
    /// exited `first`. Of equally likely nodes it is the first, so that a retry separates them.
    pub(crate) fn common_node(self, first: &str) -> Option<&'a str> {
        let nodes = self.0.failed_runs.last()?.nodes.iter().rev();
        let common = nodes.max_by_key(|node| self.with(node).count())?;
        // A choice among equals is a guess, so it takes a first node without any earlier failure.
        let is_likely = self.constant_peers(common).next().is_none()
            || self.with(common).count() >= FOR_A_CHOICE && self.with(first).count() == 1;
        (is_likely && self.explains(common, first)).then_some(common)
    }

    /// The nodes whose counted failures this node explains.
    pub(crate) fn explained_by(self, node: &str) -> impl Iterator<Item = &'a str> {
        let failing = self.0.nodes.iter().filter(|tally| tally.failures > 0);
        let peers = failing.map(|tally| tally.node.as_str());
        peers.filter(move |peer| self.explains(node, peer))
    }

    /// The other nodes of every attempt that has failed with this node, which may be the cause as
    /// well.
    pub(crate) fn constant_peers(self, node: &str) -> impl Iterator<Item = &'a str> {
        let nodes = self.with(node).take(1).flat_map(|run| &run.nodes);
        let peers = nodes.map(String::as_str).filter(move |peer| *peer != node);
        peers.filter(move |peer| self.with(node).all(|run| has(run, peer)))
    }

    /// Whether `peer` has only failed together with `node`, which has also failed without it.
    fn explains(self, node: &str, peer: &str) -> bool {
        let tally = self.0.nodes.iter().find(|tally| tally.node == peer);
        let counted = tally.map_or(0, |tally| tally.failures as usize);
        let is_in_last = self.0.failed_runs.last().is_some_and(|run| has(run, peer));
        let shared = self.with(peer).count();
        // Any further failures were the peer's own.
        counted + usize::from(is_in_last) <= shared
            && shared < self.with(node).count()
            && self.with(peer).all(|run| has(run, node))
    }
}

fn has(run: &FailedRun, node: &str) -> bool {
    run.nodes.iter().any(|other| other == node)
}

#[cfg(test)]
mod tests {
    use trainyard_store::v1::NodeTally;

    use super::*;

    #[test]
    fn only_a_node_that_explains_more_than_its_peers_is_common() {
        // Each letter is a node. Node a exits first in the last attempt, and has these failures.
        for (attempts, failures, common) in [
            ("ab", 0, None),
            ("ab ab ab", 2, None),
            ("cb cb ab", 0, Some("b")),
            ("ab cb ab", 1, Some("b")),
            ("ac ab", 1, None),
            ("cd ab", 0, None),
            ("dbc abc", 0, None),
            ("dbc ebc abc", 0, Some("b")),
            ("dbc dec abc", 0, Some("c")),
            ("dbc ebc abd", 0, Some("b")),
            // It has also failed with another node, or alone.
            ("ae cb db ab", 1, None),
            ("cb ab", 1, None),
        ] {
            let run = |nodes: &str| FailedRun {
                start: 0,
                nodes: nodes.chars().map(String::from).collect(),
            };
            let set = SimilarJobs {
                failed_runs: attempts.split(' ').map(run).collect(),
                nodes: vec![NodeTally {
                    node: "a".to_owned(),
                    failures,
                    ..NodeTally::default()
                }],
                ..SimilarJobs::default()
            };
            assert_eq!(FailedRuns::of(&set).common_node("a"), common, "{attempts}");
        }
    }
}
