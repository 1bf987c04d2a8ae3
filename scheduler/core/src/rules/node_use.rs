//! Which attempts of users a node is working on.

use trainyard_proto::v1::{Attempt, AttemptNode, AttemptPhase, Job};

use crate::model::job::is_node_test;
use crate::state::State;

impl State {
    /// Resource names of the jobs that hold a part of the node.
    pub(crate) fn jobs_on(&self, node: &str) -> Vec<String> {
        let held = self.indexes.holdings.get(node).into_iter();
        held.flat_map(|jobs| jobs.keys().cloned()).collect()
    }

    /// The attempts that are starting or running on a node.
    pub(crate) fn running_on(
        &self,
        node: &str,
    ) -> impl Iterator<Item = (&Job, &Attempt, &AttemptNode)> {
        let held = self.indexes.holdings.get(node).into_iter();
        let jobs = held.flat_map(|jobs| jobs.keys().filter_map(|name| self.jobs.open(name)));
        jobs.filter_map(move |job| {
            let attempt = job.attempts.last().filter(|_| !is_node_test(job))?;
            let part = attempt.nodes.iter().find(|part| part.node == node)?;
            let runs = matches!(attempt.phase(), AttemptPhase::Prepare | AttemptPhase::Run);
            runs.then_some((job, attempt, part))
        })
    }
}
