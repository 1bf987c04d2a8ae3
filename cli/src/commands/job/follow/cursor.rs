//! How far a log has been printed. In an elastic attempt, a log's writer can change: a node that
//! returns appends to the logs of its job preparation, and another node can take the place of one
//! that could not join.

use std::collections::BTreeMap;

use tokio::task::AbortHandle;

#[derive(Debug, Default)]
pub(super) struct Cursor {
    /// The node that writes the file. Empty unless the attempt is elastic.
    pub(super) node: String,
    /// The epoch of that node's part. Events of other epochs are outdated.
    pub(super) epoch: u64,
    /// The next byte of that node's copy.
    pub(super) offset: u64,
    pub(super) pump: Option<AbortHandle>,
    /// The next byte of each earlier writer's copy.
    earlier: BTreeMap<String, u64>,
}

impl Cursor {
    /// Stops reading from the present writer, and moves to the unread part of this node's copy.
    pub(super) fn move_to(&mut self, node: &str, epoch: u64) {
        if let Some(pump) = self.pump.take() {
            pump.abort();
        }
        let previous = std::mem::replace(&mut self.node, node.to_owned());
        self.earlier.insert(previous, self.offset);
        self.offset = self.earlier.remove(node).unwrap_or(0);
        self.epoch = epoch;
    }
}
