//! The running jobs that a restored backup does not know. They stop only when an operator says so.

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::watch;

/// What the sessions of this term have found.
#[derive(Debug, Default)]
pub struct SparedJobs {
    by_node: watch::Sender<BTreeMap<String, Vec<String>>>,
    stop: watch::Sender<()>,
}

impl SparedJobs {
    /// Replaces the jobs of a node.
    pub(crate) fn set(&self, node: &str, jobs: Vec<String>) {
        self.by_node.send_modify(|all| {
            if jobs.is_empty() {
                all.remove(node)
            } else {
                all.insert(node.to_owned(), jobs)
            };
        });
    }

    /// Their resource names, sorted.
    pub(crate) fn names(&self) -> Vec<String> {
        let names: BTreeSet<String> = self.by_node.borrow().values().flatten().cloned().collect();
        names.into_iter().collect()
    }

    /// Stops the jobs of the nodes that are connected now, and returns their names.
    pub(crate) fn stop(&self) -> Vec<String> {
        let names = self.names();
        self.by_node.send_replace(BTreeMap::new());
        self.stop.send_replace(());
        names
    }

    /// Changes at each [`SparedJobs::stop`].
    pub(crate) fn stops(&self) -> watch::Receiver<()> {
        self.stop.subscribe()
    }
}
