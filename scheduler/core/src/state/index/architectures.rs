//! Tracks whether the site has nodes of several architectures, so that placement does no extra work
//! where it has not.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::architecture::Architecture;

/// The names of all nodes by architecture. No set is empty.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Architectures(BTreeMap<Architecture, BTreeSet<String>>);

impl Architectures {
    /// `None`: the node was deleted.
    pub(crate) fn set(&mut self, node: &str, architecture: Option<Architecture>) {
        self.0.retain(|known, nodes| {
            if Some(*known) != architecture {
                nodes.remove(node);
            }
            !nodes.is_empty()
        });
        if let Some(architecture) = architecture {
            let nodes = self.0.entry(architecture).or_default();
            nodes.insert(node.to_owned());
        }
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    pub(crate) fn are_mixed(&self) -> bool {
        self.0.len() > 1
    }
}
