//! Which attempts of users a node is working on.

use trainyard_proto::v1::{Attempt, AttemptNode, Job};

use crate::model::job::{is_node_test, is_underway};
use crate::state::State;

impl State {
    /// The names of the jobs that hold a part of the node.
    pub(crate) fn holders(&self, node: &str) -> impl Iterator<Item = &String> + use<'_> {
        let held = self.indexes.holdings.get(node).into_iter();
        held.flat_map(|jobs| jobs.keys())
    }

    /// A copy of [`Self::holders`], for callers that change the jobs.
    pub(crate) fn jobs_on(&self, node: &str) -> Vec<String> {
        self.holders(node).cloned().collect()
    }

    /// The attempts that are starting or running on a node.
    pub(crate) fn running_on(
        &self,
        node: &str,
    ) -> impl Iterator<Item = (&Job, &Attempt, &AttemptNode)> {
        let jobs = self.holders(node).filter_map(|name| self.jobs.open(name));
        jobs.filter_map(move |job| {
            let attempt = job.attempts.last().filter(|_| !is_node_test(job))?;
            let part = attempt.nodes.iter().find(|part| part.node == node)?;
            is_underway(attempt).then_some((job, attempt, part))
        })
    }
}
