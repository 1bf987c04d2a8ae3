//! What a pause of the site, or an outage that a node reports, suspends.
//!
//! | | pause | outage |
//! |---|---|---|
//! | stall and idle times | of all jobs | of the jobs on that node |
//! | quarantines | of all nodes | of that node, if another node of its cluster reports an outage too |
//! | starts, preemptions, automatic node tests and new repairs | all | none |
//!
//! Time limits, drain deadlines, rolling reboots and the loss of nodes are never suspended: a user
//! or an operator has set them, or they keep a job from running twice.

use trainyard_proto::v1::{Attempt, AttemptNodePhase, Node, NodeCondition, SitePause};
use trainyard_shared::health::outage;
use trainyard_shared::names::last_segment;
use trainyard_store::v1::{ApplyPlan, ReleaseCause, Verdict};

use crate::model::attempt::phase_of;
use crate::model::levels::Feature;
use crate::state::{State, nodes_of};

/// Why an attempt is not to blame for standing still.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Suspension<'a> {
    Pause(&'a SitePause),
    /// With the resource name of the node that reports it.
    Outage(&'a str, &'a NodeCondition),
}

impl std::fmt::Display for Suspension<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Pause(pause) => f.write_str(&outage::describe(pause)),
            Self::Outage(node, condition) => {
                write!(f, "node {} reports {}", last_segment(node), condition.name)
            }
        }
    }
}

impl State {
    /// The pause that the site is in.
    pub fn pause(&self) -> Option<&SitePause> {
        self.pause.as_ref()
    }

    /// Why the stall and idle times of an attempt do not advance.
    pub(crate) fn suspension<'a>(&'a self, attempt: &'a Attempt) -> Option<Suspension<'a>> {
        let parts = attempt.nodes.iter();
        let mut held = parts.filter(|part| phase_of(part) != AttemptNodePhase::Lost);
        self.pause().map(Suspension::Pause).or_else(|| {
            held.find_map(|part| {
                let condition = outage::among(&self.nodes.get(&part.node)?.conditions)?;
                Some(Suspension::Outage(&part.node, condition))
            })
        })
    }

    /// Whether the attempt has a [`State::suspension`] that `apply` may act on.
    pub(crate) fn is_suspended(&self, attempt: &Attempt) -> bool {
        self.level.has(Feature::PAUSES) && self.suspension(attempt).is_some()
    }

    /// Whether failures say nothing about this node now.
    pub(crate) fn is_blame_suspended(&self, node: &str) -> bool {
        let has_outage = |node: &&Node| outage::among(&node.conditions).is_some();
        let is_shared = |node: &Node| {
            let mut affected = nodes_of(self, &node.cluster).filter(has_outage);
            affected.any(|other| other.name != node.name)
        };
        let affected = self.nodes.get(node).filter(has_outage);
        self.level.has(Feature::PAUSES) && (self.pause.is_some() || affected.is_some_and(is_shared))
    }

    /// Removes the parts of a plan that are suspended.
    pub(crate) fn remove_suspended(&self, plan: &mut ApplyPlan) {
        plan.verdicts.retain(|verdict| {
            !matches!(verdict.verdict(), Verdict::Suspect | Verdict::Quarantine)
                || !self.is_blame_suspended(&verdict.node)
        });
        if self.pause.is_none() {
            return;
        }
        plan.starts.clear();
        plan.replacements.clear();
        plan.idle_stops.clear();
        plan.trial_ends.clear();
        // Those with a node are the deadlines of drains.
        plan.preemptions.retain(|stop| !stop.node.is_empty());
        plan.releases.retain(|release| {
            !matches!(
                release.cause(),
                ReleaseCause::Preemption | ReleaseCause::Reclaimed
            )
        });
    }
}
