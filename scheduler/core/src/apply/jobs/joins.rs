//! Applies the reports of a node that was added to a running elastic attempt: see `model::joins`.

use prost_types::Timestamp;
use trainyard_proto::v1::{AvoidedNode, Job};

use crate::apply::nodes::health::avoid;
use crate::model::attempt::can_drop;
use crate::model::joins::{
    first_error, is_join_failure, may_close_rendezvous, note_launch, rendezvous_closer,
};

/// Call after the node's status has changed, and before the attempt advances.
pub(in crate::apply) fn follow_report(job: &mut Job, node: &str, now: &Timestamp) {
    let mut torchrun = job.spec.iter().flat_map(|spec| &spec.torchrun_settings);
    let has_restarts = torchrun.any(|settings| settings.max_restarts > 0);
    let Some(attempt) = job.attempts.last_mut() else {
        return;
    };
    let mut parts = attempt.nodes.iter();
    let Some(position) = parts.position(|part| part.join.is_some() && part.node == node) else {
        return;
    };
    note_launch(&mut attempt.nodes[position], now);
    let part = &attempt.nodes[position];
    if !can_drop(attempt, part) || !is_join_failure(part, has_restarts, now) {
        return;
    }
    // A closed rendezvous fails healthy nodes too.
    let is_explained = may_close_rendezvous(part) && rendezvous_closer(attempt).is_some();
    // The next attempt would fail if it started there.
    let avoided = AvoidedNode {
        node: node.to_owned(),
        reason: first_error(part).map_or_else(String::new, |error| error.message.clone()),
        counted: true,
        time: Some(*now),
    };
    attempt.nodes[position]
        .join
        .get_or_insert_default()
        .failure_time = Some(*now);
    if !is_explained {
        job.avoided_nodes.retain(|earlier| earlier.node != node);
        avoid(job, avoided);
    }
}
