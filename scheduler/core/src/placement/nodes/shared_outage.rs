//! Recognises a node that is merely the last to recover from an outage of several nodes.
//!
//! Nodes notice the end of an outage some seconds apart. In between, one node alone reports it, and
//! has failed jobs that now succeed elsewhere.

use trainyard_proto::v1::{Attempt, Job};
use trainyard_shared::health::outage;
use trainyard_store::v1::SimilarJobs;

use crate::model::cause::{Failure, failure};
use crate::model::job::workspace_of;
use crate::state::similar_failures::key_in;
use crate::state::{State, nodes_of};

/// Seconds since the last timeout on another node. They cover a job's pause between two attempts,
/// the next attempt's wait, and the agent's next check.
const RECOVERY_S: i64 = 120;
/// Most jobs that are examined among each of the running, finished and queued ones.
const EXAMINED: usize = 256;

/// Whether only this node reports an outage, but jobs of the set recently met one on another node.
pub(super) fn is_last_to_recover(state: &State, set: &SimilarJobs, node: &str, now: i64) -> bool {
    let reported = (state.nodes.get(node)).and_then(|it| outage::among(&it.conditions));
    if reported.is_none() || state.is_blame_suspended(node) {
        return false;
    }
    let since = now.saturating_sub(RECOVERY_S);
    let timed_out_elsewhere = |attempt: &Attempt| {
        attempt.end_time.is_some_and(|end| end.seconds >= since)
            && matches!(failure(attempt), Some((Failure::StorageTimeout, _, on)) if on != node)
    };
    let is_affected = |job: &Job| {
        job.attempts.iter().any(timed_out_elsewhere) && key_in(job, &set.cluster) == set.key
    };

    let indexes = &state.indexes;
    let held = nodes_of(state, &set.cluster).filter_map(|it| indexes.holdings.get(&it.name));
    let running = held.flat_map(|jobs| jobs.keys()).map(String::as_str);
    let running = running.filter(|name| name.starts_with(&set.experiment));
    let finished = indexes.finished.get(workspace_of(&set.experiment));
    let finished = (finished.into_iter()).flat_map(|jobs| jobs.range((since, 0, 0, 0)..));
    let finished = finished.rev().map(|(_, name)| &**name);
    let finished = finished.filter(|name| name.starts_with(&set.experiment));
    let mut names = running.take(EXAMINED).chain(finished.take(EXAMINED));
    let queued = indexes.queues.get(&set.cluster).into_iter().flatten();
    names.any(|name| state.jobs.lean(name).is_some_and(|job| is_affected(&job)))
        || queued.take(EXAMINED).any(|(_, it)| is_affected(it.model()))
}
