//! Attributes the failure of a multi-node job to the node that it has in common with earlier
//! failures, and withdraws the blame from that node's peers: see [`super::failed_runs`].

use trainyard_proto::v1::Job;
use trainyard_shared::job::accessors::detail;
use trainyard_shared::names::last_segment;

use super::cause::{COMMON_NODE, failure, may_be_any_node};
use super::failed_runs::FailedRuns;
use super::similar_failures::key_of;
use crate::apply::context::Context;
use crate::model::levels::Feature;
use crate::state::State;

/// Most nodes of an attempt that is compared. Larger attempts rarely share only one node.
const MAX_NODES: usize = 32;

impl State {
    /// To be called when the job's attempt has failed, before that counts against a node.
    pub(super) fn attribute_to_common_node(&mut self, context: &mut Context, name: &str) {
        let is_compared = |job: &&Job| {
            let attempt = job.attempts.last();
            self.level.has(Feature::COMMON_NODES)
                && attempt.is_some_and(|it| it.nodes.len() <= MAX_NODES && may_be_any_node(it))
        };
        let Some(job) = self.jobs.open(name).filter(is_compared).cloned() else {
            return;
        };
        let Some((.., first)) = job.attempts.last().and_then(failure) else {
            return;
        };
        let set = (self.similar.add_failed_run(&job, context.now.seconds)).clone();
        let runs = FailedRuns::of(&set);
        let common = runs.common_node(first);
        for peer in runs.explained_by(common.unwrap_or(first)) {
            self.withdraw_blame(context, peer, &job, false);
            self.similar.forget_unless_mixed(set.key, peer);
        }
        let Some(common) = common else {
            return;
        };
        let count = runs.with(common).count();
        let suspects: Vec<&str> = std::iter::once(common)
            .chain(runs.constant_peers(common))
            .collect();
        let suspects = suspects.join(" or ");
        self.edit_attempt(name, |attempt| {
            if let Some(error) = attempt.errors.first_mut() {
                error.details.push(detail(COMMON_NODE, common));
                error.message = format!(
                    "The cause may be {suspects}, which was in {count} failed attempts in a row with different other nodes. {}",
                    error.message
                );
            }
        });
    }

    /// Adds to the reason for a quarantine which other nodes may be the cause.
    pub(super) fn with_constant_peers(
        &self,
        reason: String,
        job: &Job,
        node: &str,
        now: i64,
    ) -> String {
        let is_shared = job.attempts.last().is_some_and(may_be_any_node);
        let set = self.similar.get(key_of(job), now).filter(|_| is_shared);
        let peers = set
            .into_iter()
            .flat_map(|set| FailedRuns::of(set).constant_peers(node));
        match peers.map(last_segment).collect::<Vec<_>>().join(", ") {
            peers if peers.is_empty() => reason,
            peers => format!("{reason}; it also ran on {peers}, which may be the cause instead"),
        }
    }
}
