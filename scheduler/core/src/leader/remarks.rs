//! Adds the leader's remarks to responses about nodes and jobs: an agent does not respond, or two
//! hosts use one identity.
//!
//! Neither fact is in the log, because both usually resolve themselves. The functions are pure: the
//! remarks come from [`SessionTable::remark`](crate::leader::sessions::SessionTable::remark).
//!
//! Condition `IdentityInUse` (warning): A second host has this node's certificate and is refused.
//! Fix: Give that host [its own certificate](docs/admin/certificates.md#node-identity).

use prost_types::Timestamp;
use trainyard_proto::v1::{
    AttemptNode, JobExplanation, Node, NodeCondition, NodeConditionSeverity, SilentNode,
};
use trainyard_shared::health;
use trainyard_shared::text::duration;

use crate::leader::sessions::Remark;
use crate::model::attempt::phase_of;
use crate::model::job::node_is_involved;
use crate::model::time;
use crate::rules::lease::Silence;
use crate::state::State;

/// Adds a remark to a node.
pub fn annotate(node: &mut Node, remark: &Remark, now: &Timestamp) {
    let words = match remark {
        Remark::Silent(silence) => {
            let (since, lost) = times(*silence, now);
            node.silent_since = Some(since);
            node.lost_time = lost;
            health::silence(node, now).unwrap_or_default()
        }
        Remark::Copied(twin) => {
            let message = format!(
                "the host at {} uses this node's identity too and is refused: give that host its own certificate",
                twin.refused
            );
            node.conditions.push(NodeCondition {
                name: "IdentityInUse".to_owned(),
                severity: NodeConditionSeverity::Warning.into(),
                message: message.clone(),
                ..NodeCondition::default()
            });
            message
        }
    };
    node.state_reason = match node.state_reason.as_str() {
        "" => words,
        reason => format!("{reason}; {words}"),
    };
}

/// Adds to an explanation which nodes of the job do not answer, and what becomes of it.
pub fn add_silent_nodes(
    state: &State,
    explanation: &mut JobExplanation,
    remark: impl Fn(&str) -> Option<Remark>,
    now: &Timestamp,
) {
    let job = state.jobs.model(&explanation.job);
    let Some(attempt) = job.and_then(|job| job.attempts.last()) else {
        return;
    };
    let involved = |node: &&AttemptNode| node_is_involved(attempt, phase_of(node));
    for node in attempt.nodes.iter().filter(involved) {
        if let Some(Remark::Silent(silence)) = remark(&node.node) {
            let (since, lost) = times(silence, now);
            explanation.silent_nodes.push(SilentNode {
                node: node.node.clone(),
                silent_since: Some(since),
                lost_time: lost,
            });
            let fate = match silence.lost_in_ms {
                Some(ms) => format!(
                    "will be marked as lost within {}",
                    duration::length(ms.div_ceil(1000))
                ),
                None => "may still be running the job".to_owned(),
            };
            explanation.summary = format!(
                "{}; {} has not responded for {} and {fate}",
                explanation.summary,
                node.node,
                duration::length(silence.for_ms / 1000),
            );
        }
    }
}

/// Since when, and until when at most.
fn times(silence: Silence, now: &Timestamp) -> (Timestamp, Option<Timestamp>) {
    (
        time::before_ms(now, silence.for_ms),
        silence.lost_in_ms.map(|ms| time::after_ms(now, ms)),
    )
}
