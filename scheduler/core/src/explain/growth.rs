//! Explains why a running elastic job has fewer nodes than it requested.

use std::collections::BTreeSet;

use prost_types::Timestamp;
use trainyard_proto::v1::{AttemptNodePhase, AttemptPhase, Job};
use trainyard_shared::names::{host_list, last_segment};
use trainyard_shared::text::time;

use super::phrases::count;
use crate::model::attempt::{missing_nodes, phase_of};
use crate::placement::replacements::{self, Obstacle};
use crate::state::State;

/// The reason, as a clause about the job. Empty if nothing keeps it from growing.
pub(super) fn obstacle(
    state: &State,
    job: &Job,
    unresponsive: &BTreeSet<String>,
    now: &Timestamp,
) -> String {
    let missing = job.attempts.last().map_or(0, missing_nodes);
    if missing == 0 {
        return preparing(job);
    }
    let reason = match replacements::obstacle(state, &job.name, unresponsive, now) {
        Some(Obstacle::NotRunning) => return String::new(),
        _ if state.pause().is_some() => "no node joins while the site is paused".to_owned(),
        None => return String::new(),
        Some(Obstacle::Pause(end)) => format!(
            "several nodes could not join, so none is tried until {}; `trainyard job show` has their errors",
            time::readable(&end)
        ),
        Some(Obstacle::Quota) => "a quota or limit allows no more GPUs".to_owned(),
        Some(Obstacle::Queue) => "the cluster's queued jobs get free nodes first".to_owned(),
        Some(Obstacle::NoNode(failed)) if failed.is_empty() => {
            "no suitable node of its cluster is free".to_owned()
        }
        Some(Obstacle::NoNode(failed)) => {
            let names: BTreeSet<&str> = failed.into_iter().map(last_segment).collect();
            format!(
                "{} could not join and no other suitable node is free; `trainyard job show` has the errors",
                host_list::compress(names)
            )
        }
    };
    format!("it could use {}, but {reason}", count(missing, "more node"))
}

/// The nodes that were added to the running job and have not started their tasks.
fn preparing(job: &Job) -> String {
    let running = job
        .attempts
        .last()
        .filter(|last| last.phase() == AttemptPhase::Run);
    let parts = running.into_iter().flat_map(|attempt| &attempt.nodes);
    let added =
        parts.filter(|part| part.epoch != 0 && phase_of(part) == AttemptNodePhase::Preparing);
    match host_list::compress(added.map(|part| last_segment(&part.node))) {
        nodes if nodes.is_empty() => nodes,
        nodes => format!("it runs without {nodes}, where its preparation has not finished"),
    }
}
