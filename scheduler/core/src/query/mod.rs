//! Layer 5: read-only queries, with computed fields filled in. May use `model`, `state`, `rules`
//! and `apply`, and never changes the state.
//!
//! This file returns plain pages of resources, and tells whether an agent's report differs from the
//! state.

pub mod filter;
pub(crate) mod finished_jobs;
pub(crate) mod history;
pub mod housekeeping;
pub(crate) mod job_selection;
pub(crate) mod job_usage;
mod job_view;
pub(crate) mod lists;
pub(crate) mod partitions;
pub(crate) mod related_jobs;
pub(crate) mod search;
pub(crate) mod storage;
pub(crate) mod summaries;
pub(crate) mod usage;

use std::ops::Bound;

use imbl::OrdMap;
use trainyard_proto::v1::{
    Cluster, Experiment, FileServer, Job, Node, NodeState, Observed, Workspace,
};

use crate::apply::nodes::deletion::AgentResources;
use crate::query::lists::{JobsQuery, ListCursor};
use crate::rules::node_tests::WORKSPACE_UID;
use crate::state::State;

impl State {
    /// At most `limit` workspaces after the resource name `after` (exclusive; empty: from the
    /// start), without that of node tests.
    pub fn workspaces(&self, after: &str, limit: usize) -> Vec<Workspace> {
        page(&self.workspaces, "", after, limit.saturating_add(1))
            .filter(|w| w.uid != WORKSPACE_UID)
            .take(limit)
            .cloned()
            .collect()
    }

    /// The resource names of all workspaces.
    pub fn workspace_names(&self) -> impl Iterator<Item = &str> {
        self.workspaces.keys().map(String::as_str)
    }

    /// A page of the clusters of `workspaces/{w}`, or of all with `workspaces/-`.
    pub fn clusters(&self, parent: &str, after: &str, limit: usize) -> Vec<Cluster> {
        page(&self.clusters, &children(parent, "clusters"), after, limit)
            .map(|c| self.with_counts(c))
            .collect()
    }

    /// A page of the file servers of a workspace.
    pub fn file_servers(&self, parent: &str, after: &str, limit: usize) -> Vec<FileServer> {
        let prefix = children(parent, "fileServers");
        page(&self.file_servers, &prefix, after, limit)
            .cloned()
            .collect()
    }

    /// A page of the experiments of a workspace.
    pub fn experiments(&self, parent: &str, after: &str, limit: usize) -> Vec<Experiment> {
        let prefix = children(parent, "experiments");
        page(&self.experiments, &prefix, after, limit)
            .cloned()
            .collect()
    }

    /// A page of the jobs of `workspaces/{w}/experiments/{e}`; `-` stands for any.
    pub fn jobs(&self, parent: &str, after: &str, limit: usize) -> Vec<Job> {
        let query = JobsQuery {
            parent: parent.to_owned(),
            ..JobsQuery::default()
        };
        let after = ListCursor::at(after);
        self.list_jobs(&query, &after, limit, usize::MAX).items
    }

    /// Whether there is a node of this name.
    pub fn has_node(&self, name: &str) -> bool {
        self.nodes.get(name).is_some()
    }

    /// How many nodes have ever registered and were not deleted.
    pub fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// A page of all nodes.
    pub fn nodes(&self, after: &str, limit: usize) -> Vec<Node> {
        page(&self.nodes, "", after, limit)
            .map(|n| self.with_attempts(n))
            .collect()
    }

    /// Whether a report needs a log entry: it would change the state, or be refused because the
    /// node has registered again. The session must see that refusal, or all its further reports
    /// would be lost.
    pub fn report_differs(&self, node: &str, session_epoch: u64, observed: &Observed) -> bool {
        let attempts = observed.attempts.as_slice();
        let Some(known) = self.nodes.get(node) else {
            return false;
        };
        if known.session_epoch != session_epoch {
            return true;
        }
        if observed.shut_down {
            return crate::state::nodes::is_lost_by_shutdown(known);
        }
        if known.state() == NodeState::Cleaning && self.is_clean(node, attempts) {
            return true;
        }
        if self.merged_setup(node, observed.setup.as_ref()).is_some()
            || self.exports_differ(node, &observed.exports)
            || self.conditions_differ(node, &observed.conditions)
            || observed.dismissed && self.may_go(node, AgentResources::of(observed))
        {
            return true;
        }
        attempts.iter().any(|observed| {
            let Some((_, mine)) = self.observed_attempt(node, observed) else {
                return false;
            };
            let mut copy = mine.clone();
            observed
                .status
                .as_ref()
                .is_some_and(|status| crate::model::attempt::merge_status(&mut copy, status))
        })
    }
}

/// Prefix of the names of a parent's children; a parent `…/-` is any.
fn children(parent: &str, collection: &str) -> String {
    if parent.ends_with("/-") {
        String::new()
    } else {
        format!("{parent}/{collection}/")
    }
}

fn page<'a, T>(
    map: &'a OrdMap<String, T>,
    prefix: &str,
    after: &str,
    limit: usize,
) -> impl Iterator<Item = &'a T> {
    let prefix = prefix.to_owned();
    let start = if after > prefix.as_str() {
        Bound::Excluded(after.to_owned())
    } else {
        Bound::Included(prefix.clone())
    };
    map.range((start, Bound::Unbounded))
        .take_while(move |(name, _)| name.starts_with(&prefix))
        .take(limit)
        .map(|(_, resource)| resource)
}
